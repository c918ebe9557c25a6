//! Invariants of data: an instance starts on what its predecessors wrote, and the data of a slot has one
//! writer at a time.
//!
//! The checks read the content of volumes and the running processes. The masters learn of an image's VOLUME
//! only from TASK_RUNNING, so its data counts only if they had recorded that update before the next launch.

use std::collections::BTreeMap;

use mesarch_state::{Command, Outcome, State};
use mesarch_types::{TaskId, TaskState};

use super::{
    Violation,
    stack_rules::{live, require, slot_of},
};
use crate::{
    data::Content,
    stacks::{Data, SERVICES},
};

#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// The instances that have started, by service.
    started: BTreeMap<String, Content>,
    /// The instances with an image whose TASK_RUNNING is in the log.
    recorded: Content,
    /// The value of `recorded` at the launch of each instance with an image.
    recorded_at_launch: BTreeMap<TaskId, Content>,
}

fn data_of(task: &TaskId) -> Option<Data> {
    SERVICES.iter().find(|policy| policy.name == slot_of(task).0)?.data
}

impl Writes {
    pub(super) fn applied(&mut self, state: &State, command: &Command, outcome: &Outcome) {
        match (command, outcome) {
            (Command::RecordUpdates(c), Outcome::Recorded(results)) => {
                for (update, result) in c.updates.iter().zip(results) {
                    let has_image = data_of(&update.task) == Some(Data::ImageVolume);
                    if has_image && result.is_ok() && update.state == TaskState::Running {
                        self.recorded.insert(update.task.clone());
                    }
                }
            }
            (Command::StepStack(step), Outcome::Done) => {
                let tasks = step.launches.iter().flat_map(|launch| live(state, &launch.service));
                for task in tasks.filter(|task| data_of(&task.spec.id) == Some(Data::ImageVolume)) {
                    self.recorded_at_launch
                        .entry(task.spec.id.clone())
                        .or_insert_with(|| self.recorded.clone());
                }
            }
            _ => {}
        }
    }

    /// Checks an instance that has found this content. `writers` are all running instances that mount the
    /// same folder.
    pub(crate) fn started(
        &mut self,
        task: &TaskId,
        found: &Content,
        writers: &[TaskId],
    ) -> Result<(), Violation> {
        if data_of(task).is_none() {
            return Ok(());
        }
        let (service, _) = slot_of(task);
        let started = self.started.entry(service.to_owned()).or_default();
        let expected = self.recorded_at_launch.remove(task).unwrap_or_else(|| started.clone());
        started.insert(task.clone());
        // Two instances with an image may both start before the masters know of its VOLUME. The data of
        // either one is right.
        require(
            expected.is_empty() || !expected.is_disjoint(found),
            "an instance starts on the data of its predecessors",
            (task, found, &expected),
        )?;
        let is_alone = writers.iter().all(|other| other == task || slot_of(other) != slot_of(task));
        require(is_alone, "the data of a slot has one writer", writers)
    }
}
