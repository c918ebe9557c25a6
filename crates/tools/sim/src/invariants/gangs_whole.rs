//! Invariant: one command launches all tasks of a gang.

use std::collections::BTreeMap;

use mesarch_state::{State, command::StepStack};
use mesarch_types::FrameworkId;

use super::Violation;
use crate::scenario::Work;

pub(crate) fn check(
    state: &State,
    works: &BTreeMap<FrameworkId, Work>,
    step: &StepStack,
) -> Result<(), Violation> {
    let work = state.stack(&step.stack).and_then(|stack| works.get(&stack.framework));
    let Some(gang) = work.filter(|work| work.is_gang) else { return Ok(()) };

    let launched = step.launches.len();
    if launched == 0 || launched == gang.tasks as usize {
        return Ok(());
    }
    let what = format!("{} launches {launched} of {} tasks", gang.name, gang.tasks);
    Err(Violation::new("no gang is launched in part", what))
}
