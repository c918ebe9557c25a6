//! Finds what each slot of a service needs, without regard to the needs of the other slots.
//!
//! The best instance of a slot stays, and the others are surplus. If the best one has a defect too, it needs
//! a successor.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_fault_injection::{Fault, on};
use mesarch_state::model::stack::{Instance, Place, Slot, StopReason, WaitReason};
use mesarch_types::{Millis, TaskId};

use crate::{
    agents::filter,
    context::{Member, ServiceView, Target},
    data, level_1,
    orders::Retirement,
    replacement::{blocked_until, is_in_restart_delay, must_return, stops_first},
    rollout,
    spread::Spread,
    stalls, unknown,
};

/// The needs of one slot.
pub(crate) struct Diagnosis<'a> {
    pub(crate) target: Target<'a>,
    /// The instances that the slot can do without.
    pub(crate) surplus: Vec<Retirement<'a>>,
    pub(crate) need: Need<'a>,
}

/// The next thing that should happen in a slot.
pub(crate) enum Need<'a> {
    Nothing,
    Wait(WaitReason),
    /// A place that needs no offer: that of the slot's instance, or none.
    Place(Option<Place>),
    /// A new instance, beside an old one with this defect if there is one.
    Start(Option<StopReason>),
    /// A place for an instance that must still wait for this reason.
    StartLater(WaitReason),
    /// A place for a successor, and then the end of this instance.
    Replace(Retirement<'a>),
    /// The end of an instance that is useless or harmful, whether or not a successor has room.
    Stop(Retirement<'a>),
}

pub(crate) fn classify<'a>(view: &ServiceView<'a>, targets: &[Target<'a>]) -> Vec<Diagnosis<'a>> {
    let preferred = best_spreading(view, targets);
    targets.iter().map(|target| diagnose(view, *target, &preferred)).collect()
}

/// Returns the instance that spreads best for each slot that has several good ones, as after the return of an
/// agent.
fn best_spreading<'a>(view: &ServiceView<'a>, targets: &[Target<'a>]) -> BTreeSet<&'a TaskId> {
    let mut choices = BTreeMap::new();
    for target in targets.iter().filter(|target| view.members(target.id).count() > 1) {
        // A slot that stops first cannot keep both instances until the returned one is stable.
        let good = view.members(target.id).filter(|Member { instance, .. }| {
            instance.is_ready() && !stops_first(view, instance) && defect(view, *target, instance).is_none()
        });
        let good: Vec<_> = good
            .filter_map(|member| Some((member, view.context.state.agent(&member.instance.agent)?)))
            .collect();
        if good.len() > 1 {
            choices.insert(target.id, good);
        }
    }
    if choices.is_empty() {
        return BTreeSet::new();
    }

    // Each slot sees the earlier choices. Otherwise all slots would choose the zone that has returned.
    let mut spread = Spread::without(view, &choices.keys().copied().collect());
    let mut preferred = BTreeSet::new();
    for (slot, good) in choices {
        let best = good
            .into_iter()
            .min_by_key(|&(member, agent)| (spread.crowding(agent), member.instance.ready_since));
        if let Some((member, agent)) = best {
            spread.add(slot, agent);
            preferred.insert(member.task);
        }
    }
    preferred
}

fn diagnose<'a>(view: &ServiceView<'a>, target: Target<'a>, preferred: &BTreeSet<&TaskId>) -> Diagnosis<'a> {
    if unknown::stranded_volume(view, target).is_some() {
        return Diagnosis { target, surplus: Vec::new(), need: Need::Wait(WaitReason::Consent) };
    }
    if unknown::conflict(view, target).is_some() {
        return Diagnosis { target, surplus: Vec::new(), need: Need::Wait(WaitReason::VolumeCopies) };
    }
    if data::is_surplus_writer(view, target) {
        return Diagnosis { target, surplus: Vec::new(), need: Need::Wait(WaitReason::SingleWriter) };
    }

    let reachable = view.members(target.id).filter(|member| member.instance.is_reachable);
    let in_service = reachable.filter(|member| member.instance.retirement.is_none());
    let mut ranked: Vec<_> =
        in_service.map(|member| (defect(view, target, member.instance), member)).collect();
    ranked.sort_by_key(|(defect, member)| {
        let ready_since = member.instance.ready_since.unwrap_or(Millis::FOREVER);
        (defect.is_some(), !preferred.contains(member.task), ready_since)
    });
    let Some((&(defect_of_best, best), others)) = ranked.split_first() else {
        return Diagnosis { target, surplus: Vec::new(), need: need_of_empty_slot(view, target) };
    };

    let mut surplus = Vec::new();
    for &(defect, member) in others {
        let is_useless = defect.is_some() && !member.instance.is_ready();
        // Two instances that write to one volume must not run together longer than necessary.
        if is_useless || stops_first(view, member.instance) || may_take_over(view, best.instance, defect) {
            surplus.push(Retirement { member, reason: defect.unwrap_or(StopReason::Surplus) });
        }
    }

    let need = if !others.is_empty() {
        Need::Nothing
    } else if view.context.is_draining(&best.instance.agent) && data::is_bound(view, best.instance) {
        Need::Wait(WaitReason::DrainOrder)
    } else if let Some(reason) = defect_of_best {
        need_of_defect(view, target, Retirement { member: best, reason })
    } else {
        fit_place(view, target.slot, best)
    };
    Diagnosis { target, surplus, need }
}

/// Returns true if the best instance of a slot can do without another one, which has this defect.
fn may_take_over(view: &ServiceView<'_>, best: &Instance, defect: Option<StopReason>) -> bool {
    match defect {
        // An agent that has returned may fail again, and a template has not proved itself under new
        // constraints.
        None | Some(StopReason::Misplaced) => view.is_stable(best),
        Some(_) => view.is_stable(best) || view.is_trusted(best),
    }
}

/// Returns the reason why an instance needs a successor.
fn defect(view: &ServiceView<'_>, target: Target<'_>, instance: &Instance) -> Option<StopReason> {
    if instance.fingerprint != target.spec.template.fingerprint {
        Some(StopReason::Outdated)
    } else if must_leave(view, target.slot, instance) || filter::is_misplaced(view, instance, target.spec) {
        Some(StopReason::Misplaced)
    } else if data::is_bound(view, instance) {
        None
    } else if view.context.is_draining(&instance.agent) {
        Some(StopReason::Drain)
    } else {
        filter::avoidable_drawback(view, target, instance)
    }
}

/// Returns true if the data of an instance, or its global slot, belongs to another agent now.
fn must_leave(view: &ServiceView<'_>, slot: &Slot, instance: &Instance) -> bool {
    data::has_moved(view, instance) || slot.agent.as_ref().is_some_and(|agent| *agent != instance.agent)
}

fn need_of_defect<'a>(view: &ServiceView<'a>, target: Target<'a>, old: Retirement<'a>) -> Need<'a> {
    let instance = old.member.instance;
    // Without room elsewhere, the successor of an instance that leaves because of a drawback would start on
    // the same machine.
    let is_useless = !instance.is_ready() && !old.reason.is_drawback() && !may_be_migrating(view, old);
    if is_useless || must_leave(view, target.slot, instance) {
        Need::Stop(old)
    } else if !view.context.is_due(stalls::delayed_until(view, target)) {
        Need::Wait(WaitReason::Stalls)
    } else if stops_first(view, instance)
        || !instance.is_ready()
        || filter::lacks_spare_agent(view, target, instance)
    {
        Need::Replace(old)
    } else if awaits_return(view, target) {
        Need::Wait(WaitReason::Unreachable)
    } else {
        start(view, target, Some(old.reason))
    }
}

/// Returns true if an outdated instance may be converting its data. It must not end for a successor whose
/// image cannot even be pulled.
fn may_be_migrating(view: &ServiceView<'_>, old: Retirement<'_>) -> bool {
    let instance = old.member.instance;
    old.reason == StopReason::Outdated && instance.has_run && rollout::may_migrate(view, instance)
}

fn need_of_empty_slot<'a>(view: &ServiceView<'a>, target: Target<'a>) -> Need<'a> {
    if !view.context.is_due(stalls::delayed_until(view, target)) {
        return Need::Wait(WaitReason::Stalls);
    }
    if awaits_return(view, target) {
        return Need::Wait(WaitReason::Unreachable);
    }

    match &target.slot.place {
        Some(place) if view.is_vacant(target.id) && !filter::may_keep_place(view, target, place) => {
            Need::Place(None)
        }
        _ => start(view, target, None),
    }
}

fn awaits_return(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    view.members(target.id).any(|member| !member.instance.is_reachable && must_return(view, member.instance))
}

/// Starts an instance when its predecessors and the restart delay allow it.
fn start<'a>(view: &ServiceView<'a>, target: Target<'a>, defect: Option<StopReason>) -> Need<'a> {
    if !view.context.is_due(blocked_until(view, target)) {
        return Need::Wait(WaitReason::AbandonedWriter);
    }

    let others: Vec<_> = view.members(target.id).filter(|member| member.instance.is_reachable).collect();
    let is_excluded = others.iter().any(|other| excludes_successor(view, target, other.instance));
    // The agent of a global slot may still run the instance of a slot that was removed.
    let mut neighbors = target.slot.agent.iter().flat_map(|agent| view.slots_on(agent));
    let has_neighbor = neighbors.any(|slot| *slot != target.id);
    let may_still_write = !view.context.is_due(level_1::end_of_grace(view, target));

    let reason = if others.len() > 1 || is_excluded || has_neighbor || may_still_write {
        WaitReason::Predecessor
    } else if is_in_restart_delay(view, target.slot) {
        WaitReason::RestartDelay
    } else {
        return Need::Start(defect);
    };

    // Other work must not take the room of an owed slot during its delay.
    if others.is_empty() && target.slot.is_displaced() {
        Need::StartLater(reason)
    } else {
        Need::Wait(reason)
    }
}

/// Returns true if an instance must end before the next one of its slot starts.
fn excludes_successor(view: &ServiceView<'_>, target: Target<'_>, instance: &Instance) -> bool {
    // The restart delay of an unhealthy instance begins at its end.
    let is_unhealthy = matches!(instance.retirement, Some((StopReason::Unhealthy, _)));
    (stops_first(view, instance) || target.spec.template.writes_data || is_unhealthy)
        && !on(Fault::IgnorePredecessor)
}

/// Makes the place of a slot equal to that of its good instance. During an update, it stays large enough for
/// a rollback.
fn fit_place<'a>(view: &ServiceView<'a>, slot: &Slot, only: Member<'a>) -> Need<'a> {
    let Some(task) = view.task(only).filter(|task| !task.state.is_terminal()) else { return Need::Nothing };

    if let Some(place) = &slot.place
        && place.agent == task.agent
        && (slot.is_updating || place.resources == task.spec.resources)
    {
        return Need::Nothing;
    }
    Need::Place(Some(Place { agent: task.agent.clone(), resources: task.spec.resources.clone() }))
}
