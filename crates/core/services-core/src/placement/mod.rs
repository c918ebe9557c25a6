//! Chooses the agents of new instances.
//!
//! An instance that fits into the place of its slot starts there without an offer. For anything more, the
//! scheduler may use only what the allocator offers, like any framework. But it sees all agents, so it picks
//! the best one first, and asks for offers of only that host. If the offer does not come in time, any
//! suitable one is taken.

mod charge;
pub(crate) mod choice;
pub(crate) mod demand;
mod gangs;
mod held;
mod level_1;
mod score;
pub(crate) mod supply;

use std::collections::BTreeSet;

use mesarch_state::{
    command::{PlaceChange, StepStack},
    model::{
        Agent,
        stack::{Place, WaitReason},
    },
};

use crate::{
    agents::{filter, resources::Held},
    context::{ServiceView, Target},
    orders::{ACTIONS_MAX, LAUNCHES_MAX, Orders, Request},
    placement::{
        charge::Charge,
        choice::{
            Candidates, Choice, Chosen, best_fit, candidates, check_other_writers, is_best_offer_overdue,
            launch, record_choice, takes_any_offer, task_bytes,
        },
        demand::is_interchangeable,
        held::{held, least_lacking},
        supply::Supply,
    },
    pull, stalls,
};

/// Maximum number of a service's slots for which one step chooses an agent: its launches, and those of the
/// next step.
const CHOICES_MAX: usize = 2 * LAUNCHES_MAX;

/// Carries out the requests of a service, or records why that is not possible yet.
pub(crate) fn place<'a>(
    view: &ServiceView<'a>,
    orders: &mut Orders<'a>,
    supply: &mut Supply<'a>,
    step: &mut StepStack,
) {
    let room = ACTIONS_MAX.saturating_sub(step.places.len());
    step.places.extend(orders.places.drain(..).take(room));

    let mut requests = std::mem::take(&mut orders.requests);
    gangs::place(view, &mut requests, orders, supply, step);
    if requests.is_empty() {
        return;
    }

    // A slot that waits for quota blocks the later ones, so those that own their quota come first.
    requests.sort_by_cached_key(|request| {
        let Target { slot, spec, .. } = request.target;
        let grows = slot.is_displaced() && !slot.granted().contains(&spec.template.resources);
        (slot.place.is_none(), !slot.is_displaced(), grows)
    });

    let mut chosen = Chosen::new(view, &requests);
    for request in requests {
        let target = request.target;
        if let Err(reason) = check_turn(view, target, &chosen) {
            if target.slot.is_displaced() && is_interchangeable(view, target) {
                supply.demands.add_equal(view.name, target);
            }
            orders.waits.insert(target.id, request.delay.unwrap_or(reason));
            continue;
        }

        let charge = Charge::of(view, request, &chosen.spare_quota);
        let may_launch = step.launches.len() < LAUNCHES_MAX;
        match choose(view, request, &charge, &mut chosen, supply, may_launch) {
            Ok(choice) => {
                chosen.spare_quota = chosen.spare_quota.saturating_sub(&charge.growth);
                record_choice(view, request, &choice, &mut chosen, supply);
                carry_out(view, request, choice, orders, step);
            }
            Err(reason) => {
                if is_interchangeable(view, target) {
                    chosen.blocked.insert(target.revision, reason);
                }
                orders.waits.insert(target.id, reason);
            }
        }
    }
}

/// Fails if the results of earlier requests make a slot wait.
fn check_turn(view: &ServiceView<'_>, target: Target<'_>, chosen: &Chosen<'_>) -> Result<(), WaitReason> {
    if let Some(reason) = chosen.blocked.get(&target.revision)
        && is_interchangeable(view, target)
    {
        Err(*reason)
    } else if chosen.count > 0 && stalls::is_suspect(view, target) {
        Err(WaitReason::Stalls)
    } else if chosen.resolving.contains(&target.revision) {
        Err(WaitReason::Digest)
    } else if chosen.count >= CHOICES_MAX {
        Err(WaitReason::OtherSlots)
    } else {
        Ok(())
    }
}

/// Launches the instance, or takes its place if it must wait for a delay or for a predecessor. Retires that
/// predecessor.
fn carry_out(
    view: &ServiceView<'_>,
    request: Request<'_>,
    Choice { agent, allocation }: Choice<'_>,
    orders: &mut Orders<'_>,
    step: &mut StepStack,
) {
    let target = request.target;
    let Some(allocation) = allocation else {
        orders.waits.insert(target.id, WaitReason::Offer);
        return;
    };
    if request.predecessor.is_none() && request.delay.is_none() {
        step.launches.push(launch(view, request, agent, allocation, step.launches.len(), None));
        return;
    }

    let resources = held(view, request, agent, false).resources.saturating_add(&allocation.lacking);
    let place =
        Place { agent: agent.id.clone(), resources: resources.allocated_to(&view.context.stack.role) };
    step.places.push(PlaceChange {
        service: view.name.to_owned(),
        slot: target.id,
        place: Some(place),
        successor: Some(target.revision),
    });
    orders.actions.extend(request.predecessor.map(|old| old.action()));
    orders.waits.extend(request.delay.map(|reason| (target.id, reason)));
}

/// Chooses the agent for a request, and takes or asks for its resources.
fn choose<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    charge: &Charge,
    chosen: &mut Chosen<'a>,
    supply: &mut Supply<'a>,
    may_launch: bool,
) -> Result<Choice<'a>, WaitReason> {
    if view.context.state.security().forbids_borrowing(&view.context.stack.role) {
        return Err(WaitReason::NoPermission);
    }

    let target = request.target;
    check_other_writers(view, request)?;
    let Candidates { usable: mut agents, without_ports } = candidates(view, request, chosen, supply)?;

    let task_bytes = task_bytes(target.spec);
    supply.free_task_bytes = supply.free_task_bytes.checked_sub(task_bytes).ok_or(WaitReason::TeamShare)?;

    let takes_any = takes_any_offer(view, request);
    let mut search = |moves| best_fit(view, request, charge, &chosen.spread, supply, &mut agents, moves);
    let should_move = score::should_move(target.slot) && !takes_any;
    let found = if should_move { search(true).or_else(|_| search(false)) } else { search(false) };
    let best = match found {
        Ok(best) => best,
        Err(reason) => {
            // An earlier slot may expect the room in vain, for example because of other teams' guarantees.
            if may_launch && let Some(choice) = take_unused_offer(view, request, charge, supply, &agents) {
                return Ok(choice);
            }

            // The stack asks for offers even if nothing is free, so that it gets its share of what
            // becomes free.
            supply.ask(view.name, target, least_lacking(view, request, &agents), &agents, false);
            supply.include_new_agents(view, &agents);
            supply.demands.add(view, request, charge, &agents, None);

            let lacks_only_ports = reason == WaitReason::Resources
                && without_ports.into_iter().any(|agent| {
                    supply.fit(agent, &target.spec.template, &Held::default(), charge).err() != Some(reason)
                });
            return Err(if lacks_only_ports { WaitReason::Ports } else { reason });
        }
    };
    pull::check(view, request, &best.agent.id, &mut supply.pulls)?;

    let has_drawback = |agent: &Agent| filter::drawback(view, target, agent).is_some();
    let is_as_good = |agent: &Agent| has_drawback(best.agent) || !has_drawback(agent);
    let possible = agents.clone();
    agents.retain(|agent| agent.id == best.agent.id || (takes_any && is_as_good(agent)));
    // A job's turn in the queue is not worth a preemption that its best agent avoids.
    if !best.with_victims.contains(&best.agent.id) && !is_best_offer_overdue(view, target.slot) {
        agents.retain(|agent| !best.with_victims.contains(&agent.id));
    }
    if may_launch && let Some(choice) = take_offered(view, request, charge, supply, &agents, best.moves) {
        return Ok(choice);
    }

    if !best.lacking.is_empty() {
        supply.ask(view.name, target, best.lacking.scalars_only().quantities(), &agents, true);
        supply.include_new_agents(view, &agents);
        // An owed slot is offered exactly its size, so that must come from an agent that it accepts. A slot
        // that grows in its place needs less there than elsewhere.
        let stays = target.slot.place.as_ref().is_some_and(|place| place.agent == best.agent.id);
        let named = if charge.kind.is_owed() || stays { &agents } else { &possible };
        supply.demands.add(view, request, charge, named, Some(best.agent));
        supply.expect(best.agent, best.lacking, charge);
    }
    Ok(Choice { agent: best.agent, allocation: None })
}

/// Takes the resources of an instance from an offer that the earlier slots could not use.
fn take_unused_offer<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    charge: &Charge,
    supply: &mut Supply<'a>,
    agents: &[&'a Agent],
) -> Option<Choice<'a>> {
    let has_image = |agent: &Agent| pull::check(view, request, &agent.id, &mut BTreeSet::new()).is_ok();
    let offered: Vec<_> =
        agents.iter().copied().filter(|agent| supply.has_offer(agent) && has_image(agent)).collect();
    take_offered(view, request, charge, supply, &offered, false)
}

/// Takes the resources of an instance from the first agent on which the slot's place and the offers are
/// enough.
fn take_offered<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    charge: &Charge,
    supply: &mut Supply<'a>,
    agents: &[&'a Agent],
    moves: bool,
) -> Option<Choice<'a>> {
    let template = &request.target.spec.template;
    for &agent in agents {
        if let Some(allocation) = supply.take(agent, template, &held(view, request, agent, moves), charge) {
            return Some(Choice { agent, allocation: Some(allocation) });
        }
    }
    None
}
