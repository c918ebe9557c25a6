//! The rows of stacks, and the rules that decide whether a service needs attention. States, problems and
//! metrics all use them.
//!
//! Rows are built at their first use. Texts for people are written only for the stacks in an answer.

mod drains;
mod messages;
mod problems;
mod revisions;
pub(crate) mod runs;

use std::{collections::BTreeMap, sync::Arc};

use mesarch_proto::{
    cluster::{Kind, stack_service::Rollout},
    fields,
};
use mesarch_services_core::{SinglePoint, single_point_of_failure};
use mesarch_state::model::stack::{
    Instance, Outage, Phase, Run, RunState, Service, ServiceSpec, Slot, SlotId, Stack, WaitReason,
};
use mesarch_types::{
    Millis, TaskId,
    acl::{Action, effective_user},
    data::VolumeId,
};

use crate::{QueryError, StackState, TaskRow, View, format::MINUTE_MS};

/// Number of failures in a row from which a slot is in a crash loop.
const CRASH_LOOP_FAILURES: u32 = 2;
/// Time for which a slot may wait for an offer, or for the resources of its last instance, in milliseconds.
const OFFER_WAIT_MS: u64 = MINUTE_MS;
/// Total time without a ready instance from which a service is down, in milliseconds.
const DOWN_AFTER_MS: u64 = MINUTE_MS;
/// Time that a new service may take until its first instance is ready, in milliseconds.
const FIRST_START_MS: u64 = MINUTE_MS;

/// A stack.
#[derive(Debug)]
pub struct StackRow {
    /// The record in the state. Its templates may be shown only if [`View::shows_definitions`] holds.
    pub stack: Arc<Stack>,
    /// The one state that all interfaces show.
    pub state: StackState,
    /// Services and jobs, by name.
    pub services: Vec<ServiceRow>,
    /// False if `view_tasks` hides instances. Slots, events, images, hosts and the messages of tasks are then
    /// omitted.
    pub shows_instances: bool,
}

/// A service or job.
#[derive(Debug)]
pub struct ServiceRow {
    /// The name within the stack.
    pub name: String,
    /// The outage, from [`DOWN_AFTER_MS`] until the service has recovered.
    outage: Option<Outage>,
    record: Arc<Service>,
    spec: Arc<ServiceSpec>,
    rollout: Rollout,
    /// Number of slots that should have an instance.
    desired: usize,
    /// Number of those that have a ready one.
    ready: usize,
    /// The slots for which [`View::is_missing`] holds.
    missing: Vec<SlotId>,
    /// The result of [`single_point_of_failure`].
    single_point: Option<SinglePoint>,
    /// The first volume with copies between which the user must choose.
    conflict: Option<VolumeId>,
}

impl StackRow {
    /// Returns true for the stack of a `mesarch run --detach` that has ended. Lists omit it by default.
    pub fn is_ended_run(&self) -> bool {
        self.stack.is_detached_run && self.stack.has_ended()
    }

    /// Numbers of the ready and of the desired instances of all services, without jobs.
    pub fn ready_and_desired(&self) -> (usize, usize) {
        let services = self.services.iter().filter(|service| !service.is_job());
        services.fold((0, 0), |(ready, desired), service| (ready + service.ready, desired + service.desired))
    }
}

impl ServiceRow {
    fn is_job(&self) -> bool {
        self.spec.job.is_some()
    }

    /// Returns false in the good moments of an outage.
    fn is_down_now(&self) -> bool {
        self.outage.is_some_and(|outage| !outage.is_ready)
    }

    /// The rollout of a job is its run, which is no update.
    fn is_updating(&self) -> bool {
        matches!(self.rollout, Rollout::Waiting | Rollout::Removing)
            || !self.is_job() && self.record.rollout.phase.is_active()
    }

    /// Returns true for a global service that matches no agent.
    fn lacks_agents(&self) -> bool {
        self.spec.is_global
            && !self.is_job()
            && self.record.revision.is_some()
            && !self.record.is_stopped
            && self.record.slots.is_empty()
    }

    /// Returns true if a removal, a run or a scaling waits for an instance whose agent does not answer.
    fn awaits_end_of(&self, instance: &Instance) -> bool {
        if self.rollout == Rollout::Removing {
            return self.record.instances.values().all(|other| !other.is_reachable);
        }
        let has_slot = self.record.slots.contains_key(&instance.slot);
        if self.is_job() {
            return has_slot && !instance.is_given_up();
        }
        // Operators scale a service to 0 before they copy its data.
        let writes_data = self.spec.template.writes_data || instance.keeps_anonymous_volumes;
        writes_data && !has_slot && !self.spec.is_global
    }

    fn has_several_copies(&self) -> bool {
        self.record.slots.values().any(|slot| has_several_copies(slot))
    }

    /// A rollout has no slots for a moment.
    fn lacks_instances(&self) -> bool {
        !self.missing.is_empty() || self.lacks_agents() && !self.is_updating()
    }

    /// An update never gets here, because it fails before the slot begins to wait.
    fn keeps_failing(&self) -> bool {
        let mut slots = self.record.slots.values();
        slots.any(|slot| slot.keeps_failing() && matches!(slot.wait, Some((WaitReason::RestartDelay, _))))
    }

    fn outdated(&self) -> usize {
        let ready = self.record.instances.values().filter(|instance| instance.is_ready());
        ready.filter(|instance| instance.fingerprint != self.spec.template.fingerprint).count()
    }

    /// The revision that has failed and the reason, until the next deploy. The failure of a run is not
    /// reported twice.
    fn failed_rollout(&self) -> Option<&(u32, String)> {
        let failure @ (revision, _) = self.record.rollout.failure.as_ref()?;
        let is_about_run = self.is_job() && self.record.revision == Some(*revision);
        (!is_about_run && !matches!(self.rollout, Rollout::Waiting | Rollout::Removing)).then_some(failure)
    }

    /// The newest run that has started and ended, if it has failed. The mere start of the next run does not
    /// clear a failure.
    fn failed_run(&self) -> Option<&Run> {
        let has_result =
            |run: &&Run| matches!(run.state, RunState::Succeeded | RunState::Failed | RunState::Stopped);
        // The caller of a one-off command gets its result.
        let newest = self.record.runs.iter().rfind(has_result).filter(|_| self.record.one_off.is_none())?;
        // A job with `overlap: replace` that hangs has no other sign.
        let replaces = |next: &Run| next.scheduled.is_some() && Some(next.start_time) == newest.end_time;
        let is_overdue = newest.state == RunState::Stopped && self.record.active_runs().any(replaces);
        ((newest.state == RunState::Failed || is_overdue) && self.rollout != Rollout::Removing)
            .then_some(newest)
    }

    /// The newest run, if it has not started.
    fn missed_run(&self) -> Option<&Run> {
        let newest = self.record.runs.last()?;
        (matches!(newest.state, RunState::Skipped | RunState::Missed) && self.rollout != Rollout::Removing)
            .then_some(newest)
    }

    /// Returns true if an earlier definition is in force, because the rollout of the newest one has failed,
    /// or was cancelled by the failure of a dependency.
    fn has_rollback(&self) -> bool {
        let Some((failed, _)) = self.failed_rollout() else { return false };
        self.record.revision.is_some_and(|revision| revision != *failed)
    }

    fn state(&self) -> StackState {
        let has_failed_rollout = self.failed_rollout().is_some();
        if self.is_down_now() {
            StackState::Down
        } else if (has_failed_rollout && !self.has_rollback()) || self.failed_run().is_some() {
            StackState::Failed
        } else if self.is_updating() {
            StackState::Updating
        } else if self.lacks_instances() || self.outage.is_some() {
            StackState::Degraded
        } else if has_failed_rollout {
            StackState::RolledBack
        } else {
            StackState::Running
        }
    }
}

/// Returns true if a stack has only jobs, and their active runs are queued.
pub(crate) fn is_queued(stack: &Stack) -> bool {
    let is_job = |name: &str| stack.current_spec(name).is_some_and(|spec| spec.job.is_some());
    stack.services.keys().all(|name| is_job(name))
        && stack.services.values().any(|job| job.active_runs().next().is_some())
        && stack.services.values().all(|job| job.active_runs().all(|run| runs::is_queued(job, run)))
}

fn instances_by_slot(service: &Service) -> BTreeMap<SlotId, Vec<(&TaskId, &Instance)>> {
    let mut by_slot = BTreeMap::<_, Vec<_>>::new();
    for (id, instance) in &service.instances {
        by_slot.entry(instance.slot).or_default().push((id, &**instance));
    }
    by_slot
}

impl View {
    /// Returns the stacks, by name.
    pub fn stacks(&self) -> impl Iterator<Item = &StackRow> + Clone {
        self.stacks.iter().map(|(stack, row)| row.get_or_init(|| self.stack_row(stack)))
    }

    /// Finds a stack by its exact name. Builds no other row.
    pub fn find_stack(&self, name: &str) -> Result<&StackRow, QueryError> {
        let position = self.stacks.binary_search_by_key(&name, |(stack, _)| &stack.name);
        let (stack, row) = &self.stacks[position.map_err(|_| self.not_found(Kind::Stack, name))?];
        Ok(row.get_or_init(|| self.stack_row(stack)))
    }

    /// Returns the live and ended tasks of a stack, of one of its services, or of one slot of that service.
    /// Oldest first.
    pub fn instances(&self, row: &StackRow, service: Option<&str>, slot: Option<u32>) -> Vec<&TaskRow> {
        let is_meant = |task: &&TaskRow| {
            row.stack.parse_task_id(&task.task.spec.id).is_some_and(|(own_service, own_slot, _)| {
                service.is_none_or(|name| name == own_service) && slot.is_none_or(|number| number == own_slot)
            })
        };
        let framework = self.framework(row.stack.framework.as_str());
        let tasks = framework.map_or(&[][..], |framework| self.tasks_of(framework));
        let mut instances: Vec<_> = tasks.iter().filter(is_meant).collect();
        instances.sort_by_key(|task| task.launch);
        instances
    }

    fn stack_row(&self, stack: &Arc<Stack>) -> StackRow {
        let services: Vec<_> =
            stack.services.iter().map(|(name, service)| self.service_row(stack, name, service)).collect();
        let state = match services.iter().map(ServiceRow::state).max().unwrap_or(StackState::Running) {
            _ if stack.is_removing => StackState::Removing,
            _ if stack.pause.is_some() => StackState::Paused,
            StackState::Running if stack.has_ended() => StackState::Ended,
            StackState::Running if is_queued(stack) => StackState::Queued,
            state => state,
        };
        StackRow { stack: stack.clone(), state, services, shows_instances: self.shows_instances(stack) }
    }

    /// Events outlast their tasks, so the templates decide.
    fn shows_instances(&self, stack: &Stack) -> bool {
        let default_user = self.user_of(stack);
        let is_visible = |spec: &Arc<ServiceSpec>| {
            let user = effective_user(fields::TaskInfo(&spec.template.task).user().unwrap_or(default_user));
            self.permissions.allows_in(Action::ViewTask, Some(user), [stack.role.as_str()])
        };
        !self.is_restricted
            || stack.revisions.values().flat_map(|revision| revision.services.values()).all(is_visible)
    }

    fn user_of(&self, stack: &Stack) -> &str {
        self.framework(stack.framework.as_str()).map_or("", |row| &row.framework.spec.user)
    }

    fn service_row(&self, stack: &Stack, name: &str, record: &Arc<Service>) -> ServiceRow {
        let rollout = match record.rollout.phase {
            _ if stack.is_removing_service(name) => Rollout::Removing,
            _ if record.next.is_some() => Rollout::Waiting,
            Phase::Done => Rollout::Done,
            Phase::Updating => Rollout::Updating,
            Phase::RollingBack => Rollout::RollingBack,
            Phase::RolledBack => Rollout::RolledBack,
            Phase::Failed => Rollout::Failed,
        };
        let spec = stack.current_spec(name).cloned().unwrap_or_default();
        let mut row = ServiceRow {
            name: name.to_owned(),
            outage: None,
            record: record.clone(),
            spec,
            rollout,
            desired: 0,
            ready: 0,
            missing: Vec::new(),
            single_point: None,
            conflict: None,
        };
        if rollout == Rollout::Removing {
            return row;
        }
        if !row.is_job() {
            row.outage = self.state.outage_of(record).filter(|outage| {
                outage.downtime(self.built).0 >= DOWN_AFTER_MS && !outage.has_ended(self.built)
            });
        }
        // The first rollout adds the slots.
        if record.revision.is_none() && !row.is_job() && !row.spec.is_global && !record.is_stopped {
            row.desired = record.replicas as usize;
        }
        row.single_point = single_point_of_failure(&self.state, &self.conditions, stack, name);
        if !row.spec.is_global {
            let has_conflict =
                |id: &VolumeId| self.state.volume(id).is_some_and(|volume| !volume.conflicts.is_empty());
            row.conflict = stack.volumes_of(name, &row.spec).find(has_conflict);
        }
        let by_slot = instances_by_slot(record);
        for (id, slot) in record.slots.iter().filter(|(_, slot)| !slot.is_complete) {
            let instances = by_slot.get(id).map_or(&[][..], Vec::as_slice);
            row.desired += 1;
            row.ready += usize::from(instances.iter().any(|(_, instance)| instance.is_ready()));
            if self.is_missing(stack, &row, slot, instances) {
                row.missing.push(*id);
            }
        }
        row
    }

    /// Returns true if a slot lacks a ready instance, and no normal start is under way. An instance that may
    /// have the wrong copy of its data, or whose successors stall machines, does not count.
    fn is_missing(
        &self,
        stack: &Stack,
        service: &ServiceRow,
        slot: &Slot,
        instances: &[(&TaskId, &Instance)],
    ) -> bool {
        use WaitReason::*;
        let age_ms = |since: Millis| self.built.0.saturating_sub(self.wall_time(since).0);
        // A job that only lacks room waits for its turn. In the queue, no failure reports other
        // obstacles.
        if service.is_job() {
            let is_stuck = slot.wait.is_some_and(|(reason, since)| {
                let lacks_room = matches!(reason, LimitPerAgent | Resources | Ports | Quota | TeamShare);
                reason.is_unplaceable() && !lacks_room && age_ms(since) > service.spec.update.deadline.0
            });
            return is_stuck
                || instances.iter().any(|(_, instance)| !instance.is_reachable && !instance.is_given_up());
        }
        if has_several_copies(slot) || stalls_machines(slot) || matches!(slot.wait, Some((Consent, _))) {
            return true;
        }
        let policy = service.spec.update;
        let is_crashing = slot.failures >= CRASH_LOOP_FAILURES;
        let ready = instances.iter().filter(|(_, instance)| instance.is_ready());
        if let Some(since) = ready.filter_map(|(_, instance)| instance.ready_since).min() {
            // An instance without a check is ready between two crashes.
            let is_doubtful = is_crashing || self.starts_late(stack, service);
            return is_doubtful && !self.is_stable(service, since);
        }
        let is_blocked = slot.wait.is_some_and(|(reason, since)| match reason {
            Unreachable | AbandonedWriter | NoAgent | Constraints | Volume | Full | TeamShare | Stalls => {
                true
            }
            VolumeMissing | VolumeCopies | VolumesApart | Consent | NoPermission | GangTooLarge => true,
            NoEngine | NoUserNamespace | EngineDown | EngineDiskFull => true,
            LimitPerAgent | Resources | Ports | Quota => !slot.is_updating || age_ms(since) > OFFER_WAIT_MS,
            Offer | Survey | RestartDelay => age_ms(since) > OFFER_WAIT_MS,
            SingleWriter => service.record.next.is_none(),
            OtherSlots | Predecessor | Digest | Pull | Availability | DrainOrder => {
                age_ms(since) > policy.deadline.0
            }
        });
        let is_broken = |(id, instance): &(&TaskId, &Instance)| {
            let first_status = self.state.task(&stack.framework, id).and_then(|task| task.statuses.first());
            let is_old =
                first_status.is_some_and(|first| self.built.0.saturating_sub(first.at.0) > policy.deadline.0);
            let is_overdue = is_old && instance.retirement.is_none();
            !instance.is_reachable || instance.is_healthy == Some(false) || is_overdue
        };
        let is_paused = (stack.pause.is_some() || self.leader_has_shortage) && instances.is_empty();
        is_crashing
            || is_blocked
            || is_paused
            || instances.iter().any(is_broken)
            || self.starts_late(stack, service)
    }

    /// Returns true if an instance that became ready at this time has proved itself.
    fn is_stable(&self, service: &ServiceRow, ready_since: Millis) -> bool {
        self.built.0.saturating_sub(self.wall_time(ready_since).0) >= service.spec.update.stable_after().0
    }

    /// Returns true if a service has never worked, a minute after its first rollout began. The reasons of
    /// its waits may change meanwhile, so their ages say nothing.
    fn starts_late(&self, stack: &Stack, service: &ServiceRow) -> bool {
        let record = &service.record;
        // An instance without a check is ready for a moment before it crashes.
        let mut ready_times = record.instances.values().filter_map(|instance| instance.ready_since);
        let has_worked =
            record.completed.is_some() || ready_times.any(|since| self.is_stable(service, since));
        if record.has_been_ready && has_worked {
            return false;
        }

        // A further deploy begins a new rollout, but must not restart the minute.
        let first =
            stack.revisions.iter().find(|(_, revision)| revision.services.contains_key(&service.name));
        let began = match first {
            Some((number, revision)) if record.revision != Some(*number) => revision.at,
            _ => record.rollout.since,
        };
        self.built.0.saturating_sub(began.0) > FIRST_START_MS
    }
}

fn has_several_copies(slot: &Slot) -> bool {
    matches!(slot.wait, Some((WaitReason::VolumeCopies, _)))
}

fn stalls_machines(slot: &Slot) -> bool {
    matches!(slot.wait, Some((WaitReason::Stalls, _)))
}

#[cfg(test)]
mod tests;
