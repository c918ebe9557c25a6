//! Silence and detachment of agents, and their confirmations of acknowledgements and shutdowns.

use mesarch_types::{
    AgentId, FrameworkId, LaunchId, Reason, TaskId, TaskState, UpdateUuid, digest::task_hash,
};

use super::task_lifecycle::GeneratedStatus;
use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{AgentForgot, DetachAgent, ExecutorKey, RecordConditions, SetSilence},
    model::{AgentEventKind, Attachment, Excuse, Silence, Task, TaskKey},
    outcome::{CommandRejection, Outcome},
};

/// Result of a disconnection for a task or executor on the agent.
enum DisconnectOutcome {
    /// The task continues, and the agent reports it again when it attaches.
    Stays,
    /// The task ends, because its framework does not use checkpointing and the agent was connected to this
    /// leader.
    Lost,
    /// The task was never sent, because no leader of this term had a link to the agent.
    Dropped,
}

impl ApplyContext<'_> {
    /// Withdraws the agent's offers, and ends the tasks and executors that cannot survive the end of its
    /// link.
    pub(crate) fn detach_agent(&mut self, c: &DetachAgent) -> Result<Outcome, CommandRejection> {
        let known = self.state.agents.get(&c.agent).ok_or(CommandRejection::UnknownAgent)?;
        if known.link != c.link {
            return Err(CommandRejection::StaleLink);
        }

        if c.has_left {
            self.remove_agent(&c.agent, "Agent unregistered");
            if let Some(away) = self.state.unreachable.get_mut(&c.agent) {
                std::sync::Arc::make_mut(away).has_left = true;
            }
            return Ok(Outcome::Done);
        }
        if !known.is_present() {
            return Ok(Outcome::Done);
        }

        let expected = self.state.attachment(known) == Attachment::Expected;
        self.withdraw_offers_of_agent(&c.agent);
        self.withdraw_inverse_offers_of_agent(&c.agent);
        let tasks_ended = self.end_tasks_of_detached(&c.agent, expected);
        let executors_ended = self.end_executors_of_detached(&c.agent, expected);

        let since = self.epoch();
        let at = self.at.now;
        if let Some(agent) = self.agent_mut(&c.agent) {
            agent.must_send_inventory |= tasks_ended || executors_ended;
            agent.attachment = Attachment::Detached { since, at };
            agent.version = since;
        }
        self.change(Change::Agent(c.agent.clone()));
        Ok(Outcome::Done)
    }

    /// Records the silence of an agent and withdraws its offers, or ends the silence.
    pub(crate) fn set_silence(&mut self, c: &SetSilence) -> Result<Outcome, CommandRejection> {
        let known = self.state.agents.get(&c.agent).ok_or(CommandRejection::UnknownAgent)?;
        if known.link != c.link {
            return Err(CommandRejection::StaleLink);
        }
        let before = known.silence;
        if before == c.silence {
            return Ok(Outcome::Done);
        }

        self.record_silence(&c.agent, before, c.silence);
        self.withdraw_offers_of_agent(&c.agent);
        let version = self.epoch();
        if let Some(agent) = self.agent_mut(&c.agent) {
            agent.silence = c.silence;
            agent.version = version;
        }
        self.change(Change::Agent(c.agent.clone()));
        self.follow_silence(&c.agent);

        if c.silence.is_some_and(|silence| silence.excuse == Some(Excuse::LostHistory)) {
            self.count_witness();
        }
        Ok(Outcome::Done)
    }

    /// Records the time at which the silence of an agent begins or ends.
    pub(super) fn record_silence(&mut self, id: &AgentId, before: Option<Silence>, after: Option<Silence>) {
        let at = self.at;
        let kind = match (before, after) {
            (None, Some(_)) => AgentEventKind::Silent,
            (Some(silence), None) => {
                if silence.excuse.is_some() {
                    self.state.meta.last_excused_return = Some(at.now);
                }
                AgentEventKind::Returned
            }
            _ => return,
        };
        if let Some(agent) = self.agent_mut(id) {
            agent.record_event(at.wall, kind);
            if kind == AgentEventKind::Returned {
                agent.answers_since = at.now;
            }
        }
    }

    /// Records an event if the conditions of an agent have changed.
    pub(crate) fn record_conditions(&mut self, c: &RecordConditions) -> Result<Outcome, CommandRejection> {
        let known = self.state.agents.get(&c.agent).ok_or(CommandRejection::UnknownAgent)?;
        if known.recorded_conditions == c.conditions {
            return Ok(Outcome::Done);
        }

        let wall = self.at.wall;
        if let Some(agent) = self.agent_mut(&c.agent) {
            agent.recorded_conditions = c.conditions;
            agent.record_event(wall, AgentEventKind::Conditions(c.conditions));
        }
        self.change(Change::Agent(c.agent.clone()));
        Ok(Outcome::Done)
    }

    /// Ends the tasks that cannot survive the disconnection. Returns true if there were any.
    ///
    /// If the agent was `expected`, it did not connect to a new leader in time. The agent did not cause this,
    /// so its tasks survive without checkpointing. Only launches of this term end, because they were never
    /// sent.
    fn end_tasks_of_detached(&mut self, agent: &AgentId, expected: bool) -> bool {
        let mut has_ended_any = false;
        for key in self.task_ids_on(agent) {
            let state = match self.outcome_of_task(&key, expected) {
                DisconnectOutcome::Stays => continue,
                DisconnectOutcome::Lost => TaskState::Lost,
                DisconnectOutcome::Dropped => TaskState::Dropped,
            };
            self.conclude_task(&key, disconnected(state));
            has_ended_any = true;
        }
        has_ended_any
    }

    fn outcome_of_task(&self, key: &TaskKey, expected: bool) -> DisconnectOutcome {
        match self.state.tasks.get(key) {
            Some(task) if task.state.is_terminal() => DisconnectOutcome::Stays,
            Some(task) if expected && !task.reported && self.is_of_this_term(task.launch) => {
                DisconnectOutcome::Dropped
            }
            Some(_) if !expected && !self.is_checkpointing(key) => DisconnectOutcome::Lost,
            _ => DisconnectOutcome::Stays,
        }
    }

    fn is_of_this_term(&self, launch: LaunchId) -> bool {
        launch.index >= self.state.meta.term_index
    }

    /// Removes the executors that cannot survive the disconnection. Returns true if there were any.
    fn end_executors_of_detached(&mut self, agent: &AgentId, expected: bool) -> bool {
        let ended = self.state.executors_on(agent).filter(|executor| {
            let never_sent = expected && executor.tasks.is_empty() && self.is_of_this_term(executor.launch);
            let checkpointing =
                self.state.frameworks.get(&executor.key.framework).is_some_and(|owner| owner.spec.checkpoint);
            never_sent || !(checkpointing || expected)
        });
        let ended: Vec<ExecutorKey> = ended.map(|executor| executor.key.clone()).collect();
        for key in &ended {
            self.remove_executor(key);
        }
        !ended.is_empty()
    }

    /// Removes the pending acknowledgements and shutdowns that the agent has confirmed.
    pub(crate) fn agent_forgot(&mut self, c: AgentForgot) -> Result<Outcome, CommandRejection> {
        self.state.agents.get(&c.agent).ok_or(CommandRejection::UnknownAgent)?;

        for (framework, task, launch, uuid) in c.acknowledged {
            self.forgot_update(&c.agent, (framework, task), launch, uuid);
        }
        for framework in &c.frameworks {
            self.forgot_framework(&c.agent, framework);
        }
        Ok(Outcome::Done)
    }

    fn forgot_update(&mut self, agent: &AgentId, key: TaskKey, launch: LaunchId, uuid: UpdateUuid) {
        // Check before modifying, because a modification copies the record and agents often repeat a
        // confirmation.
        let is_pending = |task: &Task| {
            task.is_ack_unconfirmed
                && (&task.agent, task.launch, task.acknowledged) == (agent, launch, Some(uuid))
        };
        if self.state.tasks.get(&key).is_some_and(|task| is_pending(task)) {
            self.edit_task(&key, |task| task.is_ack_unconfirmed = false);
        }

        let (framework, task) = key;
        self.forget(agent, (framework, task, launch), Some(uuid));
    }

    fn forgot_framework(&mut self, agent: &AgentId, framework: &FrameworkId) {
        let Some(known) = self.agent_mut(agent) else {
            return;
        };
        known.pending_shutdowns.remove(framework);

        let first = (framework.clone(), TaskId::from(""), LaunchId::default());
        let entries = known.forgetting.range(first..).map(|(key, _)| key.clone());
        let entries: Vec<_> = entries.take_while(|(owner, ..)| owner == framework).collect();
        for key in entries {
            self.forget(agent, key, None);
        }
    }

    /// Removes a pending acknowledgement of an ended task. If `uuid` is given, it must match.
    fn forget(&mut self, agent: &AgentId, key: crate::model::ForgettingKey, uuid: Option<UpdateUuid>) {
        let known = self.state.agents.get(agent);
        let pending = known.and_then(|known| known.forgetting.get(&key).copied());
        let pending = pending.filter(|pending| uuid.is_none_or(|uuid| uuid == *pending));
        if let Some(pending) = pending
            && let Some(known) = self.agent_mut(agent)
        {
            known.forgetting.remove(&key);
            let (framework, task, launch) = &key;
            known.set_hash.remove(task_hash(framework, task, *launch, Some(pending)));
        }
    }
}

fn disconnected(state: TaskState) -> GeneratedStatus {
    let message = match state {
        TaskState::Dropped => "Agent disconnected before the task was sent to it",
        _ => "Agent disconnected",
    };
    GeneratedStatus::new(state, Reason::AgentDisconnected, message)
}

#[cfg(test)]
mod tests;
