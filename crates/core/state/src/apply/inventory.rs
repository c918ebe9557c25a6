//! Comparison of an agent's inventory with the state.
//!
//! If the agent and the masters know different launches of a task id, the newer launch wins, even if it has
//! ended. The framework has used the id again and must not receive updates about the older launch.
//!
//! A launch in the history never returns. Its framework has received the end, and would count another one as
//! a second failure. If the launch still runs, it is killed, and its updates are dismissed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use mesarch_types::{AgentId, FrameworkId, LaunchId, Reason, Role, TaskState, resource::Resources};

use super::{
    attach::Returned,
    framework_info::{describes_running_stack, has_other_owner},
    task_lifecycle::{GeneratedStatus, report},
};
use crate::{
    apply_context::ApplyContext,
    command::{ExecutorKey, Inventory, InventoryExecutor, InventoryTask},
    effect::Effect,
    model::{Executor, Task, TaskKey, ledger::LedgerKind},
};

/// Wait status of an executor whose exit nobody observed.
const UNKNOWN_STATUS: i32 = -1;
/// Size of the descriptions of an agent's executors up to which a returning executor keeps the one that the
/// agent reports, in bytes. Further ones get that of the history, which lacks `data`.
pub(super) const REPORTED_EXECUTOR_BYTES_MAX: usize = 4 << 20;

/// Newest launch in the history by task id.
type LastLaunches = BTreeMap<TaskKey, LaunchId>;

impl ApplyContext<'_> {
    /// Applies an inventory. `returned` contains the tasks that the agent had when it became unreachable.
    ///
    /// Removals are recorded before additions, so that totals computed from the changes never include both.
    pub(crate) fn take_inventory(&mut self, agent: &AgentId, inventory: Inventory, mut returned: Returned) {
        if let Some(agent) = self.agent_mut(agent) {
            agent.must_send_inventory = false;
        }

        let remembered = inventory.frameworks;
        self.conclude_missing(agent, &inventory.tasks);
        let (known, new): (Vec<_>, Vec<_>) =
            inventory.tasks.into_iter().partition(|item| self.is_known(agent, item));
        for item in known {
            self.confirm(&item);
        }
        self.take_executors(agent, inventory.executors, inventory.newest, &remembered);

        let past = self.last_ended_launches(&new);
        for item in new {
            self.take_unknown(agent, item, &remembered, &past, &mut returned);
        }

        for (_, task) in returned {
            self.conclude_unreachable(task, not_found());
        }
    }

    /// Describes the volumes in an inventory as the masters did when they launched the tasks.
    pub(crate) fn use_stored_volumes(&self, agent: &AgentId, inventory: &mut Inventory) {
        let Some(agent) = self.state.agents.get(agent).filter(|agent| agent.stores_resources()) else {
            return;
        };

        let total = agent.total();
        for item in &mut inventory.tasks {
            item.spec = super::accept::with_volumes_of(item.spec.clone(), &total);
        }
        for item in &mut inventory.executors {
            item.spec.resources = item.spec.resources.with_volumes_of(&total);
        }
    }

    /// Removes the tasks from an inventory that claim to replace a task on another agent, and kills them.
    /// Only after a restore can an agent know a newer launch than the masters. At other times, it could take
    /// over any task with this claim.
    pub(crate) fn reject_tasks_of_others(&mut self, agent: &AgentId, inventory: &mut Inventory) {
        let rejected = inventory.tasks.extract_if(.., |item| {
            let key = key_of(item);
            let known =
                self.state.tasks.get(&key).map(|task| &**task).or_else(|| self.state.unreachable_task(&key));
            known.is_some_and(|known| known.agent != *agent && known.launch <= item.launch)
        });
        for item in rejected.collect::<Vec<_>>() {
            self.kill_rejected_launch(agent, &key_of(&item), &item);
        }
    }

    /// Removes the tasks and executors from an inventory that the masters have not started on this agent, and
    /// ends them. They would count against the quota of any role that the agent names. A task that returns
    /// keeps the description that the masters sent, and an executor its resources: an agent may shorten a
    /// large inventory.
    pub(crate) fn reject_invented_work(
        &mut self,
        agent: &AgentId,
        inventory: &mut Inventory,
        returned: &Returned,
    ) {
        let state = &*self.state;
        let frameworks: BTreeSet<_> = inventory
            .tasks
            .iter()
            .map(|item| item.framework.clone())
            .chain(inventory.executors.iter().map(|item| item.framework.clone()))
            .collect();
        let history =
            frameworks.iter().filter_map(|id| state.frameworks.get(id)).flat_map(|known| &known.completed);
        let earlier: Vec<&Task> = history
            .filter(|task| task.agent == *agent)
            .chain(returned.values())
            .map(|task| &**task)
            .collect();
        let executors: BTreeMap<_, _> = earlier
            .iter()
            .filter_map(|task| task.spec.executor.as_ref().map(|spec| ((&task.framework, &spec.id), spec)))
            .collect();
        let executor_key = |item: &InventoryExecutor| ExecutorKey {
            framework: item.framework.clone(),
            agent: agent.clone(),
            executor: item.spec.id.clone(),
        };

        // The work of removed frameworks is shut down as a whole.
        let invented_tasks = inventory.tasks.extract_if(.., |item| {
            if state.removed.contains_key(&item.framework) || self.is_known(agent, item) {
                return false;
            }
            let sent = returned.get(&key_of(item)).filter(|sent| sent.launch == item.launch);
            let Some(sent) = sent else { return true };
            item.spec = sent.spec.clone();
            false
        });
        let invented_tasks: Vec<_> = invented_tasks.collect();

        let mut held_bytes: usize = state.executors_on(agent).map(|executor| executor.spec.info.len()).sum();
        let invented_executors = inventory.executors.extract_if(.., |item| {
            if state.removed.contains_key(&item.framework)
                || state.executors.contains_key(&executor_key(item))
            {
                return false;
            }
            let Some(sent) = executors.get(&(&item.framework, &item.spec.id)) else { return true };
            item.spec.resources = sent.resources.clone();
            if held_bytes + item.spec.info.len() > REPORTED_EXECUTOR_BYTES_MAX {
                item.spec.info = sent.info.clone();
            }
            held_bytes += item.spec.info.len();
            false
        });
        let invented_executors: Vec<_> = invented_executors.map(|item| executor_key(&item)).collect();

        for item in &invented_tasks {
            self.kill_rejected_launch(agent, &key_of(item), item);
        }
        for key in invented_executors {
            self.effect(Effect::ShutdownExecutor(key));
        }
    }

    /// Removes the frameworks from an inventory whose id now has another owner, and shuts them down on this
    /// agent. After a restore, any user can subscribe with an id that is newer than the backup. This user
    /// must not get running executors.
    ///
    /// Also removes the earlier framework of a stack that was deployed again, under a new id, before this
    /// agent returned.
    pub(crate) fn reject_claimed_frameworks(&mut self, agent: &AgentId, inventory: &mut Inventory) {
        let mut claimed = BTreeSet::new();
        for (id, info) in &inventory.frameworks {
            let has_new_owner =
                self.state.frameworks.get(id).is_some_and(|known| has_other_owner(&known.spec, info));
            if has_new_owner
                || (self.state.is_unknown_framework(id) && describes_running_stack(self.state, info))
            {
                claimed.insert(id.clone());
            }
        }

        inventory.tasks.retain(|task| !claimed.contains(&task.framework));
        inventory.executors.retain(|executor| !claimed.contains(&executor.framework));
        for framework in &claimed {
            self.order_shutdown(agent, framework);
        }
    }

    /// Ends tasks that the agent reported earlier but does not list now; they are lost. Tasks that the agent
    /// never reported are sent again. Ended tasks only wait for their framework.
    fn conclude_missing(&mut self, agent: &AgentId, listed: &[InventoryTask]) {
        let listed: BTreeSet<(TaskKey, LaunchId)> =
            listed.iter().map(|item| (key_of(item), item.launch)).collect();
        for key in self.task_ids_on(agent) {
            let missing = self.state.tasks.get(&key).is_some_and(|task| {
                task.reported && !task.state.is_terminal() && !listed.contains(&(key.clone(), task.launch))
            });
            if missing {
                self.conclude_task(&key, not_found());
            }
        }
    }

    fn is_known(&self, agent: &AgentId, item: &InventoryTask) -> bool {
        let task = self.state.tasks.get(&key_of(item));
        task.is_some_and(|task| (&task.agent, task.launch) == (agent, item.launch))
    }

    /// Handles a listed task that the task table does not contain for this agent.
    fn take_unknown(
        &mut self,
        agent: &AgentId,
        item: InventoryTask,
        remembered: &[(FrameworkId, Bytes)],
        past: &LastLaunches,
        returned: &mut Returned,
    ) {
        let key = key_of(&item);
        let (framework, task_id) = &key;
        if self.state.removed.contains_key(framework) {
            return self.order_shutdown(agent, framework);
        }
        if self.is_forgetting(agent, &key, item.launch) {
            return;
        }
        if self.is_known(agent, &item) {
            return self.confirm(&item);
        }

        let has_ended = past.get(&key).is_some_and(|ended| *ended >= item.launch);
        let is_replaced = self.newest_live_launch(&key, returned).is_some_and(|newest| newest > item.launch);
        let stays_lost = returned
            .get(&key)
            .is_some_and(|task| task.launch == item.launch && self.stays_lost(task, item.state));
        // The leader sends a pending group again, and adds the secrets that its tasks name. No task of such a
        // group may therefore have a description that an agent has written.
        let is_in_pending_group = self.state.group_of_launch(framework, task_id, item.launch).is_some();
        if has_ended || is_replaced || stays_lost || is_in_pending_group {
            return self.kill_rejected_launch(agent, &key, &item);
        }

        self.end_older_launches(&key);
        self.ensure_framework(framework, remembered);
        let before = match returned.remove(&key) {
            Some(task) if task.launch == item.launch => Some(task),
            Some(older) => {
                self.add_to_history(older);
                None
            }
            None => None,
        };
        self.adopt_task(agent, item, before);
    }

    /// Returns true if a task of an unreachable agent was reported as TASK_LOST, and that report remains
    /// true. As in Mesos, a task that still runs returns. Without checkpointing, it may only seem to run
    /// after a restart of its agent.
    fn stays_lost(&self, task: &Task, state: TaskState) -> bool {
        task.is_reported_as_ended() && !(has_started_and_runs(state) && self.is_checkpointing(&task.key()))
    }

    fn is_forgetting(&self, agent: &AgentId, key: &TaskKey, launch: LaunchId) -> bool {
        let (framework, task) = key;
        let entry = (framework.clone(), task.clone(), launch);
        self.state.agents.get(agent).is_some_and(|known| known.forgetting.contains_key(&entry))
    }

    /// Returns the newest launch in the history for each task id in `items`.
    fn last_ended_launches(&self, items: &[InventoryTask]) -> LastLaunches {
        let mut past = LastLaunches::new();
        if items.is_empty() {
            return past;
        }

        let listed: BTreeSet<TaskKey> = items.iter().map(key_of).collect();
        let owners: BTreeSet<&FrameworkId> = listed.iter().map(|(framework, _)| framework).collect();
        let owners = owners.into_iter().filter_map(|owner| self.state.frameworks.get(owner));
        for task in owners.flat_map(|owner| owner.completed.iter()) {
            let key = task.key();
            if listed.contains(&key) {
                let newest = past.entry(key).or_insert(task.launch);
                *newest = (*newest).max(task.launch);
            }
        }
        past
    }

    /// Returns the newest launch of a task id that has not ended: in the task table, on an unreachable agent,
    /// or among the returned tasks.
    fn newest_live_launch(&self, key: &TaskKey, returned: &Returned) -> Option<LaunchId> {
        let live = self.state.tasks.get(key).map(|task| task.launch);
        let away = self.state.unreachable_task(key).map(|task| task.launch);
        let back = returned.get(key).map(|task| task.launch);
        live.max(away).max(back)
    }

    fn kill_rejected_launch(&mut self, agent: &AgentId, key: &TaskKey, item: &InventoryTask) {
        if !item.state.is_terminal() {
            let (framework, task) = key.clone();
            self.effect(Effect::KillTask { agent: agent.clone(), framework, task, launch: item.launch });
        }
    }

    /// Moves older launches of the task to the history, without a status update. An agent can know a later
    /// launch than the masters if these were restored from a backup.
    pub(super) fn end_older_launches(&mut self, key: &TaskKey) {
        let (framework, task_id) = key;
        if let Some(task) = self.end_task(key, &not_found()) {
            self.add_to_history(task);
        }

        let Some(agent) =
            self.state.frameworks.get(framework).and_then(|known| known.unreachable.get(task_id))
        else {
            return;
        };
        let agent = agent.clone();
        if let Some(task) = self.take_unreachable(&agent, key) {
            self.add_to_history(task);
        }
    }

    /// Updates a task that both sides know. The agent knows the newest state, the masters know the last
    /// acknowledgement.
    fn confirm(&mut self, item: &InventoryTask) {
        let key = &key_of(item);
        self.mark_reported(key);
        self.advance_task(key, item.state);

        let lost_acknowledgement = self.edit_task(key, |task| {
            if item.acknowledged == task.acknowledged {
                task.is_ack_unconfirmed = false;
                return None;
            }
            // The acknowledgements can differ for two reasons. Either the agent has not yet received the
            // newest one, or the agent has one that was lost in a restore of the masters. Updates are
            // acknowledged in order, so this one covers the update that was pending in the backup.
            if task.is_ack_unconfirmed {
                return None;
            }
            let uuid = item.acknowledged?;
            task.unacknowledged = false;
            Some(uuid)
        });

        if let Some(uuid) = lost_acknowledgement.flatten() {
            self.mark_acknowledged(key, uuid);
            self.drop_delivered_task_data(key);
        }
    }

    /// Adds a task that only the agent knows, and notifies its framework if the task runs. The agent reports
    /// an end itself.
    fn adopt_task(&mut self, agent: &AgentId, item: InventoryTask, before: Option<Arc<Task>>) {
        let state = item.state;
        let status = GeneratedStatus::new(state, Reason::AgentReregistered, "Agent reregistered");
        let mut task = match before {
            Some(task) => Arc::unwrap_or_clone(task),
            None => self.task_of(agent, &item),
        };

        task.state = state;
        if state.is_terminal() {
            task.kill = None;
        }
        task.reported = true;
        task.acknowledged = task.acknowledged.or(item.acknowledged);
        task.push_report(report(state, &status, self.at.wall));

        let key = task.key();
        if !state.is_terminal() {
            self.make_room(agent, &task.role, &task.spec.resources.without_allocation());
        }
        self.add_task(task, true);
        self.drop_delivered_task_data(&key);

        if has_started_and_runs(state) {
            let (framework, task_id) = &key;
            self.send_status(framework, task_id, Some(agent), status);
        }
    }

    /// Withdraws the agent's offers if they occupy resources that are already in use.
    pub(super) fn make_room(&mut self, agent: &AgentId, role: &Role, resources: &Resources) {
        if self
            .state
            .agents
            .get(agent)
            .is_some_and(|known| !known.ledger_of(role).available().contains(resources))
        {
            self.withdraw_offers_of_agent(agent);
        }
    }

    fn task_of(&self, agent: &AgentId, item: &InventoryTask) -> Task {
        Task {
            framework: item.framework.clone(),
            role: self.role_of(&item.framework, &item.spec.resources),
            spec: item.spec.clone(),
            launch: item.launch,
            agent: agent.clone(),
            state: item.state,
            statuses: Vec::new(),
            unacknowledged: false,
            reported: true,
            acknowledged: item.acknowledged,
            is_ack_unconfirmed: false,
            oom_events: Vec::new(),
            launched_at: None,
            kill: None,
            preemption: None,
        }
    }

    /// Removes executors that are not listed, and adds new ones. Exits that the agent reported before this
    /// inventory belong to earlier runs. They do not affect the listed executors.
    fn take_executors(
        &mut self,
        agent: &AgentId,
        listed: Vec<InventoryExecutor>,
        newest: LaunchId,
        remembered: &[(FrameworkId, Bytes)],
    ) {
        self.remove_missing_executors(agent, &listed);
        for item in listed {
            if self.state.removed.contains_key(&item.framework) {
                self.order_shutdown(agent, &item.framework);
                continue;
            }

            let key = ExecutorKey {
                framework: item.framework.clone(),
                agent: agent.clone(),
                executor: item.spec.id.clone(),
            };
            if !self.state.executors.contains_key(&key) {
                self.ensure_framework(&item.framework, remembered);
                self.adopt_executor(key, item);
            }
        }

        self.confirm_executors(agent, newest);
    }

    /// Updates the newest launch of each executor on the agent. The agent has received every launch up to
    /// `newest`. Later launches of the executor's tasks are still on their way. Launches of removed tasks no
    /// longer count.
    fn confirm_executors(&mut self, agent: &AgentId, newest: LaunchId) {
        let mut launches = Vec::new();
        for executor in self.state.executors_on(agent) {
            let tasks = executor.tasks.iter();
            let tasks = tasks.filter_map(|task| self.state.task(&executor.key.framework, task));
            let launch = tasks.map(|task| task.launch).fold(newest, LaunchId::max);
            launches.push((executor.key.clone(), launch));
        }

        for (key, launch) in launches {
            if let Some(executor) = self.executor_mut(&key) {
                executor.launch = launch;
            }
        }
    }

    /// Removes executors that are not listed. An executor that waits for its first task is not listed yet,
    /// and stays.
    fn remove_missing_executors(&mut self, agent: &AgentId, listed: &[InventoryExecutor]) {
        let listed: BTreeSet<_> = listed.iter().map(|item| (&item.framework, &item.spec.id)).collect();
        let gone = self.state.executors_on(agent).filter(|executor| {
            let waiting = executor.tasks.iter().any(|task| {
                self.state.task(&executor.key.framework, task).is_some_and(|task| !task.reported)
            });
            !waiting && !listed.contains(&(&executor.key.framework, &executor.key.executor))
        });
        let gone: Vec<ExecutorKey> = gone.map(|executor| executor.key.clone()).collect();
        for key in gone {
            self.remove_executor(&key);
            self.announce_exit(key, UNKNOWN_STATUS);
        }
    }

    fn adopt_executor(&mut self, key: ExecutorKey, item: InventoryExecutor) {
        let role = self.role_of(&key.framework, &item.spec.resources);
        let holder = (key.framework.clone(), role.clone());
        let resources = item.spec.resources.without_allocation();
        let agent = key.agent.clone();

        self.make_room(&agent, &role, &resources);
        self.add_executor(Executor {
            key,
            spec: item.spec,
            role,
            launch: LaunchId::default(),
            launched_at: None,
            shutdown_requested: false,
            preemption: None,
            tasks: BTreeSet::new(),
        });
        self.take(LedgerKind::Used, &agent, &holder, &resources);
    }
}

fn has_started_and_runs(state: TaskState) -> bool {
    state != TaskState::Staging && !state.is_terminal()
}

pub(super) fn not_found() -> GeneratedStatus {
    GeneratedStatus::new(TaskState::Gone, Reason::Reconciliation, "Task is unknown to the agent")
}

fn key_of(item: &InventoryTask) -> TaskKey {
    (item.framework.clone(), item.spec.id.clone())
}
