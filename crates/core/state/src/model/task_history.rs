//! Shortens ended tasks and old statuses. The state keeps up to 1,000 ended tasks of each framework and
//! several statuses of each task, so these must be much smaller than a task or a status may be.

use std::sync::Arc;

use mesarch_proto::fields;
use mesarch_types::Resources;

use super::{Report, Task, task::compact};
use crate::command::ExecutorSpec;

/// Maximum size of an ended task with its statuses, in bytes. A larger one is shortened.
const ENDED_TASK_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of a status that is followed by another one, in bytes. A larger one is shortened.
const OLD_STATUS_BYTES_MAX: usize = 1024;
/// Maximum size of the message in a shortened status, in bytes.
const OLD_MESSAGE_BYTES_MAX: usize = 256;

impl Task {
    /// Shortens all large statuses. Call this when the last status becomes an old one.
    pub(crate) fn shorten_statuses(&mut self) {
        for report in &mut self.statuses {
            if report.status.len() > OLD_STATUS_BYTES_MAX {
                let status = compact(fields::TaskStatus(&report.status).shortened(OLD_MESSAGE_BYTES_MAX));
                *report = Arc::new(Report { status, ..Report::clone(report) });
            }
        }
    }

    /// Shortens an ended task if it is large.
    pub(crate) fn shorten_ended(self: &mut Arc<Self>) {
        if self.bytes() <= ENDED_TASK_BYTES_MAX {
            return;
        }
        let task = Arc::make_mut(self);
        task.shorten_statuses();
        task.spec.info = compact(fields::TaskInfo(&task.spec.info).only_basics());
        if let Some(ExecutorSpec { info, .. }) = &mut task.spec.executor {
            *info = compact(fields::ExecutorInfo(info).only_ids());
        }
        if task.spec.info.len() > ENDED_TASK_BYTES_MAX {
            task.spec.info = compact(fields::TaskInfo(&task.spec.info).only_ids());
            task.spec.resources = Resources::default();
        }
    }

    /// Size of the task's descriptions and statuses.
    pub(crate) fn bytes(&self) -> usize {
        let executor = self.spec.executor.as_ref().map_or(0, |executor| executor.info.len());
        let statuses = self.statuses.iter().map(|report| report.status.len() + report.message.len());
        self.spec.info.len() + executor + statuses.sum::<usize>()
    }
}
