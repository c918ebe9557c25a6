//! Moves the tasks of runs into slots, and from there into results. The command that ends a task also opens
//! the next slot, so neither costs a log entry.

use std::sync::Arc;

use mesarch_proto::fields;
use mesarch_types::{CommandStamp, TaskId};

use crate::{
    apply_context::ApplyContext,
    model::{
        Task,
        stack::{
            EventKind, InstanceEnd, JobSpec, Run, RunState, RunTasks, Service, SlotId, Stack, StopReason,
            TaskResult,
        },
    },
    outcome::StackError,
};

/// Bounds of the number of a run's slots that wait for a place. Between them, as many wait as have one. A job
/// in the queue thus stays small, and one that finds room doubles with each step.
const WAITING_SLOTS_MIN: usize = 8;
const WAITING_SLOTS_MAX: usize = 100;

impl ApplyContext<'_> {
    /// Gives up an instance of a job. Returns `None` if it has returned or ended since the decision.
    pub(super) fn give_up_instance(&self, stack: &mut Stack, id: &TaskId) -> Option<()> {
        let task = self.state.unreachable_task(&(stack.framework.clone(), id.clone()))?;
        stack.stop_gang(self.at, id);
        stack.count_as_lost(self.at, task)?;

        let text = format!("failed: {}", StopReason::GivenUp);
        stack.record_instance(self.at, EventKind::Failed, id, self.state.host_of(&task.agent), &text);
        Some(())
    }
}

impl Stack {
    /// Closes the finished slots of all jobs, and opens the next ones.
    pub(super) fn advance_runs(&mut self) {
        let active = self.services.iter().filter(|(_, job)| job.active_runs().next().is_some());
        let slots: Vec<(String, Vec<SlotId>)> =
            active.map(|(name, job)| (name.clone(), job.slots.keys().copied().collect())).collect();
        for (name, slots) in slots {
            self.advance_job(&name, &slots);
        }
    }

    /// Closes those of `slots` that are finished, and opens the next ones. Does nothing in a service.
    pub(super) fn advance_job(&mut self, name: &str, slots: &[SlotId]) -> Option<()> {
        let spec = self.current_spec(name)?.clone();
        let job = spec.job.as_ref()?;
        let service = self.service_mut(name)?;

        for id in slots {
            if service.gang(id.run).is_none() {
                service.close_if_finished(*id, job);
            }
        }
        service.settle_gangs(job);
        if !spec.is_global {
            service.open_slots(job);
        }
        Some(())
    }

    /// Returns true if the newest revision has a service. Its jobs then have deadlines.
    pub fn has_service(&self) -> bool {
        let mut deployed = self.services.keys().filter_map(|name| self.spec(name, self.revision()));
        deployed.any(|spec| spec.job.is_none())
    }

    /// Returns true if a deploy has more to finish after a job. At feature level 1, other jobs count too.
    pub(super) fn is_delayed_by(&self, job: &str, level: u32) -> bool {
        let mut deployed = self.services.keys().filter_map(|name| self.spec(name, self.revision()));
        self.has_service()
            || (level < crate::LEVEL_2 && deployed.any(|other| other.depends_on.contains_key(job)))
    }

    /// Returns the tasks of a run that repeats what has not succeeded in the last one.
    pub(super) fn tasks_of_rerun(&self, job: &str) -> Result<RunTasks, StackError> {
        let refuse = |reason| Err(StackError::NoRerun { job: job.to_owned(), reason });
        let service = self.services.get(job);
        let last = service.and_then(|service| service.last_run_with_tasks());
        let (Some(service), Some(last), Some(spec)) = (service, last, self.current_spec(job)) else {
            return refuse("it has not run");
        };
        let template = self.spec(job, last.revision).map(|earlier| earlier.template.fingerprint);

        if last.state == RunState::Running {
            Err(StackError::RunActive(last.number))
        } else if spec.is_global {
            refuse("each run of a global job has other tasks")
        } else if last.tasks.succeeded == last.tasks.total {
            refuse("all have succeeded")
        } else if template != Some(spec.template.fingerprint) || last.tasks.total != service.replicas {
            refuse("the job has changed since its last run")
        } else if last.tasks.has_dropped_results() {
            refuse("the results of its last run were dropped")
        } else {
            Ok(last.tasks.for_rerun())
        }
    }

    /// Ends the attempt of an unreachable task. Its record stays, so that it is killed if its agent returns.
    fn count_as_lost(&mut self, at: CommandStamp, task: &Task) -> Option<()> {
        let id = &task.spec.id;
        let (name, ..) = self.parse_task_id(id)?;
        let may_retry = self.current_spec(name)?.job.as_ref()?.retry_unreachable;

        let service = self.service_mut(name)?;
        let instance = Arc::make_mut(service.instances.get_mut(id)?);
        instance.retirement = Some((StopReason::GivenUp, at.now));

        // The run may have been stopped.
        let Some(slot) = service.slots.get_mut(&instance.slot).map(Arc::make_mut) else { return Some(()) };
        slot.place = None;
        slot.failures = slot.failures.saturating_add(1);
        slot.attempts = if may_retry { slot.attempts.saturating_add(1) } else { u32::MAX };
        slot.last_end = Some(InstanceEnd {
            task: id.clone(),
            agent: task.agent.clone(),
            at: at.now,
            was_unhealthy: false,
            message: StopReason::GivenUp.to_string(),
            has_run: instance.has_run,
            tried_agents: Vec::new(),
            seeks_path: false,
            refusal: None,
            container: container_of(task),
            is_given_up: true,
            usage: None,
        });
        Some(())
    }
}

impl Service {
    pub(super) fn run_mut(&mut self, number: u32) -> Option<&mut Run> {
        self.runs.iter_mut().find(|run| run.number == number)
    }

    /// Drops the results of all ended runs but one. Their numbers stay.
    pub(super) fn drop_results_except(&mut self, number: u32) {
        for run in self.runs.iter_mut().filter(|run| run.state != RunState::Running && run.number != number) {
            run.tasks.results.clear();
        }
    }

    /// Drops the commands and variables of ended runs, unless a rerun may need them.
    pub(super) fn drop_unneeded_requests(&mut self) {
        let last = self.last_run_with_tasks().map(|run| run.number);
        for run in self.runs.iter_mut().filter(|run| run.state != RunState::Running) {
            if run.state == RunState::Succeeded || Some(run.number) != last {
                run.request = None;
            }
        }
    }

    /// Replaces a slot by its result, if its task has succeeded or has used its last attempt.
    pub(super) fn close_if_finished(&mut self, id: SlotId, job: &JobSpec) -> Option<()> {
        let slot = self.slots.get(&id)?;
        let end = slot.last_end.as_ref()?;
        let is_open = !slot.is_complete && slot.attempts < job.max_attempts;
        if is_open || self.instances.values().any(|instance| instance.slot == id && !instance.is_given_up()) {
            return None;
        }

        let at = end.at;
        let result = TaskResult {
            has_succeeded: slot.is_complete,
            attempts: slot.used_attempts(),
            starts: slot.failures.saturating_add(u32::from(slot.is_complete)),
            task: end.task.clone(),
            agent: end.agent.clone(),
            container: end.container.clone(),
            message: end.message.clone(),
            is_given_up: end.is_given_up,
            usage: end.usage,
        };
        self.run_mut(id.run)?.tasks.record(id.index(), at, result);
        self.slots.remove(&id);
        Some(())
    }

    fn open_slots(&mut self, job: &JobSpec) {
        for run in self.runs.iter_mut().filter(|run| run.state == RunState::Running) {
            let number = run.number;
            let own = self.slots.iter().filter(|(id, _)| id.run == number);
            let present = own.clone().count();
            let placed = own.filter(|(_, slot)| slot.place.is_some()).count();
            let wanted = placed + placed.clamp(WAITING_SLOTS_MIN, WAITING_SLOTS_MAX);
            let allowed = if run.tasks.is_gang {
                run.tasks.total as usize
            } else {
                wanted.min(job.max_concurrent as usize)
            };

            for _ in present..allowed {
                let Some(index) = run.tasks.take_next() else { break };
                self.slots.entry(SlotId::of_task(number, index)).or_default();
            }
        }
    }
}

/// The container that names the sandbox of a task.
pub(super) fn container_of(task: &Task) -> Option<String> {
    let mut reports = task.statuses.iter().rev();
    let (container, _) = reports.find_map(|report| fields::TaskStatus(&report.status).containers())?;
    Some(container.to_owned())
}
