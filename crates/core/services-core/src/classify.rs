//! The first stage: finds what each slot of a service needs, without regard to the other slots.
//!
//! The best instance of a slot stays, and the others are surplus. If the best one has a defect too, it needs a successor.

use mesarch_fault_injection::{Fault, on};
use mesarch_state::model::stack::{
    Instance, Place, RestartPolicy, ServiceSpec, Slot, StopReason, WaitReason,
};
use mesarch_types::Millis;

use crate::{
    context::{Member, ServiceView, Target},
    data::{self, Binding},
    placement::filter,
    unknown,
};

/// The least restart delay from which the doubling starts.
const BACKOFF_BASE_MIN: Millis = Millis(100);

/// Default time for which an agent is silent before its instances are replaced.
const REPLACE_AFTER: Millis = Millis::from_secs(10);

/// The needs of one slot.
pub(crate) struct Diagnosis<'a> {
    pub(crate) target: Target<'a>,
    /// The instances that the slot can do without.
    pub(crate) surplus: Vec<Retirement<'a>>,
    pub(crate) need: Need<'a>,
}

/// An instance that should stop.
#[derive(Clone, Copy)]
pub(crate) struct Retirement<'a> {
    pub(crate) member: Member<'a>,
    pub(crate) reason: StopReason,
}

/// The next thing that should happen in a slot.
pub(crate) enum Need<'a> {
    Nothing,
    Wait(WaitReason),
    /// A place that needs no offer: that of the slot's instance, or none.
    Place(Option<Place>),
    /// A new instance, beside an old one with this defect if there is one.
    Start(Option<StopReason>),
    /// A place for a successor, and then the end of this instance.
    Replace(Retirement<'a>),
    /// The end of an instance that is useless or harmful, whether or not a successor has room.
    Stop(Retirement<'a>),
}

pub(crate) fn classify<'a>(view: &ServiceView<'a>, target: Target<'a>) -> Diagnosis<'a> {
    if unknown::conflict(view, target).is_some() {
        view.context.poll_agents();
        return Diagnosis { target, surplus: Vec::new(), need: Need::Wait(WaitReason::VolumeCopies) };
    }
    let reachable = view.members(target.id).filter(|member| member.instance.is_reachable);
    let in_service = reachable.filter(|member| member.instance.retirement.is_none());
    let mut ranked: Vec<_> =
        in_service.map(|member| (defect(view, target, member.instance), member)).collect();
    ranked.sort_by_key(|(defect, member)| {
        (defect.is_some(), member.instance.ready_since.unwrap_or(Millis::FOREVER))
    });
    let Some(((defect, best), others)) = ranked.split_first() else {
        return Diagnosis { target, surplus: Vec::new(), need: need_of_empty_slot(view, target) };
    };
    // Two instances that write to one volume must not run together longer than necessary.
    // A good instance that still starts stays until the best one is stable, because the agent of that one may fail again.
    let is_surplus = |other: &Instance, has_defect: bool| {
        (has_defect && !other.is_ready()) || stops_first(view, other) || view.is_stable(best.instance)
    };
    let surplus = others.iter().filter(|(defect, other)| is_surplus(other.instance, defect.is_some()));
    let surplus = surplus.map(|(defect, member)| Retirement {
        member: *member,
        reason: defect.unwrap_or(StopReason::Surplus),
    });
    let need = match defect {
        _ if !others.is_empty() => Need::Nothing,
        _ if view.context.is_draining(&best.instance.agent) && is_bound(view, best.instance) => {
            view.context.poll_agents();
            Need::Wait(WaitReason::DrainOrder)
        }
        Some(reason) => need_of_defect(view, target, Retirement { member: *best, reason: *reason }),
        None => fit_place(view, target.slot, *best),
    };
    Diagnosis { target, surplus: surplus.collect(), need }
}

/// Returns the reason why an instance needs a successor.
fn defect(view: &ServiceView<'_>, target: Target<'_>, instance: &Instance) -> Option<StopReason> {
    if instance.fingerprint != target.spec.template.fingerprint {
        Some(StopReason::Outdated)
    } else if must_leave(view, target.slot, instance) || is_misplaced(view, instance, target.spec) {
        Some(StopReason::Misplaced)
    } else if is_bound(view, instance) {
        None
    } else if view.context.is_draining(&instance.agent) {
        Some(StopReason::Drain)
    } else {
        filter::avoidable_drawback(view, target, instance)
    }
}

fn is_bound(view: &ServiceView<'_>, instance: &Instance) -> bool {
    data::binding(view.context.state, view.context.stack, view.name, instance) > Binding::Free
}

/// Returns true if the data of an instance, or its global slot, belongs to another agent now.
fn must_leave(view: &ServiceView<'_>, slot: &Slot, instance: &Instance) -> bool {
    data::has_moved(view, instance) || slot.agent.as_ref().is_some_and(|agent| *agent != instance.agent)
}

/// Returns true if the agent of an instance breaks the constraints, or if lower slots fill its `max_replicas_per_node`.
pub(crate) fn is_misplaced(view: &ServiceView<'_>, instance: &Instance, spec: &ServiceSpec) -> bool {
    let exceeds_limit = |limit: u32| {
        let mut lower =
            Vec::from_iter(view.slots_on(&instance.agent).iter().filter(|slot| **slot < instance.slot));
        lower.dedup();
        let stays = |other: &Instance| {
            other.agent == instance.agent && view.is_current(other) && other.retirement.is_none()
        };
        lower.retain(|slot| view.members(**slot).any(|member| stays(member.instance)));
        view.is_current(instance) && lower.len() >= limit as usize
    };
    view.spec.placement.max_replicas_per_node.is_some_and(exceeds_limit)
        || view.context.state.agent(&instance.agent).is_some_and(|agent| !filter::matches(view, agent, spec))
}

/// Returns true if no other instance of its slot may run beside this one.
pub(crate) fn stops_first(view: &ServiceView<'_>, instance: &Instance) -> bool {
    view.spec.is_always_stop_first() || instance.keeps_anonymous_volumes
}

fn need_of_defect<'a>(view: &ServiceView<'a>, target: Target<'a>, old: Retirement<'a>) -> Need<'a> {
    let instance = old.member.instance;
    // Without room elsewhere, the successor of an instance that leaves because of a drawback would start on the same machine.
    let is_useless = !instance.is_ready() && !old.reason.is_drawback();
    if is_useless || must_leave(view, target.slot, instance) {
        Need::Stop(old)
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

fn need_of_empty_slot<'a>(view: &ServiceView<'a>, target: Target<'a>) -> Need<'a> {
    if awaits_return(view, target) {
        return Need::Wait(WaitReason::Unreachable);
    }
    let is_vacant = view.members(target.id).all(|member| !member.instance.is_reachable);
    match &target.slot.place {
        Some(place) if is_vacant && !filter::may_keep_place(view, target, place) => Need::Place(None),
        _ => start(view, target, None),
    }
}

fn awaits_return(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    view.members(target.id).any(|member| !member.instance.is_reachable && must_return(view, member.instance))
}

/// Returns true if an instance on a silent or unreachable agent must not be replaced now.
pub(crate) fn must_return(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let context = view.context;
    let binding = data::binding(context.state, context.stack, view.name, instance);
    if binding == Binding::Data {
        return true;
    }
    let may_still_write = data::is_only_shared_writer(view, instance) && !on(Fault::IgnorePredecessor);
    let delay = view.spec.restart.replace_after.or(may_still_write.then_some(Millis::FOREVER));
    if let Some(silence) = context.state.agent(&instance.agent).and_then(|agent| agent.silence) {
        let replace_at = silence.since.saturating_add(delay.unwrap_or(REPLACE_AFTER));
        let may_be_replaced = !silence.is_excused && binding == Binding::Free;
        return !(may_be_replaced && context.is_due(replace_at.max(context.agents_back_at())));
    }
    let away = context.state.unreachable_agent(&instance.agent);
    let is_excused = away.and_then(|away| away.agent.silence).is_some_and(|silence| silence.is_excused);
    if is_excused && context.awaits_excused_agents() {
        return true;
    }
    let Some((delay, away)) = delay.zip(away) else {
        return may_still_write;
    };
    let since = away.agent.silence.map_or(away.since, |silence| silence.since);
    !context.is_due(since.saturating_add(delay))
}

/// Starts an instance when its predecessors and the restart delay allow it.
fn start<'a>(view: &ServiceView<'a>, target: Target<'a>, defect: Option<StopReason>) -> Need<'a> {
    let others = Vec::from_iter(view.members(target.id).filter(|member| member.instance.is_reachable));
    let excludes = |Member { instance, .. }: &Member<'_>| {
        // The restart delay of an unhealthy instance begins at its end.
        let is_unhealthy = matches!(instance.retirement, Some((StopReason::Unhealthy, _)));
        (stops_first(view, instance) || target.spec.template.writes_data || is_unhealthy)
            && !on(Fault::IgnorePredecessor)
    };
    // The agent of a global slot may still run the instance of a slot that was removed.
    let mut neighbors = target.slot.agent.iter().flat_map(|agent| view.slots_on(agent));
    if others.len() > 1 || others.iter().any(excludes) || neighbors.any(|slot| *slot != target.id) {
        Need::Wait(WaitReason::Predecessor)
    } else if view.context.is_due(restart_time(&view.spec.restart, target.slot)) {
        Need::Start(defect)
    } else {
        Need::Wait(WaitReason::RestartDelay)
    }
}

/// Makes the place of a slot equal to that of its good instance. During an update, it stays large enough for a rollback.
fn fit_place<'a>(view: &ServiceView<'a>, slot: &Slot, only: Member<'a>) -> Need<'a> {
    let Some(task) = view.task(only).filter(|task| !task.state.is_terminal()) else { return Need::Nothing };
    let fits = |place: &Place| {
        place.agent == task.agent && (slot.is_updating || place.resources == task.spec.resources)
    };
    if slot.place.as_ref().is_some_and(fits) {
        return Need::Nothing;
    }
    Need::Place(Some(Place { agent: task.agent.clone(), resources: task.spec.resources.clone() }))
}

/// Returns the cluster time before which a slot gets no new instance.
pub fn restart_time(policy: &RestartPolicy, slot: &Slot) -> Millis {
    let Some(end) = slot.last_end.as_ref().filter(|_| slot.failures > 0) else { return Millis::ZERO };
    let base = if slot.failures == 1 { policy.delay } else { policy.delay.max(BACKOFF_BASE_MIN) };
    let doubled = Millis(base.0.saturating_mul(2_u64.saturating_pow(slot.failures - 1)));
    end.at.saturating_add(doubled.min(policy.backoff_max.max(policy.delay)))
}
