//! Invariants of services: the bounds on instances and on ready instances.
//!
//! The checks read commands, tasks and definitions, and not the records of slots and instances from which the
//! scheduler decides. The bounds apply when a step launches or retires an instance, because crashes and
//! returning agents can break them at any time.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::fields;
use mesarch_state::{
    Command, Outcome, State,
    command::{ChangeStack, InstanceLaunch, ServiceAction, StackChange, StepStack},
    model::{
        Task,
        stack::{Phase, ServiceSpec, Stack, StopReason},
    },
};
use mesarch_types::{CommandStamp, Millis, TaskId, TaskState};

use super::{Violation, require};
use crate::{
    convert::{Program, SlotName},
    scenario::SHUTDOWN_DELAY,
    stacks::has_services,
};

#[derive(Debug, Default)]
pub(crate) struct StackRules {
    /// The numbers of replicas that the user has asked for since the last scaling, by stack and service. A
    /// failed rollout returns to one of them.
    requested: BTreeMap<(String, String), BTreeSet<u32>>,
    /// The last reported result of each check.
    health: BTreeMap<TaskId, bool>,
    /// The time at which each instance was first retired.
    retired: BTreeMap<TaskId, Millis>,
    /// The log index of the last step that a stack has taken without a service, by stack and service.
    absent_at: BTreeMap<(String, String), u64>,
    /// The log index of the last restore. The checks do not know what the backup says of older tasks.
    restored_at: u64,
    /// Number of ready instances that were retired under the bound.
    pub(crate) replaced: u64,
    /// The cluster time of the last step.
    pub(super) last_step: Millis,
}

/// One service after a step.
struct ServiceView<'a> {
    state: &'a State,
    spec: &'a ServiceSpec,
    /// The tasks that have not ended, on agents that are not silent.
    reachable: Vec<&'a Task>,
    /// Number of slots.
    slots: usize,
}

impl<'a> ServiceView<'a> {
    /// Returns `None` for a service that is being stopped or removed.
    fn of(state: &'a State, stack: &'a Stack, service: &str) -> Option<Self> {
        let record = stack.services.get(service)?;
        let spec = stack.current_spec(service)?;
        if record.is_stopped || stack.is_removing_service(service) {
            return None;
        }

        let is_reachable = |task: &&Task| {
            SlotName::of_instance(&task.spec.id).service == service
                && !task.state.is_terminal()
                && state.agent(&task.agent).is_some_and(|agent| agent.silence.is_none())
        };
        let reachable = state.tasks_of(&stack.framework).filter(is_reachable).collect();
        let slots = if spec.is_global { state.counts().agents } else { record.replicas as usize };
        Some(Self { state, spec, reachable, slots })
    }

    fn in_slot(&self, number: u32) -> impl Iterator<Item = &&'a Task> {
        self.reachable.iter().filter(move |task| SlotName::of_instance(&task.spec.id).number == number)
    }
}

impl StackRules {
    /// Checks a command. `state` is the state after it.
    pub(super) fn applied(
        &mut self,
        state: &State,
        at: CommandStamp,
        command: &Command,
        outcome: &Outcome,
    ) -> Result<(), Violation> {
        match (command, outcome) {
            (Command::ChangeStack(request), Outcome::StackChanged(_)) => self.changed(request),
            (Command::StepStack(step), _) => {
                let Some(stack) = state.stack(&step.stack).filter(|stack| has_services(stack)) else {
                    return Ok(());
                };
                self.last_step = at.now;
                if *outcome == Outcome::Done {
                    self.check_step(state, stack, at, step)?;
                }
            }
            (Command::RecordUpdates(record), _) => {
                for task in
                    record.updates.iter().filter_map(|update| state.task(&update.framework, &update.task))
                {
                    let result = task
                        .reported_by_agent()
                        .and_then(|report| fields::TaskStatus(&report.status).healthy());
                    self.health.extend(result.map(|result| (task.spec.id.clone(), result)));
                }
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn restored(&mut self, index: u64) {
        self.restored_at = index;
        self.requested.clear();
    }

    fn changed(&mut self, request: &ChangeStack) {
        if let StackChange::Scale(service, replicas) = &request.change {
            self.requested.insert((request.stack.clone(), service.clone()), [*replicas].into());
        }
        for (service, spec) in request.change.revision().into_iter().flat_map(|revision| &revision.services) {
            self.requested.entry((request.stack.clone(), service.clone())).or_default().extend(spec.replicas);
        }
    }

    fn check_step(
        &mut self,
        state: &State,
        stack: &Stack,
        at: CommandStamp,
        step: &StepStack,
    ) -> Result<(), Violation> {
        let mut tasks = state.tasks_of(&stack.framework).filter(|task| !task.state.is_terminal());
        let is_checked = tasks.all(|task| task.launch.index > self.restored_at);

        for (service, action) in &step.actions {
            let view = ServiceView::of(state, stack, service).filter(|_| is_checked);
            // A rollback that would put data at risk becomes a pause.
            let has_failed =
                stack.services.get(service).is_some_and(|own| own.rollout.phase == Phase::Failed);
            match (action, view) {
                (ServiceAction::RollBack(_), _) if has_failed => {}
                (ServiceAction::RollBack(_) | ServiceAction::CancelRollout(_), Some(view)) => {
                    self.check_rollback(&view, &stack.name, service)?;
                }
                (ServiceAction::Retire(id, reason), view) => {
                    if let Some(view) = view {
                        self.check_retirement(&view, at, id, *reason)?;
                    }
                    self.retired.entry(id.clone()).or_insert(at.now);
                }
                _ => {}
            }
        }
        if !is_checked {
            return Ok(());
        }

        // A task can return with its agent after its service was removed, or removed and added again.
        for key in self.requested.keys().filter(|(name, _)| *name == step.stack) {
            if !stack.services.contains_key(&key.1) {
                self.absent_at.insert(key.clone(), at.index);
            }
        }
        let is_removed = |id| {
            let service = SlotName::of_instance(id).service;
            let absent_at = self.absent_at.get(&(step.stack.clone(), service.to_owned()));
            let task = state.task(&stack.framework, id);
            !stack.services.contains_key(service)
                || task.zip(absent_at).is_some_and(|(task, index)| task.launch.index < *index)
        };
        let are_retired = step.kills.iter().all(|id| self.retired.contains_key(id) || is_removed(id));
        require(are_retired, "only retired instances are killed", &step.kills)?;
        for launch in &step.launches {
            if let Some(view) = ServiceView::of(state, stack, &launch.service) {
                self.check_launch(&view, at, launch)?;
            }
        }
        Ok(())
    }

    fn check_rollback(&self, view: &ServiceView<'_>, stack: &str, service: &str) -> Result<(), Violation> {
        let requested = self.requested.get(&(stack.to_owned(), service.to_owned()));
        let is_earlier = requested.is_some_and(|requested| requested.contains(&(view.slots as u32)));
        let is_known = self.restored_at == 0 && !view.spec.is_global;
        require(
            is_earlier || !is_known,
            "a rollback returns to earlier replicas",
            (service, view.slots, requested),
        )
    }

    fn is_ready(&self, task: &Task) -> bool {
        let has_no_check = || Program::of(&task.spec.info).is_some_and(|program| !program.has_check);
        let is_healthy = self.health.get(&task.spec.id).copied().unwrap_or_else(has_no_check);
        task.state == TaskState::Running && is_healthy && !self.retired.contains_key(&task.spec.id)
    }

    fn check_retirement(
        &mut self,
        view: &ServiceView<'_>,
        at: CommandStamp,
        id: &TaskId,
        reason: StopReason,
    ) -> Result<(), Violation> {
        let Some(task) = view.reachable.iter().find(|task| task.spec.id == *id) else { return Ok(()) };
        let ServiceView { spec, slots, .. } = *view;
        let number = SlotName::of_instance(id).number;
        let program = Program::of(&task.spec.info).expect("an instance has a command");
        let has_data = spec.template.writes_data || program.has_image || !program.mounts.is_empty();

        let drain = view.state.agent(&task.agent).and_then(|agent| agent.administration.drain);
        let must_stop = drain.is_some_and(|drain| drain.deadline <= at.now || has_data || spec.is_global);
        let is_scaled_down = !spec.is_global && number as usize > slots;
        if must_stop || is_scaled_down || !self.is_ready(task) {
            return Ok(());
        }
        self.replaced += 1;

        // A slot needs only one of two equal instances, whatever the other slots have.
        let ready_in_slot = view.in_slot(number).filter(|other| self.is_ready(other)).count();
        if reason == StopReason::Surplus && ready_in_slot > 1 {
            return Ok(());
        }

        // A global service needs one instance on this agent.
        let counts = |other: &&&Task| self.is_ready(other) && (!spec.is_global || other.agent == task.agent);
        let staying = view.reachable.iter().filter(counts).count() - 1;
        let wanted = if spec.is_global { 1 } else { slots };
        let may_stop_first = spec.update.stop_first || has_data || !spec.template.ports.is_empty();
        let may_lack = if may_stop_first { spec.update.parallelism as usize } else { 0 };
        require(staying + may_lack >= wanted, "enough instances stay ready", (id, reason, staying, wanted))
    }

    fn check_launch(
        &self,
        view: &ServiceView<'_>,
        at: CommandStamp,
        launch: &InstanceLaunch,
    ) -> Result<(), Violation> {
        let spec = view.spec;
        let ids: Vec<_> = view.reachable.iter().map(|task| &task.spec.id).collect();

        // The checks of data cover the services that write it.
        let in_slot_max = if spec.update.stop_first { 1 } else { 2 };
        let in_slot = view.in_slot(launch.slot.number).count();
        require(in_slot <= in_slot_max, "a slot has at most two instances, or one with stop-first", &ids)?;

        let retired = ids.iter().filter_map(|id| self.retired.get(*id));
        let in_delay = retired.filter(|since| since.saturating_add(SHUTDOWN_DELAY) > at.now).count();
        let is_bounded = ids.len() - in_delay <= view.slots + spec.update.parallelism as usize;
        require(is_bounded, "a service has at most N + P instances", (&ids, view.slots))
    }
}
