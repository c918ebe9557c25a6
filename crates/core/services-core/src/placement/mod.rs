//! Chooses the agents of new instances.
//!
//! An instance that fits into the place of its slot starts there without an offer. For anything more, the scheduler may use only what
//! the allocator offers, like any framework. But it sees all agents, so it picks the best one first, and asks for offers of only that
//! host. If the offer does not come in time, any suitable one is taken.

pub(crate) mod conditions;
mod explain;
pub(crate) mod filter;
mod score;
mod supply;

use std::collections::BTreeMap;

use mesarch_state::{
    command::{InstanceLaunch, PlaceChange, StepStack},
    model::{
        Agent,
        stack::{Location, Place, ServiceSpec, StopReason, VolumeUse, WaitReason},
    },
};
use mesarch_types::{AgentId, Millis, Resources};

pub(crate) use explain::explain_wait;
pub use explain::{explain, single_point_of_failure};
use score::Spread;
pub(crate) use supply::Supply;
use supply::{Allocation, Held, find_port};

use crate::{
    budget::{Orders, Request},
    context::ServiceView,
    data,
    decision::ACTIONS_MAX,
    task,
};

/// Maximum number of launches in one step.
const LAUNCHES_MAX: usize = 100;
/// Maximum number of a service's slots for which one step chooses an agent: its launches, and those of the next step.
const CHOICES_MAX: usize = 2 * LAUNCHES_MAX;
/// Time for which a slot waits for an offer of its best agent.
const BEST_AGENT_WAIT: Millis = Millis::from_secs(2);
/// Upper estimate of what a task counts in its team's share besides its template, in bytes.
const TASK_OVERHEAD_BYTES: usize = 16 * 1024;

/// The agent for a request.
struct Choice<'a> {
    agent: &'a Agent,
    /// `None` while the slot waits for an offer.
    allocation: Option<Allocation>,
}

/// The results of a service's earlier requests in this decision.
struct Chosen<'a> {
    spread: Spread<'a>,
    /// The number of instances that each agent gets besides those that it has a place for.
    added: BTreeMap<&'a AgentId, usize>,
    /// The eligible agents of slots without data, by revision.
    eligible: BTreeMap<u32, Result<Vec<&'a Agent>, WaitReason>>,
}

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
    if requests.is_empty() {
        return;
    }
    requests.sort_by_key(|request| request.target.slot.place.is_none());
    let mut chosen =
        Chosen { spread: Spread::new(view, &requests), added: BTreeMap::new(), eligible: BTreeMap::new() };
    let mut resolving = revisions_resolving_image(view);
    // A reason that holds for all further slots of a revision that have neither a place nor an agent of their own.
    let mut blocked = BTreeMap::new();
    let mut choices = 0;
    for request in requests {
        let target = request.target;
        let is_like_others = target.slot.place.is_none()
            && target.slot.agent.is_none()
            && !view.keeps_anonymous_volumes(target);
        let result = match blocked.get(&target.revision).filter(|_| is_like_others) {
            Some(reason) => Err(*reason),
            None if resolving.contains(&target.revision) => Err(WaitReason::Digest),
            None if choices >= CHOICES_MAX => Err(WaitReason::OtherSlots),
            None => choose(view, request, &mut chosen, supply, step.launches.len() < LAUNCHES_MAX),
        };
        let Choice { agent, allocation } = match result {
            Ok(choice) => choice,
            Err(reason) => {
                blocked.extend(is_like_others.then_some((target.revision, reason)));
                orders.waits.insert(target.id, reason);
                continue;
            }
        };
        choices += 1;
        record_choice(view, request, agent, &mut chosen, supply);
        // A slot whose offer is overdue must not keep the others from resolving the image.
        let is_stuck = view.spec.is_global && allocation.is_none() && takes_any_offer(view, request);
        resolving.extend((lacks_digest(view, target.spec) && !is_stuck).then_some(target.revision));
        match (allocation, request.predecessor) {
            (None, _) => drop(orders.waits.insert(target.id, WaitReason::Offer)),
            (Some(allocation), None) => {
                step.launches.push(launch(view, request, agent, allocation, step.launches.len()))
            }
            (Some(allocation), Some(predecessor)) => {
                let resources =
                    held(view, request, agent, false).resources.saturating_add(&allocation.lacking);
                let place = Place {
                    agent: agent.id.clone(),
                    resources: resources.allocated_to(&view.context.stack.role),
                };
                let service = view.name.to_owned();
                step.places.push(PlaceChange {
                    service,
                    slot: target.id,
                    place: Some(place),
                    successor: Some(target.revision),
                });
                orders.actions.push(predecessor.action());
            }
        }
    }
}

/// Lets the further choices of this decision see that a slot goes to an agent.
fn record_choice<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    agent: &'a Agent,
    chosen: &mut Chosen<'a>,
    supply: &mut Supply<'a>,
) {
    let target = request.target;
    chosen.spread.add(agent);
    let positions = view.slots_on(&agent.id).iter().filter(|slot| **slot == target.id).count();
    let staying = view
        .members(target.id)
        .filter(|member| request.predecessor.is_none() && member.instance.agent == agent.id);
    *chosen.added.entry(&agent.id).or_default() += usize::from(positions == staying.count());
    let own = view.context.stack.mounted_volumes(target.spec).filter(|(_, usage)| *usage == VolumeUse::Own);
    if !target.spec.is_global {
        supply.planned.extend(own.map(|(id, _)| (id, Location::Planned(agent.id.clone()))));
    }
}

/// Chooses the agent for a request, and takes or asks for its resources.
fn choose<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    chosen: &mut Chosen<'a>,
    supply: &mut Supply<'a>,
    may_launch: bool,
) -> Result<Choice<'a>, WaitReason> {
    let target = request.target;
    let template = &target.spec.template;
    // Two services that exchange their volumes must both be able to stop.
    let awaits_handover = request.predecessor.is_none() && data::awaits_handover(view, target);
    if awaits_handover || data::has_unknown_writer(view, target) {
        return Err(WaitReason::Predecessor);
    }
    let mut agents = candidates(view, request, chosen, supply)?;
    supply.free_task_bytes = supply
        .free_task_bytes
        .checked_sub(template.task.len() + TASK_OVERHEAD_BYTES)
        .ok_or(WaitReason::TeamShare)?;
    let takes_any = takes_any_offer(view, request);
    let mut search = |moves: bool| {
        let is_avoided = |agent: &Agent| is_own(view, request, agent) == moves;
        score::rank(view, target.slot, &chosen.spread, &mut agents, is_avoided, |agent| {
            supply.has_offer(agent)
        });
        let mut nearest = WaitReason::Resources;
        for agent in &agents {
            match supply.fit(agent, template, &held(view, request, agent, moves)) {
                Ok(allocation) => return Ok((*agent, allocation.lacking, moves)),
                Err(reason) => nearest = nearest.max(reason),
            }
        }
        Err(nearest)
    };
    let moves = score::should_move(target.slot) && !takes_any;
    let found = if moves { search(true).or_else(|_| search(false)) } else { search(false) };
    // The stack asks for offers even if nothing is free, so that it gets its share of what becomes free.
    let (best, lacking, moves) = found.inspect_err(|_| {
        let own = agents.iter().map(|agent| held(view, request, agent, false).resources.quantities());
        let size = own
            .fold(template.resources.clone(), |size, own| size.min(&template.resources.saturating_sub(&own)));
        supply.ask(view.name, target, size, &agents, false)
    })?;
    // Machines that go down soon are only the last resort.
    agents.retain(|agent| {
        agent.id == best.id
            || takes_any && (filter::is_going_down(view, best) || !filter::is_going_down(view, agent))
    });
    let mut acceptable = agents.iter().filter(|_| may_launch);
    if let Some((agent, allocation)) = acceptable
        .find_map(|agent| Some((*agent, supply.take(agent, template, &held(view, request, agent, moves))?)))
    {
        return Ok(Choice { agent, allocation: Some(allocation) });
    }
    if !lacking.is_empty() {
        supply.ask(view.name, target, lacking.scalars_only().quantities(), &agents, true);
        supply.expect(best, lacking);
    }
    Ok(Choice { agent: best, allocation: None })
}

/// Applies all filters. Returns at least one agent.
fn candidates<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    chosen: &mut Chosen<'a>,
    supply: &Supply<'a>,
) -> Result<Vec<&'a Agent>, WaitReason> {
    let target = request.target;
    let eligible = || filter::eligible(view, target, &supply.planned);
    let agents = if target.slot.agent.is_none() && view.volumes(target).is_empty() {
        chosen.eligible.entry(target.revision).or_insert_with(eligible).clone()?
    } else {
        eligible()?
    };
    // An instance that leaves for maintenance stays until it has a better place.
    let must_leave = request.defect == Some(StopReason::Maintenance);
    let agents = filter::narrow(agents, WaitReason::NoAgent, |agent| {
        !(must_leave && filter::is_going_down(view, agent))
    })?;
    filter::narrow(agents, WaitReason::LimitPerAgent, |agent| {
        let added = chosen.added.get(&agent.id).copied().unwrap_or_default();
        filter::free_positions(view, target, &agent.id, request.predecessor.is_some()) > added
    })
}

/// Returns true if the slot has room on this agent, now or after the end of its predecessor.
fn is_own(view: &ServiceView<'_>, request: Request<'_>, agent: &Agent) -> bool {
    let context = view.context;
    request.predecessor.is_some_and(|old| old.member.instance.agent == agent.id)
        || context.state.vacant_resources(context.stack, view.name, request.target.id, agent).is_some()
}

/// The resources that a slot has on an agent for its next instance. A slot that `moves` takes other dynamic ports.
fn held(view: &ServiceView<'_>, request: Request<'_>, agent: &Agent, moves: bool) -> Held {
    if !is_own(view, request, agent) {
        return Held::default();
    }
    let stack = view.context.stack;
    let vacant = view.context.state.vacant_resources(stack, view.name, request.target.id, agent);
    let old = request
        .predecessor
        .and_then(|old| view.task(old.member))
        .filter(|task| task.agent == agent.id && !task.state.is_terminal());
    let released = old.map(|task| task.spec.resources.without_allocation());
    let resources =
        Resources::sum(vacant.filter(|_| !agent.ledger.is_overcommitted()).into_iter().chain(&released));
    // Another service may wait for a fixed port that this one has left.
    let specs = stack.revisions.values().filter_map(|revision| revision.services.get(view.name));
    let fixed = specs
        .flat_map(|spec| &spec.template.ports)
        .filter_map(|port| find_port(&resources, Some(port.host?), 0));
    let ports = if moves { Resources::default() } else { resources.non_scalars() };
    Held { dynamic_ports: fixed.fold(ports, |ports, (_, fixed)| ports.saturating_sub(&fixed)), resources }
}

/// Returns true if the slot has waited long enough for its best agent.
fn takes_any_offer(view: &ServiceView<'_>, request: Request<'_>) -> bool {
    let wait = request.target.slot.wait;
    matches!(wait, Some((WaitReason::Offer, since)) if view.context.is_due(since.saturating_add(BEST_AGENT_WAIT)))
}

fn launch(
    view: &ServiceView<'_>,
    request: Request<'_>,
    agent: &Agent,
    allocation: Allocation,
    position: usize,
) -> InstanceLaunch {
    let target = request.target;
    let mut launch = InstanceLaunch {
        service: view.name.to_owned(),
        slot: target.id,
        revision: target.revision,
        agent: agent.id.clone(),
        resources: allocation.resources.allocated_to(&view.context.stack.role),
        ports: allocation.ports,
        overlay: Default::default(),
        keeps_anonymous_volumes: view.keeps_anonymous_volumes(target),
    };
    let position = u8::try_from(position).expect("a step has at most 100 launches");
    launch.overlay = task::overlay(view.context, target.spec, &launch, position).into();
    launch
}

fn lacks_digest(view: &ServiceView<'_>, spec: &ServiceSpec) -> bool {
    !view.context.stack.digests.contains_key(&spec.template.image_key) && spec.template.image().is_some()
}

/// The revisions whose first instance is about to report the digest of its image.
fn revisions_resolving_image(view: &ServiceView<'_>) -> Vec<u32> {
    let instances = view.in_service().map(|member| member.instance);
    let starting = instances.filter(|instance| {
        !instance.has_run && view.context.state.agent(&instance.agent).is_some_and(Agent::is_present)
    });
    starting
        .filter(|instance| !conditions::is_stranded(view, instance))
        .map(|instance| instance.revision)
        .filter(|revision| lacks_digest(view, view.spec_in(*revision)))
        .collect()
}
