//! Implements ACCEPT. Task groups are in `group.rs`, other operations in `operation.rs`.
//!
//! An ACCEPT never reports a live task as ended. The ACCEPT may repeat an earlier one that was committed, so
//! the framework receives the known state of the task, whatever else is wrong with the request. Mesos does
//! this only if the offers are invalid. If they are valid, it answers TASK_ERROR ("Task has duplicate ID"),
//! which a framework must understand as the end of the running task.
//!
//! A framework may use the id of a task again after it has received the end, and before it has acknowledged
//! that. An ACCEPT with valid offers is then a new request, and gets TASK_ERROR. The known end would mean
//! that the new task had run.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesarch_types::{
    AgentId, FrameworkId, LaunchId, Millis, OfferId, Reason, Role, TaskId, TaskState, resource::Resources,
    time::LAUNCHES_PER_COMMAND_MAX,
};

use super::task_lifecycle::GeneratedStatus;
use crate::{
    LEVEL_2,
    apply_context::{ApplyContext, Rescind},
    change::Released,
    command::{AcceptOffers, ExecutorKey, ExecutorSpec, Launch, Operation, TaskSpec, ValidatedTask},
    effect::Effect,
    model::{Executor, Holder, Task, ledger::LedgerKind},
    outcome::{CommandRejection, LaunchRefusal, LaunchResult, Outcome},
};

/// The offered resources of one ACCEPT while its tasks and operations use them.
pub(super) struct OfferedResources {
    pub(super) framework: FrameworkId,
    pub(super) role: Role,
    pub(super) agent: AgentId,
    /// Remaining resources, without an allocated role.
    pub(super) remaining: Resources,
}

/// Reason why a task is not launched, for the outcome and for the framework.
pub(super) struct Rejection {
    pub(super) refusal: LaunchRefusal,
    pub(super) message: String,
}

/// The executor of a task, as far as accounting is concerned.
pub(super) enum ExecutorChoice {
    /// The agent's built-in executor, which is not accounted.
    BuiltIn,
    /// An existing executor whose resources are already accounted.
    Known(ExecutorKey),
    /// A new executor that starts with the task.
    New(ExecutorSpec),
}

impl Rejection {
    pub(super) fn new(refusal: LaunchRefusal, message: impl Into<String>) -> Self {
        Self { refusal, message: message.into() }
    }
}

impl ApplyContext<'_> {
    pub(crate) fn accept_offers(&mut self, c: AcceptOffers) -> Result<Outcome, CommandRejection> {
        self.state.known_framework(&c.framework)?;
        if let Err(problem) = self.check_offers(&c.framework, &c.offers) {
            return Ok(Outcome::Accepted(self.reject_accept(&c, &problem)));
        }
        let Some(mut offered) = self.consume_offers(&c.offers) else {
            return Ok(Outcome::Accepted(Vec::new()));
        };

        let results = self.carry_out(&mut offered, c.launches, c.operations);
        self.refuse(&offered.agent, (offered.framework, offered.role), offered.remaining, c.refuse);
        Ok(Outcome::Accepted(results))
    }

    /// Applies launches and operations in the framework's order. Each one sees the results of those before
    /// it.
    fn carry_out(
        &mut self,
        offered: &mut OfferedResources,
        launches: Vec<Launch>,
        operations: Vec<Operation>,
    ) -> Vec<LaunchResult> {
        let mut operations = operations.into_iter().peekable();
        let mut results = Vec::with_capacity(launches.len());
        let mut launches = launches.into_iter().enumerate().peekable();

        while let Some((position, launch)) = launches.next() {
            while let Some(due) = operations.next_if(|operation| operation.before as usize <= position) {
                self.operate(offered, due);
            }

            let group = launch.group;
            if group.is_none() {
                results.push(self.launch(offered, position, launch));
                continue;
            }

            let mut members = vec![launch];
            while let Some((_, next)) = launches.next_if(|(_, next)| next.group == group) {
                members.push(next);
            }
            results.extend(self.launch_group(offered, position, members));
        }

        for operation in operations {
            self.operate(offered, operation);
        }
        results
    }

    /// Checks that the offers are outstanding, distinct, made to this framework, and of one agent and one
    /// role.
    fn check_offers(&self, framework: &FrameworkId, offers: &[OfferId]) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        let mut origin = None;
        for id in offers {
            let offer = self.state.offers.get(id).filter(|offer| offer.framework == *framework);
            let offer = offer.ok_or_else(|| format!("Offer {id} is no longer valid"))?;
            if !seen.insert(id) {
                return Err(format!("Duplicate offer {id} in offer list"));
            }
            if *origin.get_or_insert((&offer.agent, &offer.role)) != (&offer.agent, &offer.role) {
                return Err("Offers are not of one agent and one role".into());
            }
        }

        if seen.is_empty() { Err("No offers specified".into()) } else { Ok(()) }
    }

    /// Removes the offers that are still valid and reports a result for each task.
    fn reject_accept(&mut self, c: &AcceptOffers, problem: &str) -> Vec<LaunchResult> {
        self.note_late_answer(&c.framework, &c.offers);
        for id in &c.offers {
            if self.state.offers.get(id).is_some_and(|offer| offer.framework == c.framework) {
                self.withdraw_offer(id, Rescind::Silent);
            }
        }

        let text: Arc<str> = format!("Operation attempted with invalid offers: {problem}").into();
        for id in c.operations.iter().filter_map(|operation| operation.id.as_ref()) {
            self.reject_operation(&c.framework, id, &text);
        }

        let message: Arc<str> = format!("Task launched with invalid offers: {problem}").into();
        let mut results = Vec::with_capacity(c.launches.len());
        for launch in &c.launches {
            let task = launch.task_id();
            if self.send_known_state(&c.framework, task) {
                results.push(LaunchResult::AlreadyLive(task.clone()));
                continue;
            }

            let conclusion = GeneratedStatus {
                state: TaskState::Dropped,
                reason: Reason::InvalidOffers,
                message: message.clone(),
                unreachable: None,
            };
            self.send_outcome(&c.framework, task, launch.agent.as_ref(), conclusion);
            results.push(LaunchResult::Refused(LaunchRefusal::InvalidOffers));
        }
        results
    }

    /// Returns true if there is a task with this id that has not ended according to the last status for its
    /// framework.
    ///
    /// For a framework without `PARTITION_AWARE`, a task on an unreachable agent has ended as TASK_LOST.
    pub(super) fn is_live(&self, framework: &FrameworkId, task: &TaskId) -> bool {
        let Some((state, ..)) = self.state.known_state(framework, task) else { return false };
        !self.state_for_framework(framework, state).is_terminal()
    }

    /// Sends the framework the known state of its task, like a reconciliation. Returns `false` if there is no
    /// known task with this id.
    pub(super) fn send_known_state(&mut self, framework: &FrameworkId, task: &TaskId) -> bool {
        let Some((state, agent, unreachable)) = self.state.known_state(framework, task) else {
            return false;
        };

        let message = "The task id is in use by an earlier launch; nothing was launched";
        let conclusion =
            GeneratedStatus { unreachable, ..GeneratedStatus::new(state, Reason::Reconciliation, message) };
        self.send_status(framework, task, Some(&agent), conclusion);
        self.note_answer_from_backup(&(framework.clone(), task.clone()), &agent);
        true
    }

    /// Removes the offers and returns the sum of their resources. `None` if there are none, or one is
    /// unknown.
    pub(super) fn consume_offers(&mut self, offers: &[OfferId]) -> Option<OfferedResources> {
        let mut offered: Option<OfferedResources> = None;
        for id in offers {
            let offer = self.remove_offer(id)?;
            let resources = offer.resources.without_allocation();
            match &mut offered {
                Some(offered) => offered.remaining = offered.remaining.saturating_add(&resources),
                None => {
                    offered = Some(OfferedResources {
                        framework: offer.framework.clone(),
                        role: offer.role.clone(),
                        agent: offer.agent.clone(),
                        remaining: resources,
                    });
                }
            }
        }

        let mut offered = offered?;
        // Several offers may contain the same shared volume. One copy is enough for any number of tasks.
        let once = offered.remaining.once();
        let holder = (offered.framework.clone(), offered.role.clone());
        self.released(&offered.agent, &holder, &offered.remaining.saturating_sub(&once), Released::Freed);
        offered.remaining = once;
        Some(offered)
    }

    fn launch(&mut self, offered: &mut OfferedResources, position: usize, launch: Launch) -> LaunchResult {
        let task = launch.task_id().clone();
        if self.is_live(&offered.framework, &task) {
            self.send_known_state(&offered.framework, &task);
            return LaunchResult::AlreadyLive(task);
        }

        let agent = launch.agent.clone().unwrap_or_else(|| offered.agent.clone());
        match self.try_launch(offered, position, launch) {
            Ok(launch) => LaunchResult::Launched(launch),
            Err(rejection) => {
                let (state, reason) = match rejection.refusal {
                    LaunchRefusal::ExecutorEnding => (TaskState::Dropped, Reason::ExecutorTerminated),
                    LaunchRefusal::Unauthorized => (TaskState::Error, Reason::TaskUnauthorized),
                    _ => (TaskState::Error, Reason::TaskInvalid),
                };
                let conclusion = GeneratedStatus::new(state, reason, &rejection.message);
                self.send_outcome(&offered.framework, &task, Some(&agent), conclusion);
                LaunchResult::Refused(rejection.refusal)
            }
        }
    }

    pub(super) fn try_launch(
        &mut self,
        offered: &mut OfferedResources,
        position: usize,
        launch: Launch,
    ) -> Result<LaunchId, Rejection> {
        let spec = match launch.task {
            ValidatedTask::Valid(spec) => spec,
            ValidatedTask::Invalid { message, .. } => {
                return Err(Rejection::new(LaunchRefusal::Invalid, &*message));
            }
            ValidatedTask::Unauthorized { message, .. } => {
                return Err(Rejection::new(LaunchRefusal::Unauthorized, &*message));
            }
        };
        if self.state.task(&offered.framework, &spec.id).is_some() {
            let message = format!("Task has duplicate ID: {}", spec.id);
            return Err(Rejection::new(LaunchRefusal::DuplicateId, message));
        }
        let position = u32::try_from(position).ok().filter(|position| *position < LAUNCHES_PER_COMMAND_MAX);
        let Some(position) = position else {
            let message = format!("More than {LAUNCHES_PER_COMMAND_MAX} tasks in one ACCEPT");
            return Err(Rejection::new(LaunchRefusal::Invalid, message));
        };
        self.check_may_borrow(&offered.role)?;
        self.check_team_share(offered)?;

        let spec = with_volumes_of(spec, &offered.remaining);
        let executor = self.choose_executor(offered, spec.executor.as_ref())?;
        offered.remaining = remaining_after(offered, [&spec], &executor)?;

        let launch = self.at.launch(position);
        let holder = (offered.framework.clone(), offered.role.clone());
        self.assign_to_executor(&offered.agent, &holder, executor, launch);
        let task = spec.id.clone();
        self.start_task(&offered.agent, &holder, spec, launch);

        if self.is_attached(&offered.agent) {
            let agent = offered.agent.clone();
            let framework = offered.framework.clone();
            self.effect(Effect::RunTask { agent, framework, task, launch });
        }
        Ok(launch)
    }

    /// Rejects preemptible tasks of a team without that permission, which it may have lost since the offer.
    pub(super) fn check_may_borrow(&self, role: &Role) -> Result<(), Rejection> {
        if !self.state.security.forbids_borrowing(role) {
            return Ok(());
        }

        let team = role.top_level();
        let message = format!(
            "The team {team} may not borrow; an administrator allows that with \
             `mesarch team add {team} --preemptible`"
        );
        Err(Rejection::new(LaunchRefusal::Unauthorized, message))
    }

    /// Rejects further tasks of a team whose tasks take too much memory on the masters. Quota does not limit
    /// that.
    pub(super) fn check_team_share(&self, offered: &OfferedResources) -> Result<(), Rejection> {
        let team = offered.role.top_level();
        let max = crate::model::TASK_BYTES_PER_TEAM_MAX;
        if self.state.free_task_bytes(&offered.role) > 0 {
            return Ok(());
        }
        let message = format!(
            "The descriptions and statuses of the tasks of the team {team} have reached the limit of {max} bytes; end tasks, or acknowledge their updates"
        );
        Err(Rejection::new(LaunchRefusal::Resources, message))
    }

    /// Assigns a launch to its executor: updates the newest launch of an existing executor, or adds a new
    /// one.
    pub(super) fn assign_to_executor(
        &mut self,
        agent: &AgentId,
        holder: &Holder,
        choice: ExecutorChoice,
        launch: LaunchId,
    ) {
        match choice {
            ExecutorChoice::BuiltIn => {}
            ExecutorChoice::Known(key) => self.record_executor_launch(&key, launch),
            ExecutorChoice::New(executor) => self.start_executor(agent, holder, executor, launch),
        }
    }

    pub(super) fn choose_executor(
        &self,
        offered: &OfferedResources,
        executor: Option<&ExecutorSpec>,
    ) -> Result<ExecutorChoice, Rejection> {
        let Some(spec) = executor else { return Ok(ExecutorChoice::BuiltIn) };
        let key = ExecutorKey {
            framework: offered.framework.clone(),
            agent: offered.agent.clone(),
            executor: spec.id.clone(),
        };
        match self.state.executors.get(&key) {
            None => Ok(ExecutorChoice::New(spec.clone())),
            Some(known) if known.shutdown_requested => Err(Rejection::new(
                LaunchRefusal::ExecutorEnding,
                format!("Executor '{}' is being shut down", spec.id),
            )),
            Some(known) if known.role.is_preemptible() != offered.role.is_preemptible() => {
                Err(Rejection::new(
                    LaunchRefusal::ExecutorDiffers,
                    format!(
                        "Regular and preemptible tasks cannot share executor '{}'; use another id",
                        spec.id
                    ),
                ))
            }
            Some(known) if known.spec.info == spec.info => Ok(ExecutorChoice::Known(key)),
            Some(_) => Err(Rejection::new(
                LaunchRefusal::ExecutorDiffers,
                format!(
                    "ExecutorInfo is not compatible with existing ExecutorInfo of executor '{}'",
                    spec.id
                ),
            )),
        }
    }

    /// Updates the newest launch of an executor. If the agent reports the exit of the executor's current run
    /// before it has received this launch, the executor then stays in the state.
    fn record_executor_launch(&mut self, key: &ExecutorKey, launch: LaunchId) {
        if let Some(executor) = self.executor_mut(key) {
            executor.launch = executor.launch.max(launch);
        }
    }

    fn launch_time(&self) -> Option<Millis> {
        if self.state.level() >= LEVEL_2 { Some(self.at.now) } else { None }
    }

    fn start_executor(&mut self, agent: &AgentId, holder: &Holder, spec: ExecutorSpec, launch: LaunchId) {
        let (framework, role) = holder;
        let key =
            ExecutorKey { framework: framework.clone(), agent: agent.clone(), executor: spec.id.clone() };
        let resources = spec.resources.without_allocation();
        self.add_executor(Executor {
            key,
            spec,
            role: role.clone(),
            launch,
            launched_at: self.launch_time(),
            shutdown_requested: false,
            preemption: None,
            tasks: BTreeSet::new(),
        });
        self.add_holding(LedgerKind::Used, agent, holder, &resources);
    }

    pub(super) fn start_task(&mut self, agent: &AgentId, holder: &Holder, spec: TaskSpec, launch: LaunchId) {
        let (framework, role) = holder;
        self.end_older_launches(&(framework.clone(), spec.id.clone()));
        let task = Task {
            framework: framework.clone(),
            spec,
            launch,
            agent: agent.clone(),
            role: role.clone(),
            state: TaskState::Staging,
            statuses: Vec::new(),
            unacknowledged: false,
            reported: false,
            acknowledged: None,
            is_ack_unconfirmed: false,
            oom_events: Vec::new(),
            launched_at: self.launch_time(),
            kill: None,
            preemption: None,
        };

        let shared = task.spec.resources.shared().without_allocation();
        self.add_task(task, false);
        // The offered copy of a shared volume is released with the rest of the offers. The task needs a copy
        // of its own.
        self.taken(agent, holder, &shared);
    }
}

/// Charges a task for the `known` volumes, however it describes them. The agent gets the task's own
/// description.
pub(super) fn with_volumes_of(mut task: TaskSpec, known: &Resources) -> TaskSpec {
    task.resources = task.resources.with_volumes_of(known);
    if let Some(executor) = &mut task.executor {
        executor.resources = executor.resources.with_volumes_of(known);
    }
    task
}

/// Returns the resources that remain after the tasks and their new executor, or a rejection if there are too
/// few.
pub(super) fn remaining_after<'a>(
    offered: &OfferedResources,
    tasks: impl IntoIterator<Item = &'a TaskSpec>,
    choice: &ExecutorChoice,
) -> Result<Resources, Rejection> {
    let tasks: Vec<Resources> = tasks.into_iter().map(|task| task.resources.without_allocation()).collect();
    let executor = match choice {
        ExecutorChoice::New(executor) => executor.resources.without_allocation(),
        ExecutorChoice::BuiltIn | ExecutorChoice::Known(_) => Resources::default(),
    };

    let remaining = tasks
        .iter()
        .chain([&executor])
        .try_fold(offered.remaining.clone(), |left, part| left.checked_take(part));
    if let Some(remaining) = remaining {
        return Ok(remaining);
    }

    let wanted = tasks.iter().fold(executor, |sum, task| sum.saturating_add(task));
    let left = if offered.remaining.is_empty() {
        "(nothing is left of the offers)".to_owned()
    } else {
        offered.remaining.to_string()
    };
    let message =
        format!("Total resources {wanted} required by task and its executor is more than available {left}");
    Err(Rejection::new(LaunchRefusal::Resources, message))
}

#[cfg(test)]
mod tests;
