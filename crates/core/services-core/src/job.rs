//! Starts and ends the runs of a job, and fills their slots.

use mesarch_fault_injection::{Fault, on};
use mesarch_state::{
    command::{PlaceChange, ServiceAction},
    model::stack::{
        ACTIVE_RUNS_MAX, JobSpec, Overlap, Pause, Phase, Place, Run, RunState, Slot, SlotId, StopReason,
        WaitReason,
    },
};
use mesarch_types::{Millis, WallMillis, text::service_of_one_off};

use crate::{
    agents::filter,
    context::{Member, ServiceView},
    data,
    diff::duration,
    orders::{Orders, Request},
    queue::waits_in_queue,
    replacement::{must_return, restart_time},
    retries,
    rollout::obstacle,
    schedule::Schedule,
};

/// Time after a launch from which the time limit runs, even if the program has not started. A slow download
/// must not keep held room for long.
const UNCOUNTED_START_MAX: Millis = Millis::from_secs(60);

/// Time by which the last scheduled time may be ahead of the clock. Beyond it, a clock was wrong, and would
/// block the job.
const CLOCK_ERROR_MAX: Millis = Millis::from_secs(86_400);

/// Time for which the job of a one-off command stays after its end, so that its caller can read the result.
const ONE_OFF_RETENTION: Millis = Millis::from_secs(60);

/// Removes the job of a one-off command that has ended.
pub(crate) fn remove_one_off(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let is_due = removal_time(view).is_some_and(|time| time <= view.context.inputs.wall);
    if !is_due || view.reachable().next().is_some() {
        return Vec::new();
    }

    vec![ServiceAction::Remove]
}

/// The time of day from which the job of a one-off command may be removed; `None` for other jobs.
pub(crate) fn removal_time(view: &ServiceView<'_>) -> Option<WallMillis> {
    let end = view.service.runs.last()?.end_time?;
    if view.service.one_off.is_some() {
        Some(WallMillis(end.0.saturating_add(ONE_OFF_RETENTION.0)))
    } else {
        None
    }
}

/// Gives up the instances on unreachable agents. A task with local data could run nowhere else, so it waits.
pub(crate) fn give_up_unreachable(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let mut actions = Vec::new();
    for (task, instance) in &view.service.instances {
        let is_unreachable = !instance.is_reachable && view.task(Member { task, instance }).is_none();
        if is_unreachable
            && !instance.is_given_up()
            && !data::has_local_data(view, instance)
            && !must_return(view, instance)
        {
            actions.push(ServiceAction::GiveUp(task.clone()));
        }
    }
    actions
}

/// Retires the instances that have exceeded their time limit.
pub(crate) fn retire_timed_out(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let overdue = time_limits(view).into_iter().filter(|(_, at)| view.context.is_due(*at));
    overdue.map(|(member, _)| ServiceAction::Retire(member.task.clone(), StopReason::TimeLimit)).collect()
}

/// The cluster time at which each instance exceeds the timeout of a job in the queue.
pub(crate) fn time_limits<'a>(view: &ServiceView<'a>) -> Vec<(Member<'a>, Millis)> {
    let Some(timeout) = view.spec.job.as_ref().and_then(|job| job.timeout) else { return Vec::new() };
    if !waits_in_queue(view) {
        return Vec::new();
    }

    // Only the owner's pause must not extend the time for which a task uses held room.
    let context = view.context;
    if context.is_paused() && (context.has_shortage() || context.stack.pause != Some(Pause::User)) {
        return Vec::new();
    }

    let mut limits = Vec::new();
    for member in view.in_service() {
        let latest = member.instance.launched_at.saturating_add(UNCOUNTED_START_MAX);
        let began = member.instance.started_at.map_or(latest, |at| at.min(latest));
        limits.push((member, context.effective_deadline(began.saturating_add(timeout))));
    }
    limits
}

/// Ends the runs that are over, and gives new runs of a global job their slots.
pub(crate) fn end_runs(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let Some(job) = &view.spec.job else { return Vec::new() };
    view.service
        .active_runs()
        .filter_map(|run| end_run(view, run, job).or_else(|| add_global_slots(view, run)))
        .collect()
}

/// Starts an instance in each open slot of the active runs.
pub(crate) fn orders<'a>(view: &ServiceView<'a>, job: &JobSpec) -> Orders<'a> {
    let mut orders = Orders::default();
    if !view.context.stack.awaited.is_empty() {
        return orders;
    }

    for run in view.service.active_runs() {
        let may_overlap = job.overlap == Overlap::Allow || on(Fault::OverlapRuns);
        let overlaps = !may_overlap && view.with_task().any(|other| other.instance.slot.run != run.number);
        let is_blocked = overlaps || old_data(view, run).is_some();

        let open = slots_of(view, run)
            .filter(|(id, slot)| is_open(view, slot, job) && attempt_in(view, *id).is_none());
        for target in open.filter_map(|(id, _)| view.target(id)) {
            // Other work may get the quota of a place on a lost agent, so the place must not return.
            let is_useless = |place: &Place| {
                view.context.state.agent(&place.agent).is_none()
                    || retries::avoided_agents(view, target).contains(&place.agent)
            };
            if target.slot.place.as_ref().is_some_and(is_useless) {
                let service = view.name.to_owned();
                orders.places.push(PlaceChange { service, slot: target.id, place: None, successor: None });
                continue;
            }

            // An instance that was given up may have returned.
            if is_blocked || !view.is_vacant(target.id) {
                orders.waits.insert(target.id, WaitReason::Predecessor);
            } else if view.context.is_due(restart_time(&view.spec.restart, target.slot)) {
                orders.requests.push(Request::new(target));
            } else {
                orders.waits.insert(target.id, WaitReason::RestartDelay);
            }
        }
    }
    orders
}

/// The path and the source of a run's data that a deploy has taken from its job or service.
pub(crate) fn old_data<'a>(view: &ServiceView<'a>, run: &Run) -> Option<(&'a str, &'a str)> {
    let owner = service_of_one_off(view.name).unwrap_or(view.name);
    data::dropped_mount(view.spec_in(run.revision), view.context.stack.target_spec(owner))
}

/// The instance whose result a slot awaits.
fn attempt_in<'a>(view: &ServiceView<'a>, slot: SlotId) -> Option<Member<'a>> {
    view.members(slot).find(|member| !member.instance.is_given_up())
}

fn is_switched_off(view: &ServiceView<'_>) -> bool {
    !view.spec.is_global && view.service.replicas == 0
}

/// Returns true if the slot has not succeeded, and has attempts left and an agent for them.
fn is_open(view: &ServiceView<'_>, slot: &Slot, job: &JobSpec) -> bool {
    let is_usable =
        |agent| view.context.state.agent(agent).is_some_and(|agent| !agent.administration.deactivated);
    !slot.is_complete && slot.attempts < job.max_attempts && slot.agent.as_ref().is_none_or(is_usable)
}

fn slots_of<'a>(view: &ServiceView<'a>, run: &Run) -> impl Iterator<Item = (SlotId, &'a Slot)> + use<'a> {
    let first = SlotId { run: run.number, number: 0 };
    let last = SlotId { run: run.number, number: u32::MAX };
    view.service.slots.range(first..=last).map(|(id, slot)| (*id, &**slot))
}

/// Returns true for a run of a global job that has no slots yet.
pub(crate) fn lacks_agents(view: &ServiceView<'_>, run: &Run) -> bool {
    view.spec.is_global && run.tasks.total == 0
}

/// Gives a new run of a global job one slot for each agent that matches now.
fn add_global_slots(view: &ServiceView<'_>, run: &Run) -> Option<ServiceAction> {
    if !lacks_agents(view, run) {
        return None;
    }

    let agents = filter::global_agents(view);
    let slots: Vec<_> = (1..)
        .zip(agents)
        .map(|(number, agent)| (SlotId { run: run.number, number }, agent.id.clone()))
        .collect();
    if slots.is_empty() { None } else { Some(ServiceAction::AddSlots(slots)) }
}

fn end_run(view: &ServiceView<'_>, run: &Run, job: &JobSpec) -> Option<ServiceAction> {
    let fail = |reason| Some(ServiceAction::EndRun(run.number, RunState::Failed, reason));

    let has_open_slots = slots_of(view, run).any(|(_, slot)| is_open(view, slot, job));
    if !has_instances(view, run) && !lacks_agents(view, run) && !has_open_slots {
        if run.tasks.succeeded < run.tasks.total {
            return fail(failure_of(view, run));
        }
        return Some(ServiceAction::EndRun(run.number, RunState::Succeeded, String::new()));
    }

    if let Some(timeout) = job.timeout
        && !waits_in_queue(view)
        && view.context.is_due(timeout_at(view, run, timeout))
    {
        return fail(format!("it has exceeded its timeout of {}", duration(timeout)));
    }

    if start_deadline(view, run).is_some_and(|deadline| view.context.is_due(deadline)) {
        let obstacle = obstacle(view).unwrap_or_else(|| WaitReason::Constraints.to_string());
        return fail(format!(
            "no instance could start for {} ({obstacle})",
            duration(view.spec.update.deadline)
        ));
    }
    None
}

pub(crate) fn has_instances(view: &ServiceView<'_>, run: &Run) -> bool {
    slots_of(view, run).any(|(id, _)| attempt_in(view, id).is_some())
}

/// The cluster time at which a run exceeds its timeout.
pub(crate) fn timeout_at(view: &ServiceView<'_>, run: &Run, timeout: Millis) -> Millis {
    view.context.effective_deadline(run.started.saturating_add(timeout))
}

/// The cluster time by which a run must start an instance; `None` while it has one, and in the queue.
pub(crate) fn start_deadline(view: &ServiceView<'_>, run: &Run) -> Option<Millis> {
    let may_have_been_preempted = view.context.stack.role.is_preemptible() && run.last_task.is_some();
    if waits_in_queue(view) || has_instances(view, run) || may_have_been_preempted {
        return None;
    }

    let mut waits_since = run.started.max(run.tasks.last_result_at);
    for (_, slot) in slots_of(view, run) {
        if let Some(end) = &slot.last_end {
            waits_since = waits_since.max(end.at).max(restart_time(&view.spec.restart, slot));
        }
    }
    Some(view.deadline_after(waits_since))
}

/// Explains why a run has not succeeded.
fn failure_of(view: &ServiceView<'_>, run: &Run) -> String {
    let tasks = &run.tasks;
    let Some((index, result)) = tasks.first_failure() else {
        return format!(
            "{} of {} tasks have no result: their agents have left, or the cluster was restored",
            tasks.unfinished(),
            tasks.total
        );
    };

    let host = view.context.state.host_of(&result.agent);
    if tasks.is_gang {
        format!("rank {index} on {host} has stopped the gang: {}", result.message)
    } else if tasks.total > 1 {
        let unfinished = match tasks.unfinished() {
            0 => String::new(),
            count => format!(" and {count} have no result"),
        };
        format!(
            "{} of {} tasks failed{unfinished}, first index {index} on {host}: {}",
            tasks.failed, tasks.total, result.message
        )
    } else if result.starts > result.attempts {
        // An agent could not start an instance, which may hide the cause of the other failures.
        format!("last of {} starts, on {host}: {}", result.starts, result.message)
    } else {
        result.message.clone()
    }
}

/// The rollout of a job without a schedule is one successful run of its template.
pub(crate) fn follow_rollout(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let service = view.service;
    let rollout = &service.rollout;
    let run = service.runs.last().filter(|run| run.number >= rollout.first_run);
    let has_succeeded = service.succeeded.last() == Some(&view.spec.template.fingerprint);

    match (rollout.phase, run) {
        (Phase::Updating, _) if view.spec.schedule().is_some() => vec![ServiceAction::CompleteRollout],
        (Phase::Updating, _) if has_succeeded || is_switched_off(view) => {
            let outdated = service.active_runs().filter(|run| !view.has_current_template(Some(run.revision)));
            let stops = outdated.map(|run| stop_run(run, StopReason::Outdated.to_string()));
            stops.chain([ServiceAction::CompleteRollout]).collect()
        }
        (Phase::Updating, None) => replace_runs(view, None),
        (Phase::Updating | Phase::Failed, Some(run)) if run.state == RunState::Succeeded => {
            vec![ServiceAction::CompleteRollout]
        }
        // A deployed job must succeed, because its deploy and its dependents rely on its work.
        (Phase::Updating, Some(run))
            if run.state == RunState::Stopped && view.context.stack.is_detached_run =>
        {
            vec![ServiceAction::CompleteRollout]
        }
        (Phase::Updating, Some(run)) if run.state != RunState::Running => {
            vec![ServiceAction::FailRollout(format!("run {} {}: {}", run.number, run.state, run.reason))]
        }
        _ => Vec::new(),
    }
}

fn replace_runs(view: &ServiceView<'_>, scheduled: Option<WallMillis>) -> Vec<ServiceAction> {
    let stops = view.service.active_runs().map(|run| stop_run(run, "replaced by a newer run".to_owned()));
    stops.chain([ServiceAction::StartRun(scheduled)]).collect()
}

fn stop_run(run: &Run, reason: String) -> ServiceAction {
    ServiceAction::EndRun(run.number, RunState::Stopped, reason)
}

/// Fails a run that waits only for unreachable agents, so that it does not block the next one.
fn give_up_run(view: &ServiceView<'_>, run: &Run) -> Option<ServiceAction> {
    let members: Vec<_> = slots_of(view, run).filter_map(|(id, _)| attempt_in(view, id)).collect();
    let host = view.context.state.host_of(&members.first()?.instance.agent);
    if members.iter().any(|member| view.task(*member).is_some()) {
        return None;
    }

    let reason = format!("{host} was still unreachable at the next scheduled time; the result is unknown");
    Some(ServiceAction::EndRun(run.number, RunState::Failed, reason))
}

/// Starts the run for the newest scheduled time that has come, and records the missed times.
pub(crate) fn follow_schedule(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let Some((schedule, job)) = Schedule::of(view.spec).zip(view.spec.job.as_ref()) else {
        return Vec::new();
    };
    let last = view.service.last_scheduled;
    let wall = view.context.inputs.wall;
    if last.0.saturating_sub(wall.0) > CLOCK_ERROR_MAX.0 {
        return vec![ServiceAction::ResetSchedule];
    }

    let Some(first) = schedule.next_after(last) else { return Vec::new() };
    if first > wall {
        return Vec::new();
    }

    let newest = schedule.last_until(wall).unwrap_or(first).max(first);
    if newest > first {
        let before_newest = WallMillis(newest.0 - 1);
        let previous = schedule.last_until(before_newest).unwrap_or(first).clamp(first, before_newest);
        let reason = format!("of the times since {}, only the newest runs", schedule.format(first));
        return vec![ServiceAction::OmitRun(previous, RunState::Missed, reason)];
    }
    if wall.0 - newest.0 > job.start_within.0 {
        let reason = format!("it could not start within {}", duration(job.start_within));
        return vec![ServiceAction::OmitRun(newest, RunState::Missed, reason)];
    }

    start_scheduled_run(view, job, newest)
}

/// Starts or skips the run for a scheduled time, depending on the runs that are still active.
fn start_scheduled_run(view: &ServiceView<'_>, job: &JobSpec, time: WallMillis) -> Vec<ServiceAction> {
    let lost: Vec<_> = view.service.active_runs().filter_map(|run| give_up_run(view, run)).collect();
    if !lost.is_empty() {
        return lost;
    }

    let active: Vec<_> = view.service.active_runs().collect();
    let runs_max = if job.overlap == Overlap::Allow { ACTIVE_RUNS_MAX } else { 1 };
    let skip = |reason| vec![ServiceAction::OmitRun(time, RunState::Skipped, reason)];
    if is_switched_off(view) {
        skip("the job has 0 replicas".to_owned())
    } else if job.overlap == Overlap::Replace {
        replace_runs(view, Some(time))
    } else if active.len() >= runs_max {
        skip(format!("run {} has not ended", active[0].number))
    } else {
        vec![ServiceAction::StartRun(Some(time))]
    }
}
