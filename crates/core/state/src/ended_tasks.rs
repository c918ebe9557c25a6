//! Ended tasks of all frameworks, removed ones included, and the limit of their total size.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use mesarch_types::FrameworkId;

use crate::{
    machine::State,
    model::{COMPLETED_TASKS_MAX, Framework, Task},
};

/// Maximum total size of the ended tasks of all frameworks, in bytes. The framework with the largest history
/// loses its oldest task, so that it cannot push out the tasks of others.
pub(crate) const ENDED_TASKS_BYTES_MAX: usize = 512 << 20;
/// Estimated memory for an ended task without its texts, statuses and resources, in bytes.
const TASK_BYTES: usize = 512;
/// Estimated memory for a status or a resource without its texts, in bytes.
const PART_BYTES: usize = 128;

/// Sizes of the ended tasks in bytes. Derived from the frameworks, and not part of snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EndedTasks {
    bytes: usize,
    by_framework: OrdMap<FrameworkId, usize>,
    by_size: OrdSet<(usize, FrameworkId)>,
}

impl EndedTasks {
    /// Adds all ended tasks of a framework.
    fn added(&mut self, framework: &Framework) {
        self.resize(&framework.id, |_| framework.completed.iter().map(size).sum());
    }

    /// Removes all ended tasks of a framework.
    pub(crate) fn removed(&mut self, framework: &Framework) {
        self.resize(&framework.id, |_| 0);
    }

    /// Drops the oldest ended task of a framework.
    fn drop_first(&mut self, framework: &mut Framework) {
        let dropped = framework.completed.pop_front().as_ref().map_or(0, size);
        self.resize(&framework.id, |bytes| bytes - dropped);
    }

    fn resize(&mut self, id: &FrameworkId, change: impl FnOnce(usize) -> usize) {
        let before = self.by_framework.remove(id).unwrap_or(0);
        self.by_size.remove(&(before, id.clone()));
        let after = change(before);
        self.bytes = self.bytes - before + after;
        if after > 0 {
            self.by_framework.insert(id.clone(), after);
            self.by_size.insert((after, id.clone()));
        }
    }
}

fn size(task: &Arc<Task>) -> usize {
    let executor = task.spec.executor.as_ref().map_or(0, |executor| executor.resources.iter_counted().len());
    let parts = task.statuses.len() + task.spec.resources.iter_counted().len() + executor;
    TASK_BYTES + PART_BYTES * parts + task.bytes()
}

impl State {
    /// Adds an ended task to its framework. Drops the oldest task of the framework if there are too many, and
    /// tasks of the largest histories while all together have more than `bytes_max` bytes.
    pub(crate) fn add_ended_task(&mut self, task: Arc<Task>, bytes_max: usize) {
        let Some(framework) = self.frameworks.get_mut(&task.framework).map(Arc::make_mut) else {
            return;
        };
        if framework.completed.len() >= COMPLETED_TASKS_MAX {
            self.ended.drop_first(framework);
        }
        self.ended.resize(&framework.id, |bytes| bytes + size(&task));
        framework.completed.push_back(task);
        while self.ended.bytes > bytes_max {
            let Some((_, id)) = self.ended.by_size.get_max().cloned() else { return };
            let removed = &mut self.removed;
            let framework = self.frameworks.get_mut(&id).or_else(|| {
                let removed = removed.get_mut(&id).map(Arc::make_mut)?;
                removed.record.as_mut()
            });
            let Some(framework) = framework else { return };
            self.ended.drop_first(Arc::make_mut(framework));
        }
    }

    pub(crate) fn index_ended_tasks(&mut self) {
        self.ended = EndedTasks::default();
        let removed = self.removed.values().filter_map(|removed| removed.record.as_ref());
        for framework in self.frameworks.values().chain(removed) {
            self.ended.added(framework);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::TaskState;

    use super::*;
    use crate::{
        Command, check,
        command::Teardown,
        testing::{World, task},
    };

    #[test]
    fn the_largest_history_loses_its_oldest_tasks() {
        let mut world = World::new();
        let agent = world.agent(1);
        let frameworks = [world.framework(), world.framework(), world.framework()];
        for (number, owner) in [0, 1, 1, 1, 1].into_iter().enumerate() {
            let framework = &frameworks[owner];
            let name = format!("t{number}");
            world.now += 1;
            world.launch(framework, &agent, &task(&name, "cpus:1;mem:128"));
            world.record(framework, &name, TaskState::Finished, 1);
            world.acknowledge(framework, &agent, &name, 1);
        }
        world.apply(Command::Teardown(Teardown { framework: frameworks[1].clone() }));
        let mut state = world.state;
        let mut last = state.framework(&frameworks[0]).expect("known").completed[0].clone();
        Arc::make_mut(&mut last).spec.id = "t5".into();
        Arc::make_mut(&mut last).framework = frameworks[2].clone();
        let bytes_max = state.ended.bytes - 2 * size(&last);
        state.add_ended_task(last, bytes_max);
        assert_eq!(check(&state), Ok(()));
        let removed = state.removed_framework(&frameworks[1]).and_then(|removed| removed.record.as_deref());
        let all = [state.framework(&frameworks[0]), removed, state.framework(&frameworks[2])];
        let names =
            |framework: &Framework| framework.completed.iter().map(|task| task.spec.id.to_string()).collect();
        let names: [Vec<String>; 3] = all.map(|framework| names(framework.expect("known")));
        assert_eq!(names, [vec!["t0"], vec!["t4"], vec!["t5"]]);
    }
}
