//! Invariant: one command launches all tasks of a gang.

use mesarch_state::{Command, Outcome};

use super::Violation;
use crate::sharing::Sharing;

pub(crate) fn check(sharing: &Sharing, command: &Command, outcome: &Outcome) -> Result<(), Violation> {
    let (Command::StepStack(step), Outcome::Done) = (command, outcome) else { return Ok(()) };
    let gang = sharing.submitted.iter().find(|work| work.is_gang && work.name == step.stack);
    let Some(gang) = gang else { return Ok(()) };

    let launched = step.launches.len();
    if launched == 0 || launched == gang.tasks as usize {
        return Ok(());
    }
    let what = format!("{} launches {launched} of {} tasks", gang.name, gang.tasks);
    Err(Violation::new("no gang is launched in part", what))
}
