//! Rollouts: when they begin, which slots they reach, and when they succeed or fail.
//!
//! A rollout only changes the revision that a slot should run. The stages then replace the instance, in the
//! same way as for a drain or a repair.
//!
//! After [`begin`], a rollout *reaches* a limited number of slots at a time ([`reached_slots`]), which sets
//! their `is_updating`. A slot *completes* when its instance is *current* (has the template in force) and
//! *stable* (has been ready for the time `monitor`). A slot of a global service is *deferred*, and left out,
//! while its agent cannot start an instance. [`end`] completes the rollout, fails it, or rolls it back.
//!
//! The first slot that completes proves the template. Later instances take over when they are ready
//! ([`ServiceView::is_trusted`]). Their slots are then only *watched* until they complete, and the rollout
//! goes on meanwhile. The proof is the revision of a slot, so it outlasts a failover.

use std::collections::BTreeSet;

use mesarch_state::{
    command::ServiceAction,
    model::stack::{Condition, Instance, Phase, ServiceSpec, Slot, SlotId, WaitReason},
};
use mesarch_types::{Millis, TaskState};

use crate::{
    agents::{conditions::is_deferred, filter},
    context::{Member, ServiceView},
    data,
    diff::duration,
    explain::explain_wait,
    pull,
    replacement::{grace_period, stops_first},
    template::check_text,
    unknown,
};

/// The state of a dependency.
enum Dependency {
    Satisfied,
    RollingOut,
    /// Its rollout is over, but no instance is ready.
    Down,
    Failed,
}

/// Begins or cancels the rollout that waits, as its dependencies demand.
pub(crate) fn begin(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let Some(next) = view.service.next else { return Vec::new() };
    let spec = view.spec_in(next);

    // A restart needs nothing new from other services.
    let is_restart = view.service.revision.is_some()
        && spec.template.restarted_in == next
        && spec.template.runs_like(&view.spec.template);
    if is_restart {
        return begin_now(view, spec);
    }

    let mut is_waiting = false;
    for (name, condition) in &spec.depends_on {
        let cancel =
            |problem| vec![ServiceAction::CancelRollout(format!("it depends on {name}, which {problem}"))];
        match dependency(view, name, *condition) {
            Dependency::Satisfied => {}
            // Keep waiting, because a cancellation would also end the rollout of the earlier revision.
            _ if view.service.rollout.phase.is_active() => is_waiting = true,
            // Among jobs alone, a rerun may still succeed, and no service is kept waiting.
            Dependency::Failed if !view.context.stack.has_service() => is_waiting = true,
            Dependency::Failed => return cancel("has failed"),
            Dependency::Down if view.context.is_due(dependency_deadline(view)) => {
                return cancel("is not ready");
            }
            Dependency::Down | Dependency::RollingOut => is_waiting = true,
        }
    }

    if is_waiting { Vec::new() } else { begin_now(view, spec) }
}

fn begin_now(view: &ServiceView<'_>, next: &ServiceSpec) -> Vec<ServiceAction> {
    // A rollout inherits the slots that are updating. A new template must not reach all watched ones at once.
    let mut actions = Vec::new();
    if next.template.fingerprint != view.spec.template.fingerprint {
        actions.extend(watched_slots(view).into_iter().map(ServiceAction::CompleteSlot));
    }

    actions.push(ServiceAction::BeginRollout);
    actions
}

/// The cluster time until which a rollout waits for a dependency that is down.
pub(crate) fn dependency_deadline(view: &ServiceView<'_>) -> Millis {
    view.deadline_after(view.service.rollout.progress_at)
}

fn dependency(view: &ServiceView<'_>, name: &str, condition: Condition) -> Dependency {
    let state = view.context.state;
    let stack = view.context.stack;
    let Some((other, spec)) = stack.services.get(name).zip(stack.current_spec(name)) else {
        return Dependency::Satisfied;
    };
    if other.next.is_some() {
        return Dependency::RollingOut;
    }
    if other.rollout.failure.is_some() {
        return Dependency::Failed;
    }

    let mut current =
        other.instances.iter().filter(|(_, instance)| instance.fingerprint == spec.template.fingerprint);
    let is_met = current.any(|(id, instance)| match condition {
        Condition::Started => {
            state.task(&stack.framework, id).is_some_and(|task| task.state == TaskState::Running)
        }
        Condition::Healthy => instance.is_ready(),
        Condition::Completed => false,
    });

    if !is_met && other.rollout.phase.is_active() {
        Dependency::RollingOut
    } else if !is_met && condition == Condition::Healthy && other.desired() > 0 {
        Dependency::Down
    } else {
        Dependency::Satisfied
    }
}

/// The new and updated slots that have only a stable, current instance, and perhaps its predecessor in its
/// shutdown delay.
pub(crate) fn completed_slots(view: &ServiceView<'_>) -> Vec<SlotId> {
    let open = view.service.slots.iter().filter(|(_, slot)| slot.is_unproven());
    let done = open.filter(|(id, slot)| {
        let mut counted =
            view.members(**id).map(|member| member.instance).filter(|instance| view.counts(instance));
        match counted.next() {
            None => slot.is_complete,
            Some(first) => counted.next().is_none() && view.is_current(first) && view.is_stable(first),
        }
    });
    done.map(|(id, _)| *id).collect()
}

/// The updating slots in which a trusted instance has taken over. They do not count for the parallelism.
fn watched_slots(view: &ServiceView<'_>) -> Vec<SlotId> {
    // If the next slot stopped first, a crash in a watched one would leave two slots without an instance.
    let may_stop_first = view.spec.limit_per_agent().is_some()
        || view.in_service().any(|member| member.instance.is_ready() && stops_first(view, member.instance));
    // The delay begins when a slot completes.
    if may_stop_first || view.spec.update.delay > Millis::ZERO {
        return Vec::new();
    }

    let mut watched = Vec::new();
    for (id, _) in view.service.slots.iter().filter(|(_, slot)| slot.is_updating) {
        let mut counted = view.members(*id).filter(|member| view.counts(member.instance));
        if let Some(first) = counted.next()
            && counted.next().is_none()
            && view.is_trusted(first.instance)
        {
            watched.push(*id);
        }
    }
    watched
}

/// Ends the rollout of a service if it has succeeded or failed.
pub(crate) fn end(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    // A slot that is about to complete is progress, so decide only after that is recorded.
    if !completed_slots(view).is_empty() {
        return Vec::new();
    }

    let service = view.service;
    let rollout = &service.rollout;
    let Some(revision) = service.revision else { return Vec::new() };
    let may_recover = rollout.phase == Phase::Failed
        && rollout.failure.as_ref().is_some_and(|(failed, _)| *failed == revision);
    if (rollout.phase.is_active() || may_recover) && is_rolled_out(view) {
        return vec![ServiceAction::CompleteRollout];
    }
    if !rollout.phase.is_active() {
        return Vec::new();
    }

    let Some(reason) = failure(view) else { return Vec::new() };
    let has_moved =
        service.completed.is_some_and(|completed| view.spec_in(completed).placement != view.spec.placement);
    let may_roll_back = rollout.phase == Phase::Updating && !view.spec.update.pause_on_failure;
    if may_roll_back && (is_update(view) || has_moved) {
        vec![ServiceAction::RollBack(reason)]
    } else {
        vec![ServiceAction::FailRollout(reason)]
    }
}

/// Returns true if the last completed rollout had another template.
fn is_update(view: &ServiceView<'_>) -> bool {
    view.service.completed.is_some() && !view.has_current_template(view.service.completed)
}

/// Returns true if an instance tries a new release in an unfinished update, and has never been ready.
fn is_trial(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let service = view.service;
    let Some(slot) = service.slots.get(&instance.slot) else { return false };
    let Some((revision, completed)) = service.revision.zip(service.completed) else { return false };

    let is_rollback = view.context.stack.revisions.get(&revision).is_some_and(|record| record.is_rollback);
    let is_new_release = service.rollout.phase == Phase::Updating
        && !is_rollback
        && !view.spec.template.runs_like(&view.spec_in(completed).template);
    let follows_interruption = slot.failures > 0 && slot.own_failures == 0;
    let is_repair = !slot.is_unproven() || follows_interruption;
    is_new_release && !is_repair && view.is_current(instance) && !instance.has_been_ready
}

/// Returns true if a [trial](is_trial) is unhealthy, and the definition lets a check end instances.
pub(crate) fn is_failed_trial(view: &ServiceView<'_>, instance: &Instance) -> bool {
    view.spec.restart.replace_unhealthy_after != Millis::FOREVER
        && instance.unhealthy_since.is_some()
        && is_trial(view, instance)
}

/// Returns true if a kill of the instance may interrupt a migration of its data.
pub(crate) fn may_migrate(view: &ServiceView<'_>, instance: &Instance) -> bool {
    view.context.state.may_migrate(view.context.stack, view.name, instance)
}

/// Returns true if a trial has failed that must keep running. One that was unhealthy before the last
/// progress does not count, so that `stack resume` waits for its migration.
fn has_unhealthy_migration(view: &ServiceView<'_>) -> bool {
    let progress_at = view.service.rollout.progress_at;
    view.in_service().any(|Member { instance, .. }| {
        let is_recent = instance.unhealthy_since.is_some_and(|since| since >= progress_at);
        is_recent && is_failed_trial(view, instance) && may_migrate(view, instance)
    })
}

/// Returns the reason why the active rollout has failed.
fn failure(view: &ServiceView<'_>) -> Option<String> {
    if let Some(failure) = pull::failure(view) {
        return Some(failure);
    }
    if has_unhealthy_migration(view) {
        return Some(format!(
            "a new instance is unhealthy, and is killed if that lasts {} (`x-mesarch.replace_unhealthy_after`)",
            duration(view.spec.restart.replace_unhealthy_after)
        ));
    }

    let rollout = &view.service.rollout;
    // One slot must fail repeatedly, because several slots may have failed once on the same broken agent.
    let failing = view.service.slots.values().find(|slot| slot.is_unproven() && slot.keeps_failing());
    let problem = if let Some(slot) = failing
        && (is_update(view) || rollout.phase == Phase::RollingBack)
    {
        format!("{} new instances have failed", slot.own_failures)
    } else if view.context.is_due(progress_deadline(view)) {
        format!("no new stable instance for {}", duration(view.spec.update.deadline))
    } else {
        return None;
    };

    match unpassed_check(view).or_else(|| obstacle(view)) {
        Some(obstacle) => Some(format!("{problem} ({obstacle})")),
        None => Some(problem),
    }
}

/// Names the check for which a new instance still waits, unless failures explain more.
fn unpassed_check(view: &ServiceView<'_>) -> Option<String> {
    let has_failures = view.service.slots.values().any(|slot| slot.own_failures > 0);
    let is_waiting = view.in_service().any(|Member { instance, .. }| {
        view.is_current(instance) && instance.has_run && !instance.has_been_ready
    });
    if has_failures || !is_waiting {
        return None;
    }

    Some(format!("the program {}", check_text(&view.spec.template)))
}

/// The cluster time at which the active rollout fails unless it makes progress.
pub(crate) fn progress_deadline(view: &ServiceView<'_>) -> Millis {
    if view.service.rollout.blocked_since.is_some() {
        return Millis::FOREVER;
    }

    view.deadline_after(view.service.rollout.progress_at.saturating_add(intended_pause(view)))
}

fn is_rolled_out(view: &ServiceView<'_>) -> bool {
    let slots = &view.service.slots;
    let is_done = |slot: &Slot| !slot.is_updating && view.has_current_template(slot.revision);
    // A revision must have run somewhere, because there is no rollback for deferred slots.
    let is_proven = slots.is_empty()
        || view.has_current_template(view.service.completed)
        || slots.values().any(|slot| is_done(slot));

    is_proven
        && slots.values().all(|slot| is_deferred(view, slot) || is_done(slot))
        && view.reachable().all(|Member { instance, .. }| {
            let is_current = view.is_current(instance);
            view.service.slots.get(&instance.slot).is_some_and(|slot| is_current || is_deferred(view, slot))
                && !filter::is_misplaced(view, instance, view.spec)
                && !data::has_moved(view, instance)
        })
}

/// The time that the definition allows between two slots: the delay, and the grace period of instances that
/// are stopping.
fn intended_pause(view: &ServiceView<'_>) -> Millis {
    let stopping = view.reachable().filter(|member| member.instance.retirement.is_some());
    let tasks = stopping.filter_map(|member| view.task(member));
    let grace = tasks.map(|task| grace_period(&task.spec.info)).max().unwrap_or_default();
    view.spec.update.delay.saturating_add(grace)
}

/// The most informative reason why slots make no progress.
pub(crate) fn obstacle(view: &ServiceView<'_>) -> Option<String> {
    let slots = &view.service.slots;
    let waits = slots.iter().filter_map(|(id, slot)| Some((slot.wait?.0, *id)));
    let worst_wait = waits.max_by_key(|(reason, id)| (reason.severity(), *id));
    let is_unplaceable = worst_wait.is_some_and(|(reason, _)| reason.is_unplaceable());

    let failures = slots.values().filter_map(|slot| slot.last_failure());
    if !is_unplaceable && let Some(last_failure) = failures.max_by_key(|end| end.at) {
        return Some(last_failure.message.clone());
    }

    let (_, slot) = worst_wait?;
    explain_wait(view, slot)
}

/// The slots that the rollout reaches now, those without a ready instance first.
pub(crate) fn reached_slots(view: &ServiceView<'_>) -> BTreeSet<SlotId> {
    if !view.service.rollout.phase.is_active() {
        return BTreeSet::new();
    }

    // Regardless of delay and parallelism, reach the vacant slots that a repair would start on the wrong
    // data. After a restore, that can be any vacant slot, because its revision is from the backup.
    let slots = &view.service.slots;
    let mut reached = unknown::vacant_slots(view);
    for (id, slot) in slots {
        if gives_up_data(view, slot) && view.is_vacant(*id) {
            reached.insert(*id);
        }
    }
    reached.retain(|id| slots.get(id).is_some_and(|slot| awaits_update(view, slot)));
    if !view.context.is_due(next_slot_at(view)) {
        return reached;
    }

    let updating = || slots.values().filter(|slot| slot.is_updating);
    let in_progress = updating().count() - watched_slots(view).len();
    // These slots wait for a broken one, which only the new revision may be able to repair. They therefore do
    // not count against the limit for slots without a ready instance.
    let blocked = updating().filter(|slot| matches!(slot.wait, Some((WaitReason::Availability, _)))).count();

    let outdated: BTreeSet<_> = slots
        .iter()
        .filter(|(_, slot)| awaits_update(view, slot))
        .map(|(id, _)| (view.has_ready_instance(*id), *id))
        .collect();
    for (is_ready, id) in outdated {
        let limit = view.spec.update.parallelism as usize + if is_ready { 0 } else { blocked };
        if in_progress + reached.len() < limit {
            reached.insert(id);
        }
    }
    reached
}

/// Returns true if the revision of a slot has data that the revision in force lacks.
fn gives_up_data(view: &ServiceView<'_>, slot: &Slot) -> bool {
    slot.revision.is_some_and(|old| data::dropped_mount(view.spec_in(old), Some(view.spec)).is_some())
}

/// The cluster time at which the delay after the last completed slot ends.
pub(crate) fn next_slot_at(view: &ServiceView<'_>) -> Millis {
    view.service
        .rollout
        .slot_completed_at
        .map_or(Millis::ZERO, |at| at.saturating_add(view.spec.update.delay))
}

/// Returns true if a slot has an old template, and the rollout has yet to reach it.
pub(crate) fn awaits_update(view: &ServiceView<'_>, slot: &Slot) -> bool {
    !slot.is_updating
        && !is_deferred(view, slot)
        && slot.revision.is_some()
        && !view.has_current_template(slot.revision)
}
