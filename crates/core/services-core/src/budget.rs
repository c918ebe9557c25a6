//! Grants the starts and stops that keep a service available.
//!
//! With N slots and the parallelism P, a service has at most N + P instances, and those in their shutdown
//! delay. A ready instance is retired only if N stay ready, or N − P if it stops first. A
//! [deferred](is_deferred) slot need not have a ready instance. A [duplicate](is_duplicate) does not count
//! as ready, and is always retired.

use std::collections::BTreeSet;

use mesarch_state::{
    command::PlaceChange,
    model::stack::{Instance, StopReason, WaitReason},
};

use crate::{
    agents::conditions::is_deferred,
    classify::{Diagnosis, Need},
    context::ServiceView,
    orders::{Orders, Request, Retirement},
    replacement::stops_first,
};

/// Counts the ready instances that remain after the stops granted so far.
struct Availability {
    ready: usize,
    needed: usize,
}

impl Availability {
    /// Counts a stop and returns true, unless more than `may_lack` ready instances would then be missing.
    fn try_stop(&mut self, instance: &Instance, may_lack: usize) -> bool {
        if !instance.is_ready() {
            return true;
        }
        if self.ready + may_lack <= self.needed {
            return false;
        }

        self.ready -= 1;
        true
    }
}

/// Turns the needs of all slots into orders. A slot whose need exceeds the budget waits.
pub(crate) fn budget<'a>(view: &ServiceView<'a>, mut diagnoses: Vec<Diagnosis<'a>>) -> Orders<'a> {
    let parallelism = view.spec.update.parallelism as usize;
    let surplus = diagnoses.iter().flat_map(|diagnosis| &diagnosis.surplus);
    let ready = view.service.ready() - surplus.filter(|old| is_duplicate(old)).count();
    let mut availability = Availability { ready, needed: needed_instances(view) };
    // A deferred slot cannot use its grant, so it must not take that of another slot.
    diagnoses.sort_by_key(|diagnosis| is_deferred(view, diagnosis.target.slot));

    let mut orders = Orders::default();
    let mut starts = Vec::new();
    for Diagnosis { target, surplus, need } in diagnoses {
        for old in surplus {
            let is_urgent = stops_first(view, old.member.instance) || lacks_agents(view);
            let may_lack = if is_urgent { parallelism } else { 0 };
            if is_duplicate(&old) || availability.try_stop(old.member.instance, may_lack) {
                orders.actions.push(old.action());
            } else {
                orders.waits.insert(target.id, WaitReason::Availability);
            }
        }

        match need {
            Need::Nothing => {}
            Need::Wait(reason) => {
                orders.waits.insert(target.id, reason);
            }
            Need::Place(place) => orders.places.push(PlaceChange {
                service: view.name.to_owned(),
                slot: target.id,
                place,
                successor: None,
            }),
            Need::Start(defect) => starts.push(Request { defect, ..Request::new(target) }),
            Need::StartLater(reason) => {
                orders.requests.push(Request { delay: Some(reason), ..Request::new(target) })
            }
            Need::Replace(old) => {
                if availability.try_stop(old.member.instance, parallelism) {
                    let defect = Some(old.reason);
                    orders.requests.push(Request { target, defect, predecessor: Some(old), delay: None });
                } else {
                    orders.waits.insert(target.id, WaitReason::Availability);
                }
            }
            Need::Stop(old) => {
                if availability.try_stop(old.member.instance, parallelism) {
                    orders.actions.push(old.action());
                } else {
                    orders.waits.insert(target.id, WaitReason::Availability);
                }
            }
        }
    }

    limit_surge(view, starts, &mut orders);
    orders
}

/// Returns true for a ready instance whose slot keeps an equal one, as after the return of an agent. It must
/// not wait for an empty slot, which may need its room or its quota.
fn is_duplicate(old: &Retirement<'_>) -> bool {
    old.reason == StopReason::Surplus && old.member.instance.is_ready()
}

/// The number of slots that have a ready instance or could get one.
fn needed_instances(view: &ServiceView<'_>) -> usize {
    let open = view.service.slots.iter().filter(|(_, slot)| !slot.is_complete);
    open.filter(|(id, slot)| !is_deferred(view, slot) || view.has_ready_instance(**id)).count()
}

/// Returns true if the second instance of a slot may occupy the only agent on which an empty slot could
/// start.
fn lacks_agents(view: &ServiceView<'_>) -> bool {
    let mut waits = view.service.slots.values().filter_map(|slot| slot.wait);
    view.spec.limit_per_agent().is_some()
        && waits.any(|(reason, _)| matches!(reason, WaitReason::LimitPerAgent | WaitReason::Ports))
}

/// Grants the starts that fit into N + P instances, with at most P slots that have two. Empty slots come
/// first.
fn limit_surge<'a>(view: &ServiceView<'a>, mut starts: Vec<Request<'a>>, orders: &mut Orders<'a>) {
    if starts.is_empty() {
        return;
    }

    let parallelism = view.spec.update.parallelism as usize;
    let counted = || view.reachable().filter(|member| view.counts(member.instance));
    let occupied: BTreeSet<_> = counted().map(|member| member.instance.slot).collect();
    let mut total = counted().count();
    let mut surge = total - occupied.len();

    starts.sort_by_key(|Request { target, .. }| (occupied.contains(&target.id), !target.slot.is_updating));
    for request in starts {
        let target = request.target;
        let is_second = occupied.contains(&target.id);
        if total < view.service.slots.len() + parallelism && (!is_second || surge < parallelism) {
            total += 1;
            surge += usize::from(is_second);
            orders.requests.push(request);
        } else {
            orders.waits.insert(target.id, WaitReason::OtherSlots);
        }
    }
}
