//! Agents that become unreachable, and their return.

use std::sync::Arc;

use imbl::OrdMap;
use mesarch_types::{AgentId, OperationState, Reason, TaskState, digest::SetHash};

use super::task_lifecycle::without_any_data;
use super::{
    attach::Returned,
    task_lifecycle::{GeneratedStatus, report},
};
use crate::{
    allocation_policy::Direction,
    apply_context::ApplyContext,
    change::Change,
    command::{ExecutorKey, MarkUnreachable},
    model::{Agent, AgentEventKind, Attachment, Ledger, OutboxItem, Task, TaskKey, UnreachableAgent},
    outcome::Outcome,
};

/// Maximum number of unreachable agents that are remembered, as in Mesos' registry. The oldest one is
/// forgotten first.
pub(crate) const UNREACHABLE_AGENTS_MAX: usize = 100_000;

impl ApplyContext<'_> {
    /// Marks agents unreachable. Each one is checked independently: unknown agents and those with a newer
    /// link are not changed.
    pub(crate) fn mark_unreachable(&mut self, c: MarkUnreachable) -> Outcome {
        for (agent, link) in c.agents {
            let Some(known) = self.state.agents.get(&agent) else { continue };
            if known.link <= link && !self.state.is_witness_of_lost_history(known) {
                self.give_up(&agent);
            }
        }
        Outcome::Done
    }

    /// Moves an agent and its live tasks to the unreachable agents, and notifies the frameworks.
    pub(super) fn give_up(&mut self, id: &AgentId) {
        self.withdraw_offers_of_agent(id);
        self.forget_inverse_offers_of_agent(id);

        let mut tasks = OrdMap::new();
        for key in self.task_ids_on(id) {
            if let Some(task) = self.give_up_task(&key) {
                tasks.insert(key, task);
            }
        }

        let executors: Vec<ExecutorKey> =
            self.state.executors_on(id).map(|executor| executor.key.clone()).collect();
        for key in executors {
            self.remove_executor(&key);
        }
        self.release_vacancies_on(id);
        self.notify_operations_on(id, OperationState::Unreachable, "Agent is unreachable");

        self.count_agent(id, Direction::Out);
        let Some(mut agent) = self.state.agents.remove(id) else {
            return;
        };

        let attachment = self.state.attachment(&agent);
        let record = Arc::make_mut(&mut agent);
        record.attachment = attachment;
        record.ledger = Ledger::default();
        record.borrowed = Ledger::default();
        record.set_hash = SetHash::default();
        // An unreachable agent must send an inventory anyway.
        record.must_send_inventory = false;
        record.unavailability = None;
        record.record_event(self.at.wall, AgentEventKind::Unreachable);

        let epoch = self.epoch();
        let since = self.at.now;
        let wall = self.at.wall;
        let away = UnreachableAgent { agent, epoch, since, wall, tasks, has_left: false };
        self.state.unreachable.insert(id.clone(), Arc::new(away));
        self.state.unreachable_by_age.insert((epoch, id.clone()));

        self.change(Change::AgentRemoved(id.clone()));
        self.announce_failure(id);
        self.bound_unreachable();
    }

    /// Removes a task from the task table. If its end is recorded, the framework receives the final state
    /// again and the task moves to the history. Otherwise the task is kept as unreachable in its agent's
    /// record.
    fn give_up_task(&mut self, key: &TaskKey) -> Option<Arc<Task>> {
        let (framework_id, task_id) = key;
        let task = self.state.tasks.get(key)?;
        // A known end is reported even if its update was still waiting for the acknowledgement of an earlier
        // one.
        let known =
            if task.state.is_terminal() { Some(task.state) } else { task.forwarded().map(|last| last.state) };
        let agent = task.agent.clone();
        if let Some(state) = known.filter(|state| state.is_terminal()) {
            let task = self.remove_task(key)?;
            self.send_status(framework_id, task_id, Some(&agent), removed(state));
            self.add_to_history(task);
            return None;
        }

        let conclusion =
            GeneratedStatus { unreachable: Some(self.at.wall), ..removed(TaskState::Unreachable) };
        let state = self.state_for_framework(framework_id, TaskState::Unreachable);
        self.change(Change::TaskUpdated { framework: framework_id.clone(), task: task_id.clone(), state });
        let mut task = self.remove_task(key)?;
        let away = Arc::make_mut(&mut task);
        away.state = TaskState::Unreachable;
        away.unacknowledged = false;
        away.push_report(report(state, &conclusion, self.at.wall));

        if let Some(framework) = self.framework_mut(framework_id) {
            framework.unreachable.insert(task_id.clone(), agent.clone());
        }
        self.send_outcome(framework_id, task_id, Some(&agent), conclusion);
        Some(without_any_data(task))
    }

    /// Ends a task whose agent was unreachable, and moves it to the history. A framework that has received
    /// TASK_LOST for it is not notified again.
    pub(super) fn conclude_unreachable(&mut self, mut task: Arc<Task>, conclusion: GeneratedStatus) {
        let is_reported = task.is_reported_as_ended();
        let state = self.state_for_framework(&task.framework, conclusion.state);
        let ended = Arc::make_mut(&mut task);
        ended.state = state;
        ended.push_report(report(state, &conclusion, self.at.wall));

        if !is_reported {
            self.send_outcome(&task.framework, &task.spec.id, Some(&task.agent), conclusion);
        }
        self.add_to_history(task);
    }

    pub(crate) fn announce_failure(&mut self, agent: &AgentId) {
        let active = self.state.frameworks().filter(|known| known.is_active()).map(|known| known.id.clone());
        for framework in active.collect::<Vec<_>>() {
            let item = OutboxItem::Failure { agent: agent.clone(), executor: None, status: None };
            self.post(&framework, item);
        }
    }

    fn bound_unreachable(&mut self) {
        while self.state.unreachable.len() > UNREACHABLE_AGENTS_MAX {
            let Some((_, oldest)) = self.state.unreachable_by_age.get_min().cloned() else {
                return;
            };
            self.abandon_writers(&oldest, &Default::default());
            for (_, task) in self.reinstate_agent(&oldest) {
                self.add_to_history(task);
            }
            self.count_agent(&oldest, Direction::Out);
            self.forget_operations_on(&oldest);
            if let Some(nonce) = self.state.agents.remove(&oldest).and_then(|agent| agent.nonce) {
                self.state.nonces.remove(&nonce);
            }
        }
    }

    /// Moves an unreachable agent back to the agent table as detached, and returns its tasks.
    pub(crate) fn reinstate_agent(&mut self, id: &AgentId) -> Returned {
        let Some(away) = self.state.unreachable.remove(id) else {
            return Returned::new();
        };
        self.state.unreachable_by_age.remove(&(away.epoch, id.clone()));

        let mut agent = away.agent.clone();
        let unavailability = self.state.unavailability_of(&agent.spec.hostname);
        let since = away.epoch;
        let at = away.since;
        let record = Arc::make_mut(&mut agent);
        record.attachment = Attachment::Detached { since, at };
        record.unavailability = unavailability;
        record.ledger = Ledger::new(&record.total());
        record.borrowed = Ledger::new(&record.spec.total);
        record.set_hash = forgetting_hash(record);
        self.state.agents.insert(id.clone(), agent);
        self.count_agent(id, Direction::In);

        for (framework_id, task_id) in away.tasks.keys() {
            if let Some(framework) = self.framework_mut(framework_id) {
                framework.unreachable.remove(task_id);
            }
        }
        away.tasks.clone()
    }

    /// Removes one task from an unreachable agent's record.
    pub(crate) fn take_unreachable(&mut self, agent: &AgentId, key: &TaskKey) -> Option<Arc<Task>> {
        let (framework_id, task_id) = key;
        let away = self.state.unreachable.get_mut(agent).map(Arc::make_mut)?;
        let task = away.tasks.remove(key);
        if let Some(framework) = self.framework_mut(framework_id) {
            framework.unreachable.remove(task_id);
        }
        task
    }
}

/// Sum of the hashes of ended tasks whose acknowledgement the agent has not confirmed.
pub(crate) fn forgetting_hash(agent: &Agent) -> SetHash {
    let mut sum = SetHash::default();
    for ((framework, task, launch), uuid) in &agent.forgetting {
        sum.insert(mesarch_types::digest::task_hash(framework, task, *launch, Some(*uuid)));
    }
    sum
}

fn removed(state: TaskState) -> GeneratedStatus {
    GeneratedStatus::new(state, Reason::AgentRemoved, "Agent is unreachable")
}
