//! Stacks: changes by users (`change.rs`), steps of the scheduler (`step.rs`), and the effects of other
//! commands on their instances (`instances.rs`), places (`places.rs`) and volumes (`volumes.rs`,
//! `anonymous.rs`). This file has the operations on records that they share.

mod anonymous;
mod change;
mod consent;
mod detached_runs;
mod gangs;
mod instances;
mod interruptions;
mod limits;
mod one_off;
mod outages;
mod places;
mod runs;
mod shutdown_delays;
mod step;
mod volumes;
mod writers;

use std::sync::Arc;

use mesarch_types::{CommandStamp, Quantities, TaskId, WallMillis};

use crate::{
    apply_context::ApplyContext,
    change::Change,
    model::stack::{
        Event, EventKind, Fingerprint, Phase, Rollout, Run, RunState, RunTasks, Service, Slot, SlotId, Stack,
    },
};

/// Number of events that a stack keeps.
const EVENTS_KEPT: usize = 200;
/// Number of ended runs, and of successful templates, that a job keeps.
const RUNS_KEPT: usize = 20;

impl ApplyContext<'_> {
    /// Runs `apply`, and undoes all that it did if it fails.
    fn atomically<T, E>(&mut self, apply: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        let state = self.state.clone();
        let changes = self.changes.len();
        let effects = self.effects.len();

        let result = apply(self);
        if result.is_err() {
            *self.state = state;
            self.changes.truncate(changes);
            self.effects.truncate(effects);
        }
        result
    }

    /// Stores a stack after a change or a step.
    fn put_stack(&mut self, mut stack: Stack) {
        self.settle_anonymous_volumes(&mut stack);
        stack.advance_runs();
        self.release_successors(&mut stack);
        stack.track_outages(self.at, self.state.level());
        self.state.record_peak_charges(&mut stack);
        stack.version = self.epoch();
        let name = stack.name.clone();
        self.state.stacks.insert(name.clone(), Arc::new(stack));
        self.settle_places_of(&name);
        self.change(Change::Stack(name));
    }

    /// Removes the ended runs that a removed team has left.
    pub(super) fn remove_stacks_of_team(&mut self, team: &str) {
        let stacks: Vec<_> =
            self.state.stacks().filter(|stack| stack.role.top_level() == team).cloned().collect();
        for stack in stacks {
            self.remove_stack(&stack.name);
        }
    }

    fn remove_stack(&mut self, name: &str) {
        if let Some(stack) = self.state.stacks.remove(name) {
            self.settle_places_of(name);
            self.remove_framework(&stack.framework);
            self.change(Change::Stack(stack.name.clone()));
        }
    }
}

impl Stack {
    fn service_mut(&mut self, name: &str) -> Option<&mut Service> {
        self.services.get_mut(name).map(Arc::make_mut)
    }

    /// Adds an event about a service, or about the stack if `service` is empty.
    fn record_progress(&mut self, at: CommandStamp, service: &str, text: &str) {
        let subject = if service.is_empty() { &self.name } else { service };
        self.record(at, EventKind::Progress, service, None, format!("{subject}: {text}"));
    }

    /// Adds an event about an instance.
    fn record_instance(&mut self, at: CommandStamp, kind: EventKind, task: &TaskId, host: &str, text: &str) {
        if let Some((service, slot, _)) = self.parse_task_id(task) {
            let message = format!("{service}.{slot} on {host}: {text}");
            self.record(at, kind, service, Some(task.clone()), message);
        }
    }

    fn record(
        &mut self,
        at: CommandStamp,
        kind: EventKind,
        service: &str,
        task: Option<TaskId>,
        message: String,
    ) {
        let event = Event {
            number: self.next_event(),
            at: at.wall,
            kind,
            service: service.to_owned(),
            task,
            message,
        };

        if self.events.len() == EVENTS_KEPT {
            self.events.remove(0);
        }
        self.events.push(Arc::new(event));
    }

    /// Marks a revision as failed, and the later ones that have copied its definition of the service.
    fn mark_failed(&mut self, name: &str, revision: u32) {
        let failed = self.spec(name, revision).cloned();
        for (_, later) in self.revisions.range_mut(revision..) {
            if later.services.get(name) == failed.as_ref() {
                Arc::make_mut(later).has_failed = true;
            }
        }
    }

    /// Marks the newest revision as not failed.
    fn clear_failure(&mut self) {
        if let Some(newest) = self.revisions.values_mut().next_back().filter(|newest| newest.has_failed) {
            Arc::make_mut(newest).has_failed = false;
        }
    }

    /// Gives a replicated service as many slots as it has replicas.
    fn resize(&mut self, name: &str) {
        let is_replicated = self.current_spec(name).is_some_and(|spec| !spec.is_global && spec.job.is_none());
        let Some(service) = self.service_mut(name) else { return };
        if !is_replicated || service.revision.is_none() {
            return;
        }

        service.has_replicas_of_level_1 &= service.replicas > 1;
        let replicas = service.replicas;
        service.remove_slots(|id| id.number > replicas);
        if !service.is_stopped {
            service.add_replicas();
        }
    }

    /// Adds a run without slots, and returns its number. `None` if no revision of the job is in force.
    fn add_run(&mut self, at: CommandStamp, job: &str, scheduled: Option<WallMillis>) -> Option<u32> {
        let service = self.service_mut(job)?;
        let number = service.next_run();
        service.runs.push(Run {
            number,
            revision: service.revision?,
            state: RunState::Running,
            reason: String::new(),
            scheduled,
            started: at.now,
            start_time: at.wall,
            end_time: None,
            last_task: None,
            request: None,
            tasks: RunTasks::default(),
            delays_deploy: false,
        });
        service.last_scheduled = scheduled.unwrap_or(service.last_scheduled);
        Some(number)
    }

    /// Starts a run, and returns its number. A rerun has `inherited` tasks. The scheduler adds the slots of a
    /// global job.
    fn start_run(
        &mut self,
        at: CommandStamp,
        job: &str,
        scheduled: Option<WallMillis>,
        inherited: Option<RunTasks>,
    ) -> Option<u32> {
        let number = self.add_run(at, job, scheduled)?;
        let spec = self.current_spec(job)?.clone();
        if !spec.is_global {
            let service = self.service_mut(job)?;
            // The tasks of a gang need each other, so its rerun repeats all of them.
            let tasks = if spec.is_gang() {
                RunTasks::of_gang(service.replicas)
            } else {
                inherited.unwrap_or_else(|| RunTasks::new(service.replicas))
            };
            service.run_mut(number)?.tasks = tasks;
            self.advance_job(job, &[]);
        }
        self.record_progress(at, job, &format!("run {number} queued"));
        Some(number)
    }

    /// Ends an active run and removes its slots. The scheduler then stops its instances.
    fn end_run(
        &mut self,
        at: CommandStamp,
        job: &str,
        number: u32,
        state: RunState,
        reason: &str,
    ) -> Option<()> {
        let service = self.service_mut(job)?;
        let run =
            service.runs.iter_mut().find(|run| run.number == number && run.state == RunState::Running)?;
        run.state = state;
        run.reason = reason.to_owned();
        run.end_time = Some(at.wall);
        run.tasks.failures_left.clear();
        let mut unfinished = service.slots.iter().filter(|(id, slot)| id.run == number && !slot.is_complete);
        if let Some((_, failure)) = run.tasks.first_failure() {
            run.last_task = Some(failure.task.clone());
        } else if let Some(end) = unfinished.next().and_then(|(_, slot)| slot.last_end.as_ref()) {
            run.last_task = Some(end.task.clone());
        }

        let revision = run.revision;
        if !run.tasks.results.is_empty() {
            service.drop_results_except(number);
        }
        service.drop_unneeded_requests();
        service.slots.retain(|slot, _| slot.run != number);
        if service.runs.len() - service.active_runs().count() > RUNS_KEPT {
            let oldest =
                service.runs.iter().position(|run| run.state != RunState::Running && run.number != number)?;
            service.runs.remove(oldest);
        }

        if state == RunState::Succeeded {
            let template = self.spec(job, revision)?.template.fingerprint;
            self.service_mut(job)?.record_success(template);
        }

        let separator = if reason.is_empty() { "" } else { ": " };
        self.record_progress(at, job, &format!("run {number} {state}{separator}{reason}"));
        Some(())
    }
}

impl Service {
    pub(crate) fn slot_mut(&mut self, id: SlotId) -> Option<&mut Slot> {
        self.slots.get_mut(&id).map(Arc::make_mut)
    }

    fn slots_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.slots.values_mut().map(Arc::make_mut)
    }

    fn next_run(&self) -> u32 {
        self.runs.last().map_or(1, |run| run.number.saturating_add(1))
    }

    /// Asks for the rollout of a revision. The deadline for its dependencies starts now.
    fn request_rollout(&mut self, at: CommandStamp, revision: u32) {
        self.next = Some(revision);
        self.rollout.progress_at = at.now;
    }

    fn record_success(&mut self, template: Fingerprint) {
        self.succeeded.retain(|earlier| *earlier != template);
        self.succeeded.push(template);
        self.succeeded.drain(..self.succeeded.len().saturating_sub(RUNS_KEPT));
    }

    /// Removes slots. An active rollout keeps its spare quota, but not theirs.
    fn remove_slots(&mut self, is_removed: impl Fn(SlotId) -> bool) {
        let removed: Vec<SlotId> = self.slots.keys().copied().filter(|id| is_removed(*id)).collect();
        for id in removed {
            if let Some(slot) = self.slots.remove(&id) {
                let rest = self.rollout.peak_charge.saturating_sub(&slot.granted());
                self.rollout.peak_charge = rest.without_zeros();
            }
        }
    }

    fn add_replicas(&mut self) {
        for number in 1..=self.replicas {
            self.slots.entry(SlotId { run: 0, number }).or_default();
        }
    }

    /// Enters a phase of the rollout. An active phase resets the restart delays.
    fn enter(&mut self, at: CommandStamp, phase: Phase, failure: Option<(u32, String)>) {
        // A rollback must not lose the quota of its update.
        let peak_charge =
            if phase.is_active() { self.rollout.peak_charge.clone() } else { Quantities::default() };
        self.rollout = Rollout {
            phase,
            since: at.wall,
            progress_at: at.now,
            failure,
            peak_charge,
            ..Rollout::default()
        };
        self.rollout.first_run = self.next_run();
        for slot in self.slots_mut() {
            if phase.is_active() {
                slot.reset_failures();
            } else {
                slot.is_updating = false;
            }
        }
    }
}
