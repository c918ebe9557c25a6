//! Invariant after each command: the state is consistent. Resources are conserved, indexes match and limits
//! are respected.

use mesarch_state::{Command, State, check as check_state};

use super::Violation;

pub(crate) fn check(state: &State, command: &Command) -> Result<(), Violation> {
    let describe =
        |violation| Violation::new("the state is sound", format!("{violation:?} after {command:?}"));
    check_state(state).map_err(describe)
}
