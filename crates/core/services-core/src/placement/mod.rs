//! Chooses the agents of new instances.
//!
//! An instance that fits into the place of its slot starts there without an offer. For anything more, the
//! scheduler may use only what the allocator offers, like any framework. But it sees all agents, so it picks
//! the best one first, and asks for offers of only that host. If the offer does not come in time, any
//! suitable one is taken.

pub(crate) mod demand;
mod gangs;
mod score;
pub(crate) mod supply;

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    command::{InstanceLaunch, PlaceChange, StepStack},
    model::{
        Agent,
        stack::{Location, Place, ServiceSpec, Slot, StopReason, VolumeUse, WaitReason},
    },
};
use mesarch_types::{AgentId, Millis, Quantities, Resources};

use crate::{
    agents::{
        conditions, filter,
        resources::{Allocation, Held, find_port, taken_port},
    },
    context::{ServiceView, Target},
    data, job,
    orders::{ACTIONS_MAX, LAUNCHES_MAX, Orders, Request},
    placement::supply::Supply,
    pull,
    spread::Spread,
    task,
    template::checked_exposed_ports,
    unknown,
};

/// Maximum number of a service's slots for which one step chooses an agent: its launches, and those of the
/// next step.
const CHOICES_MAX: usize = 2 * LAUNCHES_MAX;
/// Time for which a slot waits for an offer of its best agent.
const BEST_AGENT_WAIT: Millis = Millis::from_secs(2);
/// Upper estimate of what a task counts in its team's share besides its template, in bytes.
const TASK_OVERHEAD_BYTES: usize = 16 * 1024;
/// Upper estimate of what each port adds to a task with its mapping, variable and instructions, in bytes.
const PORT_OVERHEAD_BYTES: usize = 128;

/// The agent for a request.
struct Choice<'a> {
    agent: &'a Agent,
    /// `None` while the slot waits for an offer.
    allocation: Option<Allocation>,
}

/// The best agent on which an instance fits.
struct Fit<'a> {
    agent: &'a Agent,
    /// The resources that the slot does not hold there yet.
    lacking: Resources,
    /// True if the slot tries to leave its agent and its dynamic ports.
    moves: bool,
    /// The candidates on which the instance would preempt borrowers.
    with_victims: BTreeSet<&'a AgentId>,
}

/// The results of a service's earlier requests in this decision.
struct Chosen<'a> {
    count: usize,
    spread: Spread<'a>,
    /// The number of instances that each agent gets besides those that it has a place for.
    added: BTreeMap<&'a AgentId, usize>,
    /// The eligible agents of slots without data, by revision.
    eligible: BTreeMap<u32, Result<Vec<&'a Agent>, WaitReason>>,
    /// The reason why all further slots of a revision wait, if they are
    /// [interchangeable](is_interchangeable).
    blocked: BTreeMap<u32, WaitReason>,
    /// The revisions whose first instance is about to report the digest of its image.
    resolving: Vec<u32>,
}

impl<'a> Chosen<'a> {
    fn new(view: &ServiceView<'a>, requests: &[Request<'a>]) -> Self {
        Self {
            count: 0,
            spread: Spread::without(view, &requests.iter().map(|request| request.target.id).collect()),
            added: BTreeMap::new(),
            eligible: BTreeMap::new(),
            blocked: BTreeMap::new(),
            resolving: revisions_resolving_image(view),
        }
    }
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
    gangs::place(view, &mut requests, orders, supply, step);
    if requests.is_empty() {
        return;
    }
    requests.sort_by_key(|request| request.target.slot.place.is_none());

    let mut chosen = Chosen::new(view, &requests);
    for request in requests {
        let target = request.target;
        let may_launch = step.launches.len() < LAUNCHES_MAX;
        let result = check_turn(view, target, &chosen)
            .and_then(|()| choose(view, request, &mut chosen, supply, may_launch));
        match result {
            Ok(choice) => {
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

/// Returns true if a slot has no place, agent or data of its own.
fn is_interchangeable(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    target.slot.place.is_none()
        && target.slot.agent.is_none()
        && !data::slot_needs_anonymous_volumes(view, target)
        && data::refusal(view, target).is_none()
}

/// Fails if the results of earlier requests make a slot wait.
fn check_turn(view: &ServiceView<'_>, target: Target<'_>, chosen: &Chosen<'_>) -> Result<(), WaitReason> {
    if let Some(reason) = chosen.blocked.get(&target.revision)
        && is_interchangeable(view, target)
    {
        Err(*reason)
    } else if chosen.resolving.contains(&target.revision) {
        Err(WaitReason::Digest)
    } else if chosen.count >= CHOICES_MAX {
        Err(WaitReason::OtherSlots)
    } else {
        Ok(())
    }
}

/// Launches the instance. If a predecessor must stop first, takes the place of the instance and retires that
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
    let Some(predecessor) = request.predecessor else {
        step.launches.push(launch(view, request, agent, allocation, step.launches.len(), None));
        return;
    };

    let resources = held(view, request, agent, false).resources.saturating_add(&allocation.lacking);
    let place =
        Place { agent: agent.id.clone(), resources: resources.allocated_to(&view.context.stack.role) };
    step.places.push(PlaceChange {
        service: view.name.to_owned(),
        slot: target.id,
        place: Some(place),
        successor: Some(target.revision),
    });
    orders.actions.push(predecessor.action());
}

/// Lets the further choices of this decision see that a slot goes to an agent.
fn record_choice<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    choice: &Choice<'a>,
    chosen: &mut Chosen<'a>,
    supply: &mut Supply<'a>,
) {
    let target = request.target;
    let agent = choice.agent;
    chosen.count += 1;

    // A slot whose offer is overdue must not keep the others from resolving the image.
    let is_stuck = view.spec.is_global && choice.allocation.is_none() && takes_any_offer(view, request);
    if lacks_digest(view, target.spec) && !is_stuck {
        chosen.resolving.push(target.revision);
    }

    chosen.spread.add(target.id, agent);
    supply.choose_ports(agent, &target.spec.template);

    // A vacant place, or a predecessor that stops first, already counts for the limit per agent.
    let positions = view.slots_on(&agent.id).iter().filter(|slot| **slot == target.id).count();
    let staying = view
        .members(target.id)
        .filter(|member| request.predecessor.is_none() && member.instance.agent == agent.id);
    if positions == staying.count() {
        *chosen.added.entry(&agent.id).or_default() += 1;
    }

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
    if view.context.state.security().forbids_borrowing(&view.context.stack.role) {
        return Err(WaitReason::NoPermission);
    }

    let target = request.target;
    check_other_writers(view, request)?;
    let mut agents = candidates(view, request, chosen, supply)?;

    let task_bytes = task_bytes(target.spec);
    supply.free_task_bytes = supply.free_task_bytes.checked_sub(task_bytes).ok_or(WaitReason::TeamShare)?;

    let takes_any = takes_any_offer(view, request);
    let mut search = |moves| best_fit(view, request, &chosen.spread, supply, &mut agents, moves);
    let should_move = score::should_move(target.slot) && !takes_any;
    let found = if should_move { search(true).or_else(|_| search(false)) } else { search(false) };
    let best = match found {
        Ok(best) => best,
        Err(reason) => {
            // The stack asks for offers even if nothing is free, so that it gets its share of what
            // becomes free.
            supply.ask(view.name, target, least_lacking(view, request, &agents), &agents, false);
            supply.include_new_agents(view, &agents);
            supply.longest_wait.consider(view, request, &agents);
            return Err(reason);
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
    if may_launch && let Some(choice) = take_offered(view, request, supply, &agents, best.moves) {
        return Ok(choice);
    }

    if !best.lacking.is_empty() {
        supply.ask(view.name, target, best.lacking.scalars_only().quantities(), &agents, true);
        supply.include_new_agents(view, &agents);
        supply.longest_wait.consider(view, request, &possible);
        supply.expect(best.agent, best.lacking);
    }
    Ok(Choice { agent: best.agent, allocation: None })
}

/// Upper estimate of what a task counts in its team's share, in bytes.
fn task_bytes(spec: &ServiceSpec) -> usize {
    let template = &spec.template;
    let port_count = template.ports.len() + checked_exposed_ports(template).len();
    template.task_bytes() + TASK_OVERHEAD_BYTES + port_count * PORT_OVERHEAD_BYTES
}

/// Fails if a task outside of a slot may still write its data, or has written other data.
fn check_other_writers(view: &ServiceView<'_>, request: Request<'_>) -> Result<(), WaitReason> {
    if data::awaited_agent(view, request.target).is_some() {
        return Err(WaitReason::Unreachable);
    }

    // Two services that exchange their volumes must both be able to stop.
    let awaits_handover = request.predecessor.is_none() && data::awaits_handover(view, request.target);
    if awaits_handover || unknown::has_writer(view, request.target) {
        return Err(WaitReason::Predecessor);
    }

    if unknown::stranded_volume(view, request.target).is_some()
        || unknown::bypassed_volume(view, request.target).is_some()
    {
        return Err(WaitReason::Consent);
    }
    Ok(())
}

/// Sorts the agents by their scores, and returns the first on which the instance fits. Fails with the reason
/// that is nearest to a start.
fn best_fit<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    spread: &Spread<'a>,
    supply: &mut Supply<'a>,
    agents: &mut [&'a Agent],
    moves: bool,
) -> Result<Fit<'a>, WaitReason> {
    let target = request.target;
    let mut with_victims = BTreeSet::new();
    for agent in agents.iter().copied().filter(|agent| agent.has_borrowers()) {
        if supply.preempts(agent, &target.spec.template, &held(view, request, agent, moves)) {
            with_victims.insert(&agent.id);
        }
    }

    let preempts = |agent: &Agent| with_victims.contains(&agent.id);
    let is_home = |agent: &Agent| is_own(view, request, agent) || data::has_unbound_copy(view, target, agent);
    let is_avoided = |agent: &Agent| is_home(agent) == moves;
    score::rank(view, target, spread, agents, is_avoided, preempts, |agent| supply.has_offer(agent));

    let mut nearest = WaitReason::Resources;
    for agent in agents.iter().copied() {
        match supply.fit(agent, &target.spec.template, &held(view, request, agent, moves)) {
            Ok(allocation) => return Ok(Fit { agent, lacking: allocation.lacking, moves, with_victims }),
            Err(reason) if reason.severity() > nearest.severity() => nearest = reason,
            Err(_) => {}
        }
    }
    Err(nearest)
}

/// The least amount of each resource that a slot lacks on any of these agents.
fn least_lacking(view: &ServiceView<'_>, request: Request<'_>, agents: &[&Agent]) -> Quantities {
    let needed = &request.target.spec.template.resources;
    let own = agents.iter().map(|agent| held(view, request, agent, false).resources.quantities());
    own.fold(needed.clone(), |least, own| least.min(&needed.saturating_sub(&own)))
}

/// Takes the resources of an instance from the first agent on which the slot's place and the offers are
/// enough.
fn take_offered<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    supply: &mut Supply<'a>,
    agents: &[&'a Agent],
    moves: bool,
) -> Option<Choice<'a>> {
    let template = &request.target.spec.template;
    for &agent in agents {
        if let Some(allocation) = supply.take(agent, template, &held(view, request, agent, moves)) {
            return Some(Choice { agent, allocation: Some(allocation) });
        }
    }
    None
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
    let has_agent = target.slot.agent.is_some() || data::refusal(view, target).is_some();
    let agents = if !has_agent && data::slot_volumes(view, target).is_empty() {
        chosen.eligible.entry(target.revision).or_insert_with(eligible).clone()?
    } else {
        eligible()?
    };

    // An instance that leaves because of a drawback stays until it has a better place.
    let must_leave = request.defect.is_some_and(StopReason::is_drawback);
    let agents = filter::narrow(agents, WaitReason::NoAgent, |agent| {
        !(must_leave && filter::drawback(view, target, agent).is_some())
    })?;
    let agents = filter::narrow(agents, WaitReason::LimitPerAgent, |agent| {
        let added = chosen.added.get(&agent.id).copied().unwrap_or_default();
        filter::free_positions(view, target, &agent.id, request.predecessor.is_some()) > added
    })?;
    filter::narrow(agents, WaitReason::Ports, |agent| {
        !supply.has_chosen_port(agent, &target.spec.template) && taken_port(view, target, agent).is_none()
    })
}

/// Returns true if the slot has room on this agent, now or after the end of its predecessor.
fn is_own(view: &ServiceView<'_>, request: Request<'_>, agent: &Agent) -> bool {
    let context = view.context;
    request.predecessor.is_some_and(|old| old.member.instance.agent == agent.id)
        || context.state.vacant_resources(context.stack, view.name, request.target.id, agent).is_some()
}

/// The resources that a slot has on an agent for its next instance. A slot that `moves` takes other dynamic
/// ports.
fn held(view: &ServiceView<'_>, request: Request<'_>, agent: &Agent, moves: bool) -> Held {
    if !is_own(view, request, agent) {
        return Held::default();
    }

    let stack = view.context.stack;
    let vacant = if agent.ledger.is_overcommitted() {
        None
    } else {
        view.context.state.vacant_resources(stack, view.name, request.target.id, agent)
    };
    let old = request
        .predecessor
        .and_then(|old| view.task(old.member))
        .filter(|task| task.agent == agent.id && !task.state.is_terminal());
    let released = old.map(|task| task.spec.resources.without_allocation());
    let resources = Resources::sum(vacant.into_iter().chain(&released));

    // Another service may wait for a fixed port that this one has left.
    let specs = stack.revisions.values().filter_map(|revision| revision.services.get(view.name));
    let fixed = specs
        .flat_map(|spec| &spec.template.ports)
        .filter_map(|port| find_port(&resources, Some(port.host?), 0));
    let mut dynamic_ports = if moves { Resources::default() } else { resources.non_scalars() };
    for (_, port) in fixed {
        dynamic_ports = dynamic_ports.saturating_sub(&port);
    }

    Held { resources, dynamic_ports }
}

/// Returns true if the slot has waited long enough for its best agent.
fn takes_any_offer(view: &ServiceView<'_>, request: Request<'_>) -> bool {
    // A job that declined the offer for which it has queued would lose its turn.
    let lacked_room =
        matches!(request.target.slot.wait, Some((WaitReason::Resources | WaitReason::Quota, _)));
    if lacked_room && job::waits_in_queue(view) {
        return true;
    }

    is_best_offer_overdue(view, request.target.slot)
}

fn is_best_offer_overdue(view: &ServiceView<'_>, slot: &Slot) -> bool {
    demand::would_lose_hold(view)
        || best_offer_deadline(slot).is_some_and(|deadline| view.context.is_due(deadline))
}

/// The cluster time until which a slot accepts only an offer of its best agent.
pub(crate) fn best_offer_deadline(slot: &Slot) -> Option<Millis> {
    let Some((WaitReason::Offer, since)) = slot.wait else { return None };
    Some(since.saturating_add(BEST_AGENT_WAIT))
}

fn launch(
    view: &ServiceView<'_>,
    request: Request<'_>,
    agent: &Agent,
    allocation: Allocation,
    position: usize,
    gang: Option<&task::Rendezvous<'_>>,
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
        keeps_anonymous_volumes: data::keeps_anonymous_volumes(target.spec, target.id.number),
    };

    let position = u8::try_from(position).expect("a step has at most 100 launches");
    launch.overlay = task::overlay(view.context, target.spec, &launch, position, gang).into();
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
