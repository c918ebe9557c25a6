//! Invariants of the scheduled job: one run at a time, and one for each scheduled time.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    Command, Outcome, State,
    command::{ServiceAction, StepStack},
};
use mesarch_types::{CommandStamp, TaskId, WallMillis};

use super::{Violation, require};
use crate::stacks::SCHEDULED_JOB;

const MINUTE_MS: u64 = 60_000;
/// Time after a scheduled time by which its program must have started, in ms.
const START_WITHIN_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(crate) struct Runs {
    /// The scheduled time of the newest run, that of each launch, and those whose program has started.
    scheduled: WallMillis,
    launched_for: BTreeMap<TaskId, WallMillis>,
    executed: BTreeSet<WallMillis>,
    /// The job's tasks that have been unreachable. They do not block later runs.
    were_unreachable: BTreeSet<TaskId>,
}

impl Runs {
    /// Checks a command. `state` is the state after it.
    pub(super) fn applied(
        &mut self,
        state: &State,
        at: CommandStamp,
        command: &Command,
        outcome: &Outcome,
    ) -> Result<(), Violation> {
        match (command, outcome) {
            (Command::MarkUnreachable(_), _) => {
                let job = state.stack(SCHEDULED_JOB).and_then(|stack| state.framework(&stack.framework));
                self.were_unreachable.extend(job.into_iter().flat_map(|job| job.unreachable.keys().cloned()));
                Ok(())
            }
            (Command::StepStack(step), Outcome::Done) if step.stack == SCHEDULED_JOB => {
                self.check_step(state, at, step)
            }
            _ => Ok(()),
        }
    }

    /// The backup does not know the runs that came after it.
    pub(super) fn restored(&mut self) {
        self.scheduled = WallMillis::default();
    }

    fn check_step(&mut self, state: &State, at: CommandStamp, step: &StepStack) -> Result<(), Violation> {
        for (_, action) in &step.actions {
            if let ServiceAction::StartRun(time) = action {
                let time = time.unwrap_or_default();
                let is_due = self.scheduled < time && time <= at.wall && time.0.is_multiple_of(MINUTE_MS);
                require(is_due, "a run has a new scheduled time that has come", time)?;
                self.scheduled = time;
            }
        }

        let tasks = state.stack(SCHEDULED_JOB).into_iter().flat_map(|stack| state.tasks_of(&stack.framework));
        let mut live: Vec<_> = tasks.filter(|task| !task.state.is_terminal()).collect();
        for task in live.iter().filter(|task| task.launch.index == at.index) {
            self.launched_for.insert(task.spec.id.clone(), self.scheduled);
        }

        live.retain(|task| !self.were_unreachable.contains(&task.spec.id));
        let ids: Vec<_> = live.iter().map(|task| &task.spec.id).collect();
        require(
            step.launches.is_empty() || ids.len() <= 1,
            "a run does not start beside its predecessor",
            &ids,
        )
    }

    /// Checks a program that an executor has started.
    pub(crate) fn started(&mut self, task: &TaskId) -> Result<(), Violation> {
        let is_first = self.launched_for.get(task).is_none_or(|time| self.executed.insert(*time));
        require(is_first, "a scheduled time starts at most one program", task)
    }

    /// Checks that the last scheduled time has had its run.
    pub(super) fn check_last_time(&self, state: &State, wall: WallMillis) -> Result<(), Violation> {
        let Some(job) = state.stack(SCHEDULED_JOB).and_then(|stack| stack.services.get(SCHEDULED_JOB)) else {
            return Ok(());
        };

        // After a leader whose clock was ahead, the schedule waits for that time.
        let due = WallMillis(wall.0.saturating_sub(START_WITHIN_MS) / MINUTE_MS * MINUTE_MS);
        let has_run = self.executed.contains(&due) || job.last_scheduled > wall;
        require(has_run, "a job runs at its scheduled times", (due, job))
    }
}
