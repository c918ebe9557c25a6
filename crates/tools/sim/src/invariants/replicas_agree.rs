//! Invariant: another master that applies the same log reaches the same state, byte for byte.

use mesarch_state::{Command, State};
use mesarch_types::CommandStamp;

use super::Violation;

/// `base` is the state before the log, if that is a restored backup.
pub(crate) fn check(
    state: &State,
    base: Option<&State>,
    log: &[(CommandStamp, Command)],
) -> Result<(), Violation> {
    let mut replica = base.cloned().unwrap_or_default();
    for (at, command) in log {
        replica.apply(*at, command.clone());
    }
    if replica.digest() == state.digest() {
        Ok(())
    } else {
        Err(Violation::new("replicas agree", "a replay of the log produces another state"))
    }
}
