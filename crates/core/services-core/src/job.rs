//! Starts and ends the runs of a job, and fills their slots.

use mesarch_state::{
    command::ServiceAction,
    model::stack::{
        ACTIVE_RUNS_MAX, JobSpec, Overlap, Phase, Run, RunState, Slot, SlotId, StopReason, WaitReason,
    },
};
use mesarch_types::{Millis, WallMillis};

use crate::{
    diff::duration,
    placement::Opening,
    reconciler::{AGENTS_POLL, Reconciler},
    schedule::Schedule,
};

/// Time by which the last scheduled time may be ahead of the clock. Beyond it, a clock was wrong, and would block the job.
const CLOCK_ERROR_MAX: Millis = Millis::from_secs(86_400);

impl<'a> Reconciler<'a, '_> {
    pub(crate) fn reconcile_job(&mut self, job: &'a JobSpec) {
        let service = self.service;
        let mut actions: Vec<_> = service
            .active_runs()
            .filter_map(|run| self.end_run(run, job).or_else(|| self.add_global_slots(run)))
            .collect();
        if actions.is_empty() {
            actions = self.follow_rollout(job);
        }
        if actions.is_empty() && self.lacks_run() {
            actions.push(ServiceAction::StartRun(None));
        }
        if actions.is_empty() {
            actions = self.follow_schedule(job);
        }
        if self.act_all(actions) {
            return;
        }
        let mut openings = Vec::new();
        for run in service.active_runs() {
            let is_blocked = job.overlap != Overlap::Allow
                && self.reachable().any(|(_, other)| other.slot.run != run.number);
            for (id, slot) in self.slots_of(run) {
                if !self.is_open(slot, job) || self.members(id).next().is_some() {
                    continue;
                }
                if is_blocked {
                    self.wait(id, WaitReason::Predecessor);
                } else if self.may_restart(id, slot) {
                    openings.push(Opening { id, slot, revision: run.revision });
                }
            }
        }
        self.place(openings);
        self.record_waits();
    }

    /// Returns true if a new run would adopt tasks that are newer than the backup from which the cluster was restored.
    fn lacks_run(&self) -> bool {
        !self.spec.is_global
            && self.service.active_runs().count() < ACTIVE_RUNS_MAX
            && self.reachable().any(|(_, instance)| {
                instance.slot.run == 0 && instance.fingerprint == self.spec.template.fingerprint
            })
    }

    fn is_switched_off(&self) -> bool {
        !self.spec.is_global && self.service.replicas == 0
    }

    /// Returns true if the slot has not succeeded, and has attempts left and an agent for them.
    fn is_open(&self, slot: &Slot, job: &JobSpec) -> bool {
        let is_usable =
            |agent| self.context.state.agent(agent).is_some_and(|agent| !agent.administration.deactivated);
        !slot.is_complete && slot.attempts < job.max_attempts && slot.agent.as_ref().is_none_or(is_usable)
    }

    fn slots_of(&self, run: &Run) -> impl Iterator<Item = (SlotId, &'a Slot)> + use<'a> {
        let [first, last] = [0, u32::MAX].map(|number| SlotId { run: run.number, number });
        self.service.slots.range(first..=last).map(|(id, slot)| (*id, &**slot))
    }

    fn lacks_agents(&self, run: &Run) -> bool {
        self.spec.is_global && self.slots_of(run).next().is_none()
    }

    /// Gives a new run of a global job one slot for each agent that matches now.
    fn add_global_slots(&mut self, run: &Run) -> Option<ServiceAction> {
        if !self.lacks_agents(run) {
            return None;
        }
        self.context.poll_after(AGENTS_POLL);
        let agents = self
            .context
            .state
            .agents()
            .filter(|agent| self.is_usable(agent) && self.matches(agent, self.spec));
        let slots: Vec<_> = (1..)
            .zip(agents)
            .map(|(number, agent)| (SlotId { run: run.number, number }, agent.id.clone()))
            .collect();
        (!slots.is_empty()).then_some(ServiceAction::AddSlots(slots))
    }

    fn end_run(&mut self, run: &Run, job: &JobSpec) -> Option<ServiceAction> {
        let fail = |reason| Some(ServiceAction::EndRun(run.number, RunState::Failed, reason));
        let has_instances = self.slots_of(run).any(|(id, _)| self.members(id).next().is_some());
        if !has_instances
            && !self.lacks_agents(run)
            && self.slots_of(run).all(|(_, slot)| !self.is_open(slot, job))
        {
            return match self.slots_of(run).find(|(_, slot)| !slot.is_complete) {
                Some((id, slot)) => fail(self.failure_of(run, id, slot)),
                None => Some(ServiceAction::EndRun(run.number, RunState::Succeeded, String::new())),
            };
        }
        if let Some(timeout) =
            job.timeout.filter(|timeout| self.context.has_expired(run.started.saturating_add(*timeout)))
        {
            return fail(format!("it has exceeded its timeout of {}", duration(timeout)));
        }
        let ends = self.slots_of(run).filter_map(|(_, slot)| {
            Some(slot.last_end.as_ref()?.at.max(crate::restart_time(&self.spec.restart, slot)))
        });
        if !has_instances && self.is_past_deadline(ends.fold(run.started, Millis::max)) {
            let obstacle = self.obstacle().unwrap_or_else(|| WaitReason::Constraints.to_string());
            return fail(format!(
                "no instance could start for {} ({obstacle})",
                duration(self.spec.update.deadline)
            ));
        }
        None
    }

    /// Explains why a slot of a run has not succeeded.
    fn failure_of(&self, run: &Run, id: SlotId, slot: &Slot) -> String {
        let Some(end) = &slot.last_end else {
            return "a slot has not run: its agent has left, or the cluster was restored".to_owned();
        };
        let host = self.context.state.host_of(&end.agent);
        if self.slots_of(run).nth(1).is_some() {
            format!("slot {} on {host}: {}", id.number, end.message)
        } else if slot.failures > slot.attempts {
            // An agent could not start an instance, which may hide the cause of the other failures.
            format!("last of {} starts, on {host}: {}", slot.failures, end.message)
        } else {
            end.message.clone()
        }
    }

    /// The rollout of a job without a schedule is one successful run of its template.
    fn follow_rollout(&self, job: &JobSpec) -> Vec<ServiceAction> {
        let (service, rollout) = (self.service, &self.service.rollout);
        let run = service.runs.last().filter(|run| run.number >= rollout.first_run);
        let has_succeeded = service.succeeded.last() == Some(&self.spec.template.fingerprint);
        match (rollout.phase, run) {
            (Phase::Updating, _) if job.schedule.is_some() => vec![ServiceAction::CompleteRollout],
            (Phase::Updating, _) if has_succeeded || self.is_switched_off() => {
                let outdated =
                    service.active_runs().filter(|run| !self.has_current_template(Some(run.revision)));
                let stop = |run: &Run| {
                    ServiceAction::EndRun(run.number, RunState::Stopped, StopReason::Outdated.to_string())
                };
                outdated.map(stop).chain([ServiceAction::CompleteRollout]).collect()
            }
            (Phase::Updating, None) => self.replace_runs(None),
            (Phase::Updating | Phase::Failed, Some(run)) if run.state == RunState::Succeeded => {
                vec![ServiceAction::CompleteRollout]
            }
            (Phase::Updating, Some(run)) if run.state != RunState::Running => {
                vec![ServiceAction::FailRollout(format!("run {} {}: {}", run.number, run.state, run.reason))]
            }
            _ => Vec::new(),
        }
    }

    fn replace_runs(&self, scheduled: Option<WallMillis>) -> Vec<ServiceAction> {
        let stop = |run: &Run| {
            ServiceAction::EndRun(run.number, RunState::Stopped, "replaced by a newer run".to_owned())
        };
        self.service.active_runs().map(stop).chain([ServiceAction::StartRun(scheduled)]).collect()
    }

    fn follow_schedule(&mut self, job: &JobSpec) -> Vec<ServiceAction> {
        let Some(schedule) = Schedule::of(self.spec) else { return Vec::new() };
        let (last, wall) = (self.service.last_scheduled, self.context.wall);
        if last.0.saturating_sub(wall.0) > CLOCK_ERROR_MAX.0 {
            return vec![ServiceAction::ResetSchedule];
        }
        let Some(first) = schedule.next_after(last) else { return Vec::new() };
        if first > wall {
            self.context.poll_at(first);
            return Vec::new();
        }
        let newest = schedule.last_until(wall).unwrap_or(first).max(first);
        let omit = |time, state, reason| vec![ServiceAction::OmitRun(time, state, reason)];
        if newest > first {
            let previous = schedule
                .last_until(WallMillis(newest.0 - 1))
                .unwrap_or(first)
                .clamp(first, WallMillis(newest.0 - 1));
            return omit(
                previous,
                RunState::Missed,
                format!("of the times since {}, only the newest runs", schedule.format(first)),
            );
        }
        if wall.0 - newest.0 > job.start_within.0 {
            return omit(
                newest,
                RunState::Missed,
                format!("it could not start within {}", duration(job.start_within)),
            );
        }
        let active: Vec<_> = self.service.active_runs().collect();
        let runs_max = if job.overlap == Overlap::Allow { ACTIVE_RUNS_MAX } else { 1 };
        match job.overlap {
            _ if self.is_switched_off() => {
                omit(newest, RunState::Skipped, "the job has 0 replicas".to_owned())
            }
            Overlap::Replace => self.replace_runs(Some(newest)),
            _ if active.len() >= runs_max => {
                omit(newest, RunState::Skipped, format!("run {} has not ended", active[0].number))
            }
            _ => vec![ServiceAction::StartRun(Some(newest))],
        }
    }
}
