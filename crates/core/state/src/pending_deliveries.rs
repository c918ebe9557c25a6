//! Index of tasks with undelivered messages.
//!
//! Only few tasks have any at a time. A framework or agent that connects again needs exactly these, and the
//! index avoids a search through up to a million tasks.

use imbl::{OrdMap, OrdSet};
use mesarch_types::{AgentId, FrameworkId, TaskId};

use crate::{
    machine::State,
    model::{Task, TaskKey},
    pending_effects::is_owed_something,
};

/// Index of tasks with undelivered messages. Derived from the tasks, and not part of snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingDeliveries {
    /// Tasks with an update that their framework has not acknowledged.
    frameworks: OrdSet<TaskKey>,
    /// Total size of these updates by framework, in bytes. Contains no zeros.
    unacknowledged_bytes: OrdMap<FrameworkId, usize>,
    /// Tasks with a launch, a kill or an acknowledgement that their agent has not confirmed.
    agents: OrdSet<(AgentId, TaskKey)>,
}

/// Recipients that still need a message about one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryTargets {
    /// Size of the update for the framework, in bytes.
    framework: Option<usize>,
    agent: bool,
}

impl DeliveryTargets {
    pub(crate) fn of(task: &Task) -> Self {
        Self { framework: task.pending().map(|report| report.status.len()), agent: is_owed_something(task) }
    }
}

impl PendingDeliveries {
    /// Updates the index after a change of the task. `before` contains the recipients before the change.
    pub(crate) fn changed(&mut self, task: &Task, before: DeliveryTargets) {
        self.replace(task, before, DeliveryTargets::of(task));
    }

    /// Adds a new task to the index.
    pub(crate) fn added(&mut self, task: &Task) {
        self.changed(task, DeliveryTargets::default());
    }

    /// Removes a task from the index.
    pub(crate) fn removed(&mut self, task: &Task) {
        self.replace(task, DeliveryTargets::of(task), DeliveryTargets::default());
    }

    /// Total size of the updates that a framework has not acknowledged, in bytes.
    pub(crate) fn unacknowledged_bytes(&self, framework: &FrameworkId) -> usize {
        self.unacknowledged_bytes.get(framework).copied().unwrap_or(0)
    }

    fn replace(&mut self, task: &Task, before: DeliveryTargets, now: DeliveryTargets) {
        match (before.framework, now.framework) {
            (None, Some(_)) => drop(self.frameworks.insert(task.key())),
            (Some(_), None) => drop(self.frameworks.remove(&task.key())),
            _ => {}
        }
        if before.framework.unwrap_or(0) != now.framework.unwrap_or(0) {
            let others = self.unacknowledged_bytes(&task.framework) - before.framework.unwrap_or(0);
            match others + now.framework.unwrap_or(0) {
                0 => drop(self.unacknowledged_bytes.remove(&task.framework)),
                bytes => drop(self.unacknowledged_bytes.insert(task.framework.clone(), bytes)),
            }
        }
        match (before.agent, now.agent) {
            (false, true) => drop(self.agents.insert((task.agent.clone(), task.key()))),
            (true, false) => drop(self.agents.remove(&(task.agent.clone(), task.key()))),
            _ => {}
        }
    }
}

impl State {
    /// Tasks of a framework with an unacknowledged update.
    pub(crate) fn tasks_due_to_framework<'a>(
        &'a self,
        id: &'a FrameworkId,
    ) -> impl Iterator<Item = &'a Task> {
        let due = self.pending_deliveries.frameworks.range((id.clone(), TaskId::from(""))..);
        due.take_while(move |(framework, _)| framework == id)
            .filter_map(|(framework, task)| self.task(framework, task))
    }

    /// Tasks with a pending launch, kill or acknowledgement for an agent.
    pub(crate) fn tasks_due_to_agent<'a>(&'a self, id: &'a AgentId) -> impl Iterator<Item = &'a Task> {
        let first = (id.clone(), (FrameworkId::from(""), TaskId::from("")));
        let due = self.pending_deliveries.agents.range(first..).take_while(move |(agent, _)| agent == id);
        due.filter_map(|(_, (framework, task))| self.task(framework, task))
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::TaskState;

    use crate::{
        Command,
        command::Teardown,
        testing::{World, task},
    };

    #[test]
    fn the_size_of_unacknowledged_updates_is_indexed_by_framework() {
        let mut world = World::new();
        let agent = world.agent(1);
        let framework = world.framework();
        let other = world.framework();
        for (owner, name) in [(&framework, "a"), (&framework, "b"), (&other, "c")] {
            world.launch(owner, &agent, &task(name, "cpus:1"));
            world.record(owner, name, TaskState::Running, 1);
        }
        let bytes = |world: &World| world.state.pending_deliveries.unacknowledged_bytes(&framework);
        assert_eq!(bytes(&world), 2 * "status 1".len());
        world.acknowledge(&framework, &agent, "a", 1);
        assert_eq!(bytes(&world), "status 1".len());
        world.apply(Command::Teardown(Teardown { framework: framework.clone() }));
        assert_eq!(bytes(&world), 0);
    }
}
