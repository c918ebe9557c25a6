//! Invariants of an image's VOLUME and of local data: an instance starts on what its predecessors wrote, and
//! the data of a slot has one writer at a time. `consent_given.rs` covers the mounts of a definition.
//!
//! The checks read the content of volumes and the running processes. The masters learn of an image's VOLUME
//! only from TASK_RUNNING, so its data counts only if they had recorded that update before the next launch.

use std::collections::BTreeMap;

use mesarch_state::{Command, Outcome, State, command::StackChange};
use mesarch_types::{TaskId, TaskState};

use super::{Violation, require};
use crate::{
    convert::{Program, SlotName},
    data::Content,
};

pub(crate) const ONE_WRITER_AFTER_REMOVAL: &str =
    "the writer on a removed agent ends before its successor starts";

#[derive(Clone, Debug, Default)]
pub(crate) struct ImageData {
    /// The instances whose TASK_RUNNING is in the log, and whose data no request has given up.
    recorded: Content,
    /// Those of its service at the launch of each instance.
    recorded_at_launch: BTreeMap<TaskId, Content>,
}

impl ImageData {
    pub(super) fn applied(&mut self, state: &State, command: &Command, outcome: &Outcome) {
        match (command, outcome) {
            (Command::RecordUpdates(record), Outcome::Recorded(results)) => {
                for (update, result) in record.updates.iter().zip(results) {
                    let is_known = self.recorded_at_launch.contains_key(&update.task);
                    if is_known && result.is_ok() && update.state == TaskState::Running {
                        self.recorded.insert(update.task.clone());
                    }
                }
            }
            (Command::StepStack(step), Outcome::Done) if !step.launches.is_empty() => {
                let Some(stack) = state.stack(&step.stack) else { return };
                for task in state.tasks_of(&stack.framework).filter(|task| !task.reported) {
                    if Program::of(&task.spec.info).is_some_and(|program| program.has_image) {
                        self.launched(&task.spec.id);
                    }
                }
            }
            (Command::ChangeStack(request), Outcome::StackChanged(_)) => {
                if let StackChange::AssignVolume(id, _) = &request.change
                    && let Some(stack) = state.stack(&request.stack)
                {
                    self.recorded
                        .retain(|task| stack.slot_volume(SlotName::of_instance(task).service) != *id);
                }
            }
            _ => {}
        }
    }

    fn launched(&mut self, task: &TaskId) {
        let slot = SlotName::of_instance(task);
        let earlier = self.recorded.iter().filter(|other| SlotName::of_instance(other) == slot);
        self.recorded_at_launch.entry(task.clone()).or_insert_with(|| earlier.cloned().collect());
    }

    /// Checks an instance with an image that has found this content.
    pub(crate) fn started(&self, task: &TaskId, found: &Content) -> Result<(), Violation> {
        // Two instances may both start before the masters know of the VOLUME. The data of either one is
        // right.
        let expected = self.recorded_at_launch.get(task);
        require(
            expected.is_none_or(|expected| expected.is_empty() || !expected.is_disjoint(found)),
            "an instance starts on the data of its predecessors",
            (task, found, expected),
        )
    }
}

/// Checks an instance that starts on local data. `writers` are all running instances that write that folder.
pub(crate) fn check_slot_has_one_writer(task: &TaskId, writers: &[TaskId]) -> Result<(), Violation> {
    let is_alone = writers.iter().all(|other| other == task || SlotName::of(other) != SlotName::of(task));
    require(is_alone, "the data of a slot has one writer", writers)
}
