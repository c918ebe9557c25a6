//! Removal of frameworks.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, OrdSet};
use mesarch_types::{AgentId, Epoch, FrameworkId, Reason, Role, TaskState};

use super::task_lifecycle::{GeneratedStatus, report};
use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{ExecutorKey, ExpireFailover, Teardown},
    effect::Effect,
    model::{Connection, Framework, RemovedFramework, stack::PRINCIPAL_PREFIX},
    outcome::{CommandRejection, Outcome},
};

/// Maximum number of removed frameworks whose ids are remembered. The oldest one is forgotten first.
pub(crate) const REMOVED_FRAMEWORKS_MAX: usize = 100_000;
/// Maximum number of removed frameworks of one principal whose tasks are kept. Mesos has this limit for all
/// together.
pub(crate) const REMOVED_RECORDS_PER_PRINCIPAL_MAX: usize = 50;
/// Maximum number of removed frameworks whose tasks are kept. The principal with the most loses its oldest
/// one.
pub(crate) const REMOVED_RECORDS_MAX: usize = 250;

impl ApplyContext<'_> {
    pub(crate) fn teardown(&mut self, c: &Teardown) -> Result<Outcome, CommandRejection> {
        if self.state.known_framework(&c.framework)?.is_built_in() {
            return Err(CommandRejection::BuiltIn);
        }
        self.remove_framework(&c.framework);
        Ok(Outcome::Done)
    }

    /// Removes a framework whose failover timeout has expired. This includes frameworks that have not resumed
    /// their stream since the term began. For these, the command contains the epoch of the subscription.
    pub(crate) fn expire_failover(&mut self, c: &ExpireFailover) -> Result<Outcome, CommandRejection> {
        let ended = match self.state.known_framework(&c.framework)?.connection {
            Connection::Disconnected { epoch, .. } | Connection::Expected { epoch, .. } => {
                epoch == c.disconnected
            }
            Connection::Connected { .. } | Connection::BuiltIn => false,
        };
        if !ended {
            return Err(CommandRejection::Resubscribed);
        }

        self.remove_framework(&c.framework);
        Ok(Outcome::Done)
    }

    /// Removes the frameworks of a principal that have no tasks. The others stay until their failover timeout
    /// ends.
    pub(super) fn remove_idle_frameworks_of(&mut self, principal: &str) {
        let is_idle = |known: &&Framework| known.tasks.is_empty() && known.unreachable.is_empty();
        let own = self.state.frameworks().filter(|known| known.spec.principal.as_deref() == Some(principal));
        for id in own.filter(is_idle).map(|known| known.id.clone()).collect::<Vec<_>>() {
            self.remove_framework(&id);
        }
    }

    pub(super) fn remove_framework(&mut self, id: &FrameworkId) {
        self.close_stream(id);
        self.withdraw_offers_of_framework(id);
        self.forget_inverse_answers_of_framework(id);
        self.state.filters.clear(id, None);
        self.state.allocation_settings.framework_priorities.remove(id);

        let mut agents = self.end_tasks_of(id);
        agents.extend(self.end_executors_of(id));
        self.forget_unreachable_tasks_of(id);
        self.forget_operations_of(id);
        for agent in agents {
            self.order_shutdown(&agent, id);
        }

        let Some(framework) = self.state.frameworks.remove(id) else {
            return;
        };
        self.remember_removed(framework);
        self.change(Change::FrameworkRemoved(id.clone()));
    }

    fn close_stream(&mut self, id: &FrameworkId) {
        let connection = self.state.frameworks.get(id).map(|known| known.connection.clone());
        if let Some(Connection::Connected { stream, epoch }) = connection {
            self.effect(Effect::CloseStream { framework: id.clone(), stream, epoch, error: None });
        }
    }

    /// Moves the framework's tasks to its history as killed, without status updates. Returns their agents.
    fn end_tasks_of(&mut self, id: &FrameworkId) -> BTreeSet<AgentId> {
        let mut agents = BTreeSet::new();
        for task in self.task_ids_of(id) {
            let key = (id.clone(), task);
            let finished = self.state.tasks.get(&key).is_some_and(|task| task.state.is_terminal());
            let ended = if finished { self.remove_task(&key) } else { self.end_task(&key, &killed()) };
            if let Some(task) = ended {
                agents.insert(task.agent.clone());
                self.add_to_history(task);
            }
        }
        agents
    }

    fn end_executors_of(&mut self, id: &FrameworkId) -> BTreeSet<AgentId> {
        let keys: Vec<ExecutorKey> =
            self.state.executors_of(id).map(|executor| executor.key.clone()).collect();
        for key in &keys {
            self.remove_executor(key);
        }
        keys.into_iter().map(|key| key.agent).collect()
    }

    fn forget_unreachable_tasks_of(&mut self, id: &FrameworkId) {
        let Some(framework) = self.state.frameworks.get(id) else {
            return;
        };

        let wall = self.at.wall;
        for (task, agent) in framework.unreachable.clone() {
            let Some(away) = self.state.unreachable.get_mut(&agent).map(Arc::make_mut) else {
                continue;
            };
            Arc::make_mut(&mut away.agent).pending_shutdowns.insert(id.clone());
            if let Some(mut task) = away.tasks.remove(&(id.clone(), task)) {
                let ended = Arc::make_mut(&mut task);
                ended.state = TaskState::Killed;
                ended.push_report(report(TaskState::Killed, &killed(), wall));
                self.add_to_history(task);
            }
        }

        if let Some(framework) = self.framework_mut(id) {
            framework.unreachable = OrdMap::new();
        }
    }

    /// Tells an agent to shut down everything of the framework. The message is repeated until the agent
    /// confirms it.
    pub(crate) fn order_shutdown(&mut self, agent: &AgentId, framework: &FrameworkId) {
        let Some(known) = self.agent_mut(agent) else {
            return;
        };
        known.pending_shutdowns.insert(framework.clone());
        if self.is_attached(agent) {
            self.effect(Effect::ShutdownFramework { agent: agent.clone(), framework: framework.clone() });
        }
    }

    fn remember_removed(&mut self, mut framework: Arc<Framework>) {
        let epoch = self.epoch();
        let at = self.at.now;
        let wall = self.at.wall;
        let id = framework.id.clone();

        let record = Arc::make_mut(&mut framework);
        record.outbox = OrdMap::new();
        record.outbox_minor = OrdSet::new();
        // Only new offers need these rules.
        Arc::make_mut(&mut record.spec).rules = Arc::default();
        record.connection = Connection::Disconnected { epoch, at, last: record.last_stream().cloned() };

        let removed = RemovedFramework { epoch, at, wall, record: Some(framework) };
        self.state.removed.insert(id.clone(), Arc::new(removed));
        self.state.removed_records.insert((epoch, id.clone()));
        self.state.removed_by_age.insert((epoch, id));
        self.bound_removed();
    }

    fn bound_removed(&mut self) {
        if let Some(surplus) = self.surplus_record() {
            self.drop_record(&surplus);
        }

        while self.state.removed.len() > REMOVED_FRAMEWORKS_MAX
            && let Some(oldest) = self.state.removed_by_age.remove_min()
        {
            self.drop_record(&oldest);
            let (_, framework) = &oldest;
            self.state.removed.remove(framework);
        }
    }

    /// Returns the oldest record of the principal with the most records, if these exceed a limit.
    fn surplus_record(&self) -> Option<(Epoch, FrameworkId)> {
        let records = &self.state.removed_records;
        let mut by_principal = BTreeMap::new();
        for entry in records {
            let (_, framework) = entry;
            let spec = &self.state.removed.get(framework)?.record.as_ref()?.spec;
            // Each stack has its own principal, so the stacks of a team count together.
            let is_stack =
                spec.principal.as_ref().is_some_and(|principal| principal.starts_with(PRINCIPAL_PREFIX));
            let owner =
                if is_stack { spec.roles.first().map(Role::top_level) } else { spec.principal.as_deref() };
            let (count, _) = by_principal.entry((is_stack, owner)).or_insert((0_usize, Reverse(entry)));
            *count += 1;
        }

        let (count, Reverse(oldest)) = by_principal.into_values().max()?;
        let exceeds_limit = count > REMOVED_RECORDS_PER_PRINCIPAL_MAX || records.len() > REMOVED_RECORDS_MAX;
        if exceeds_limit { Some(oldest.clone()) } else { None }
    }

    fn drop_record(&mut self, entry: &(Epoch, FrameworkId)) {
        let (_, framework) = entry;
        self.state.removed_records.remove(entry);
        if let Some(record) =
            self.state.removed.get_mut(framework).and_then(|removed| Arc::make_mut(removed).record.take())
        {
            self.state.ended.removed(&record);
        }
    }
}

fn killed() -> GeneratedStatus {
    GeneratedStatus::new(TaskState::Killed, Reason::FrameworkRemoved, "Framework has been removed")
}
