//! Drain, deactivation and removal of agents by operators.
//!
//! A drain only requires that the agent can kill tasks. It stores a kill request in each of the agent's
//! tasks, with a grace period that the operator limits. New tasks cannot start, because the agent gets no
//! offers. A new leader therefore continues a drain like any other pending kill, and an agent that was
//! disconnected receives the kills when it attaches again.
//!
//! The instances of stacks get no kill. Their scheduler moves them, and kills the rest at the deadline.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use mesarch_fault_injection::{Fault, on};
use mesarch_proto::{
    fields,
    mesos::v1::{DurationInfo, KillPolicy},
};
use mesarch_types::{AgentId, FrameworkId, Millis, OperationState, Reason, TaskState};
use prost::Message;

use super::task_lifecycle::GeneratedStatus;
use crate::{
    allocation_policy::Direction,
    apply_context::ApplyContext,
    change::Change,
    command::{DeactivateAgent, DrainAgent, ExecutorKey, MarkAgentGone, ReactivateAgent, StatusUpdate},
    effect::Effect,
    model::{Administration, Agent, Drain, DrainState, GoneAgent, Kill, TaskKey},
    outcome::{OperatorError, Outcome},
};

/// Maximum number of gone agents that are remembered, as in Mesos' registry. The oldest one is forgotten
/// first, and its id would then be accepted again.
pub(crate) const GONE_AGENTS_MAX: usize = 100_000;

/// Default time for which the instances of stacks may stay on a draining agent.
const DRAIN_DEADLINE: Millis = Millis::from_secs(600);
/// Message of the status updates for everything that ran on a gone agent.
const GONE: &str = "Agent has been marked gone";

impl ApplyContext<'_> {
    /// Starts a drain. All tasks of the agent are killed, now or when the agent attaches again. Unlike in
    /// Mesos, its machine may be in the maintenance schedule: only a drain stops the instances that cannot
    /// move.
    pub(crate) fn drain_agent(&mut self, c: &DrainAgent) -> Result<Outcome, OperatorError> {
        self.any_agent(&c.agent)?;

        let drain = Drain {
            max_grace_ns: c.max_grace_ns,
            mark_gone: c.mark_gone,
            state: DrainState::Draining,
            since: self.at.wall,
            deadline: self.at.now.saturating_add(c.deadline.unwrap_or(DRAIN_DEADLINE)),
        };
        let rescinded = self.administer(&c.agent, Administration { deactivated: true, drain: Some(drain) });
        self.kill_all(&c.agent, |_| true);
        self.emptied.push(c.agent.clone());
        Ok(Outcome::Changed { rescinded })
    }

    pub(crate) fn deactivate_agent(&mut self, c: &DeactivateAgent) -> Result<Outcome, OperatorError> {
        let known = self.any_agent(&c.agent)?;
        let administration = Administration { deactivated: true, ..known.administration };
        let rescinded = self.administer(&c.agent, administration);
        Ok(Outcome::Changed { rescinded })
    }

    /// Rejected while a drain waits for tasks to end, because they have already received a kill. A drain that
    /// only waits for frameworks or for the instances of stacks can be taken back.
    pub(crate) fn reactivate_agent(&mut self, c: &ReactivateAgent) -> Result<Outcome, OperatorError> {
        let known = self.any_agent(&c.agent)?;
        if !known.administration.deactivated {
            return Err(OperatorError::NotDeactivated(c.agent.clone()));
        }

        if known.administration.is_draining() && known.tasks.iter().any(|key| self.is_being_killed(key)) {
            return Err(OperatorError::Draining(c.agent.clone()));
        }

        let rescinded = self.administer(&c.agent, Administration::default());
        Ok(Outcome::Changed { rescinded })
    }

    /// Returns true if a task has a pending kill. The instances of stacks do not count.
    fn is_being_killed(&self, key: &TaskKey) -> bool {
        let (framework, _) = key;
        self.state.stack_of(framework).is_none()
            && self.state.tasks.get(key).is_some_and(|task| task.kill.is_some())
    }

    pub(crate) fn mark_agent_gone(&mut self, c: &MarkAgentGone) -> Result<Outcome, OperatorError> {
        if self.state.gone.contains_key(&c.agent) {
            return Ok(Outcome::Done);
        }
        self.any_agent(&c.agent)?;
        self.mark_gone(&c.agent, &c.allow);
        Ok(Outcome::Done)
    }

    /// Looks up an attached, detached or unreachable agent.
    fn any_agent(&self, id: &AgentId) -> Result<&Agent, OperatorError> {
        self.state.remembered_agent(id).ok_or_else(|| OperatorError::UnknownAgent(id.clone()))
    }

    /// Stores a drain or deactivation. Plans in progress become invalid, because the agent gets a new
    /// version. Returns the number of withdrawn offers.
    pub(super) fn administer(&mut self, id: &AgentId, administration: Administration) -> u32 {
        if let Some(away) = self.state.unreachable.get_mut(id) {
            Arc::make_mut(&mut Arc::make_mut(away).agent).administration = administration;
            return 0;
        }
        let Some(known) = self.state.agents.get(id) else {
            return 0;
        };
        if known.administration == administration {
            return 0;
        }

        let offers = known.offers.len();
        if administration.deactivated {
            self.withdraw_offers_of_agent(id);
            self.withdraw_inverse_offers_of_agent(id);
        }

        let version = self.epoch();
        if let Some(agent) = self.agent_mut(id) {
            agent.administration = administration;
            agent.version = version;
        }
        self.change(Change::Agent(id.clone()));
        if administration.deactivated { u32::try_from(offers).unwrap_or(u32::MAX) } else { 0 }
    }

    /// Requests a kill for all of the agent's tasks for which `wanted` returns true, with the grace period of
    /// the agent's drain.
    pub(crate) fn kill_all(&mut self, id: &AgentId, wanted: impl Fn(Option<&Kill>) -> bool) {
        let Some(drain) = self.state.agents.get(id).and_then(|agent| agent.administration.drain) else {
            return;
        };

        let is_attached = self.is_attached(id);
        for key in self.task_ids_on(id) {
            let Some(task) = self.state.tasks.get(&key) else { continue };
            if task.state.is_terminal() || !wanted(task.kill.as_ref()) {
                continue;
            }
            // The scheduler of a stack moves its instances itself.
            let (framework, _) = &key;
            if task.kill.is_none() && self.state.stack_of(framework).is_some() {
                continue;
            }

            let launch = self.edit_task(&key, |task| {
                let requested = task.kill.as_ref().and_then(|kill| kill.policy.clone());
                let policy = bounded_policy(requested, &task.spec.info, drain.max_grace_ns);
                task.kill = Some(Kill { policy, is_only_preemption: false });
                task.launch
            });
            if is_attached && let Some(launch) = launch {
                let (framework, task) = key;
                self.effect(Effect::KillTask { agent: id.clone(), framework, task, launch });
            }
        }
    }

    /// Limits the grace period of a framework's kill to that of the agent's drain.
    pub(crate) fn within_drain(&self, key: &TaskKey, requested: Option<Bytes>) -> Option<Bytes> {
        let task = self.state.tasks.get(key);
        let agent = task.and_then(|task| self.state.agents.get(&task.agent));
        match (task, agent.and_then(|agent| agent.administration.drain)) {
            (Some(task), Some(drain)) => bounded_policy(requested, &task.spec.info, drain.max_grace_ns),
            _ => requested,
        }
    }

    /// Adds the drain as the reason to a status update from a drained agent. Only the masters know this
    /// reason.
    pub(crate) fn as_drained(&self, agent: &AgentId, mut update: StatusUpdate) -> StatusUpdate {
        let Some(drain) = self.state.agents.get(agent).and_then(|known| known.administration.drain) else {
            return update;
        };

        if update.latest == TaskState::Killed {
            update.latest = self.end_of_drained(&update.framework, drain);
        }
        if !matches!(update.state, TaskState::Killing | TaskState::Killed) {
            return update;
        }

        if update.state == TaskState::Killed {
            update.set_state(self.end_of_drained(&update.framework, drain));
        }
        update.set_reason(Reason::AgentDraining);
        update
    }

    fn end_of_drained(&self, framework: &FrameworkId, drain: Drain) -> TaskState {
        let aware = self.state.frameworks.get(framework).is_some_and(|known| known.is_partition_aware());
        if drain.mark_gone && aware { TaskState::GoneByOperator } else { TaskState::Killed }
    }

    /// Finishes the drains of agents that have no more tasks. Runs after each command and not within it,
    /// because the command that removed the last task may still modify the agent.
    pub(crate) fn settle_drains(&mut self) {
        for id in std::mem::take(&mut self.emptied) {
            let Some(agent) = self.state.agents.get(&id) else {
                continue;
            };
            if !agent.administration.is_draining() || !agent.is_empty() {
                continue;
            }
            match agent.administration.drain {
                Some(drain) if drain.mark_gone => self.mark_gone(&id, &BTreeSet::new()),
                _ => self.end_drain(&id),
            }
        }
    }

    fn end_drain(&mut self, id: &AgentId) {
        if let Some(drain) = self.agent_mut(id).and_then(|agent| agent.administration.drain.as_mut()) {
            drain.state = DrainState::Drained;
        }
        self.change(Change::Agent(id.clone()));
    }

    /// Removes an agent permanently, and reports its tasks as gone. The shared data of its single writers
    /// stays blocked, unless `allow` names it.
    fn mark_gone(&mut self, id: &AgentId, allow: &BTreeSet<String>) {
        self.abandon_writers(id, allow);

        let was_present = self.state.agents.contains_key(id);
        // The frameworks of an unreachable agent already know that it was lost. Its tasks are stored in its
        // record.
        for ((framework, task_id), task) in self.reinstate_agent(id) {
            let conclusion = self.gone_by_operator(&framework);
            let state = self.state_for_framework(&framework, conclusion.state);
            self.change(Change::TaskUpdated { framework, task: task_id, state });
            self.conclude_unreachable(task, conclusion);
        }

        for key in self.task_ids_on(id) {
            let (framework, _) = &key;
            let conclusion = self.gone_by_operator(framework);
            self.end_with_agent(&key, conclusion);
        }

        self.remove_empty_agent(id);
        let epoch = self.epoch();
        let wall = self.at.wall;
        self.state.gone.insert(id.clone(), GoneAgent { epoch, wall });
        self.state.gone_by_age.insert((epoch, id.clone()));

        if was_present {
            self.change(Change::AgentRemoved(id.clone()));
            self.announce_failure(id);
        }
        self.bound_gone();
    }

    /// Removes an agent that unregisters, or whose machine goes down for maintenance. Its tasks end as
    /// TASK_LOST. The agent then counts as unreachable until it returns, which keeps its reservations and
    /// volumes.
    pub(crate) fn remove_agent(&mut self, id: &AgentId, message: &str) {
        for key in self.task_ids_on(id) {
            // A writer of data is only unreachable until the agent reports its end.
            let task = self.state.tasks.get(&key);
            if task.is_some_and(|task| self.state.needs_report_of_end(task)) && !on(Fault::ForgetWriter) {
                continue;
            }
            let lost = GeneratedStatus::new(TaskState::Lost, Reason::AgentRemoved, message);
            self.end_with_agent(&key, lost);
        }
        self.give_up(id);
        // The leader only tells a removed agent to shut down. All other messages to the agent are dropped.
        self.effects.retain(|effect| effect.agent() != Some(id));
    }

    fn gone_by_operator(&self, framework: &FrameworkId) -> GeneratedStatus {
        let aware = self.state.frameworks.get(framework).is_some_and(|known| known.is_partition_aware());
        let reason = if aware { Reason::AgentRemovedByOperator } else { Reason::AgentRemoved };
        GeneratedStatus::new(TaskState::GoneByOperator, reason, GONE)
    }

    /// Ends a task of an agent that is removed. If the task has already ended, its framework receives the
    /// known final state instead of `conclusion`. That also applies if the final update is still waiting for
    /// the acknowledgement of an earlier one.
    fn end_with_agent(&mut self, key: &TaskKey, conclusion: GeneratedStatus) {
        let Some(task) = self.state.tasks.get(key) else { return };
        if !task.state.is_terminal() {
            return self.conclude_task(key, conclusion);
        }

        let known = GeneratedStatus { state: task.state, ..conclusion };
        if let Some(task) = self.remove_task(key) {
            let (framework, task_id) = key;
            self.send_status(framework, task_id, Some(&task.agent), known);
            self.add_to_history(task);
        }
    }

    /// Removes an agent that has no tasks, together with its offers, executors, vacancies, nonce and key.
    /// Frameworks are notified about pending operations.
    fn remove_empty_agent(&mut self, id: &AgentId) {
        self.notify_operations_on(id, OperationState::GoneByOperator, GONE);
        self.forget_operations_on(id);
        self.withdraw_offers_of_agent(id);
        self.forget_inverse_offers_of_agent(id);

        let executors: Vec<ExecutorKey> =
            self.state.executors_on(id).map(|executor| executor.key.clone()).collect();
        for key in executors {
            self.remove_executor(&key);
        }
        self.release_vacancies_on(id);

        // The leader only tells a removed agent to shut down. All other messages to the agent are dropped.
        self.effects.retain(|effect| effect.agent() != Some(id));
        self.count_agent(id, Direction::Out);
        if let Some(nonce) = self.state.agents.remove(id).and_then(|agent| agent.nonce) {
            self.state.nonces.remove(&nonce);
            self.revoke_key(id, nonce);
        }
    }

    fn bound_gone(&mut self) {
        while self.state.gone.len() > GONE_AGENTS_MAX {
            let Some((epoch, oldest)) = self.state.gone_by_age.get_min().cloned() else {
                return;
            };
            self.state.gone.remove(&oldest);
            self.state.gone_by_age.remove(&(epoch, oldest));
        }
    }
}

/// Returns the kill policy for a task: the requested one or else the task's own, with a grace period of at
/// most `max_ns`. `None` means that the task's own policy applies.
fn bounded_policy(requested: Option<Bytes>, task: &Bytes, max_ns: Option<u64>) -> Option<Bytes> {
    let Some(max) = max_ns else { return requested };
    let max = i64::try_from(max).unwrap_or(i64::MAX);

    // Both messages were encoded by the masters. One that does not decode counts as empty.
    let policy = match &requested {
        Some(requested) => KillPolicy::decode(requested.clone()).ok(),
        None => fields::TaskInfo(task).kill_policy(),
    };

    let own = policy.and_then(|policy| policy.grace_period).map(|grace| grace.nanoseconds);
    let nanoseconds = own.map_or(max, |own| own.min(max));
    let policy = KillPolicy { grace_period: Some(DurationInfo { nanoseconds }) };
    Some(policy.encode_to_vec().into())
}

#[cfg(test)]
mod tests;
