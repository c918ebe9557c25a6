//! Index of the memory that the tasks of each top-level role take on the masters.
//!
//! Preemptible tasks count separately. No quota limits their number, and they must not keep the regular tasks
//! of their team from starting.

use std::sync::Arc;

use imbl::OrdMap;
use mesarch_types::Role;

use crate::model::Task;

/// Size of a task without its descriptions and statuses, in bytes.
const OVERHEAD_BYTES: usize = 1024;

/// Total size of the tasks in the task table by top-level role, in bytes. Contains no zeros, and is not part
/// of snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TaskSizes {
    regular: OrdMap<Arc<str>, usize>,
    preemptible: OrdMap<Arc<str>, usize>,
}

impl TaskSizes {
    /// The total in which the tasks of a role count.
    pub(crate) fn of(&self, role: &Role) -> usize {
        let totals = if role.is_preemptible() { &self.preemptible } else { &self.regular };
        totals.get(role.top_level()).copied().unwrap_or(0)
    }

    fn totals_mut(&mut self, role: &Role) -> &mut OrdMap<Arc<str>, usize> {
        if role.is_preemptible() { &mut self.preemptible } else { &mut self.regular }
    }

    pub(crate) fn added(&mut self, task: &Task) {
        let totals = self.totals_mut(&task.role);
        if let Some(bytes) = totals.get_mut(task.role.top_level()) {
            *bytes += size(task);
        } else {
            totals.insert(task.role.top_level().into(), size(task));
        }
    }

    /// Accounts for an edit of a task whose [`Task::bytes`] were `before`.
    pub(crate) fn changed(&mut self, task: &Task, before: usize) {
        let after = task.bytes();
        if after != before
            && let Some(bytes) = self.totals_mut(&task.role).get_mut(task.role.top_level())
        {
            *bytes = *bytes + after - before;
        }
    }

    pub(crate) fn removed(&mut self, task: &Task) {
        let totals = self.totals_mut(&task.role);
        let Some(bytes) = totals.get_mut(task.role.top_level()) else { return };
        *bytes -= size(task);
        if *bytes == 0 {
            totals.remove(task.role.top_level());
        }
    }
}

fn size(task: &Task) -> usize {
    OVERHEAD_BYTES + task.bytes()
}
