//! Frameworks that run their tasks without a scheduler, such as those of `mesarch run --detach`.
//!
//! An ended task stays in the task table until its end is acknowledged, and its agent cannot finish a drain until then. The
//! leader therefore acknowledges the updates of such a framework while it is disconnected.

use mesarch_proto::wire::{Records, Value};

use crate::{
    command::Acknowledgement,
    machine::State,
    model::{Framework, Task},
};

/// Key of the label with which `mesarch run` marks its frameworks.
pub const RUN_LABEL: &str = "mesarch.run";
/// Value of [`RUN_LABEL`] for a framework that continues without a scheduler.
pub const DETACHED: &str = "detached";

/// Field numbers of `FrameworkInfo.labels`, `Label.key` and `Label.value`.
const INFO_LABELS: u32 = 11;
const LABEL_KEY: u32 = 1;
const LABEL_VALUE: u32 = 2;

fn field(message: &[u8], number: u32) -> Option<&[u8]> {
    Records::of(message).find(|record| record.0 == number)?.1.bytes()
}

impl Framework {
    /// Returns true if the framework is disconnected and its first [`RUN_LABEL`] has the value [`DETACHED`].
    pub fn is_detached_run(&self) -> bool {
        if self.is_active() {
            return false;
        }
        let labels = Records::of(field(&self.spec.info, INFO_LABELS).unwrap_or_default());
        let mut labels = labels.map(|record| record.1).filter_map(Value::bytes);
        let label = labels.find(|label| field(label, LABEL_KEY) == Some(RUN_LABEL.as_bytes()));
        label.is_some_and(|label| field(label, LABEL_VALUE) == Some(DETACHED.as_bytes()))
    }
}

impl State {
    /// Acknowledgements of all pending updates of detached runs.
    pub fn acknowledgements_for_detached_runs(&self) -> impl Iterator<Item = Acknowledgement> {
        let acknowledgement = |task: &Task| {
            Some(Acknowledgement {
                uuid: task.pending()?.uuid?,
                framework: task.framework.clone(),
                agent: task.agent.clone(),
                task: task.spec.id.clone(),
            })
        };
        let waiting = self.dues.frameworks_with_updates().filter_map(|id| self.framework(id));
        let runs = waiting.filter(|framework| framework.is_detached_run());
        runs.flat_map(|run| self.tasks_due_to_framework(&run.id)).filter_map(acknowledgement)
    }
}
