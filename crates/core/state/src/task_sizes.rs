//! Index of the memory that the tasks of each top-level role take on the masters.

use std::sync::Arc;

use imbl::OrdMap;

use crate::model::Task;

/// Size of a task without its descriptions and statuses, in bytes.
const OVERHEAD_BYTES: usize = 1024;

/// Total size of the tasks in the task table by top-level role, in bytes. Contains no zeros, and is not part
/// of snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TaskSizes(OrdMap<Arc<str>, usize>);

impl TaskSizes {
    pub(crate) fn of(&self, top_level: &str) -> usize {
        self.0.get(top_level).copied().unwrap_or(0)
    }

    pub(crate) fn added(&mut self, task: &Task) {
        match self.0.get_mut(task.role.top_level()) {
            Some(bytes) => *bytes += size(task),
            None => drop(self.0.insert(task.role.top_level().into(), size(task))),
        }
    }

    /// Accounts for an edit of a task whose [`Task::bytes`] were `before`.
    pub(crate) fn changed(&mut self, task: &Task, before: usize) {
        let after = task.bytes();
        if after != before
            && let Some(bytes) = self.0.get_mut(task.role.top_level())
        {
            *bytes = *bytes + after - before;
        }
    }

    pub(crate) fn removed(&mut self, task: &Task) {
        let Some(bytes) = self.0.get_mut(task.role.top_level()) else { return };
        *bytes -= size(task);
        if *bytes == 0 {
            self.0.remove(task.role.top_level());
        }
    }
}

fn size(task: &Task) -> usize {
    OVERHEAD_BYTES + task.bytes()
}
