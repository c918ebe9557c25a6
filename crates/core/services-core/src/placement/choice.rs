//! The steps from a request to a launch that single instances and gangs have in common.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    command::InstanceLaunch,
    model::{
        Agent,
        stack::{Location, ServiceSpec, Slot, StopReason, VolumeUse, WaitReason},
    },
};
use mesarch_types::{AgentId, Millis, Quantities, Resources};

use crate::{
    agents::{
        conditions, filter,
        resources::{Allocation, taken_port},
    },
    context::ServiceView,
    data,
    orders::Request,
    placement::{
        charge::Charge,
        demand,
        held::{held, is_own},
        score,
        supply::Supply,
    },
    queue, retries,
    spread::Spread,
    task,
    template::checked_exposed_ports,
    unknown,
};

/// Time for which a slot waits for an offer of its best agent.
const BEST_AGENT_WAIT: Millis = Millis::from_secs(2);
/// Upper estimate of what a task counts in its team's share besides its template, in bytes.
const TASK_OVERHEAD_BYTES: usize = 16 * 1024;
/// Upper estimate of what each port adds to a task with its mapping, variable and instructions, in bytes.
const PORT_OVERHEAD_BYTES: usize = 128;

/// The agent for a request.
pub(super) struct Choice<'a> {
    pub(super) agent: &'a Agent,
    /// `None` while the slot waits for an offer.
    pub(super) allocation: Option<Allocation>,
}

/// The best agent on which an instance fits.
pub(super) struct Fit<'a> {
    pub(super) agent: &'a Agent,
    /// The resources that the slot does not hold there yet.
    pub(super) lacking: Resources,
    /// True if the slot tries to leave its agent and its dynamic ports.
    pub(super) moves: bool,
    /// The candidates on which the instance would preempt borrowers.
    pub(super) with_victims: BTreeSet<&'a AgentId>,
}

/// The results of a service's earlier requests in this decision.
pub(super) struct Chosen<'a> {
    pub(super) count: usize,
    pub(super) spread: Spread<'a>,
    /// The quota that the rollout owns, and that no earlier request needs.
    pub(super) spare_quota: Quantities,
    /// The number of instances that each agent gets besides those that it has a place for.
    added: BTreeMap<&'a AgentId, usize>,
    /// The eligible agents of slots without data, by revision.
    eligible: BTreeMap<u32, Result<Vec<&'a Agent>, WaitReason>>,
    /// The reason why all further slots of a revision wait, if they are
    /// interchangeable.
    pub(super) blocked: BTreeMap<u32, WaitReason>,
    /// The revisions whose first instance is about to report the digest of its image.
    pub(super) resolving: Vec<u32>,
}

impl<'a> Chosen<'a> {
    pub(super) fn new(view: &ServiceView<'a>, requests: &[Request<'a>]) -> Self {
        Self {
            count: 0,
            spread: Spread::without(view, &requests.iter().map(|request| request.target.id).collect()),
            spare_quota: view.context.state.spare_quota(view.context.stack, view.name),
            added: BTreeMap::new(),
            eligible: BTreeMap::new(),
            blocked: BTreeMap::new(),
            resolving: revisions_resolving_image(view),
        }
    }
}

/// Lets the further choices of this decision see that a slot goes to an agent.
pub(super) fn record_choice<'a>(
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

/// Upper estimate of what a task counts in its team's share, in bytes.
pub(super) fn task_bytes(spec: &ServiceSpec) -> usize {
    let template = &spec.template;
    let port_count = template.ports.len() + checked_exposed_ports(template).len();
    template.task_bytes() + TASK_OVERHEAD_BYTES + port_count * PORT_OVERHEAD_BYTES
}

/// Fails if a task outside of a slot may still write its data, or has written other data.
pub(super) fn check_other_writers(view: &ServiceView<'_>, request: Request<'_>) -> Result<(), WaitReason> {
    if data::awaited_agent(view, request.target).is_some() {
        return Err(WaitReason::Unreachable);
    }

    // Two services that exchange their volumes must both be able to stop.
    let awaits_handover = request.predecessor.is_none() && data::awaits_handover(view, request.target);
    if awaits_handover
        || data::is_handed_over(view, request.target)
        || unknown::has_writer(view, request.target)
    {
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
pub(super) fn best_fit<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    charge: &Charge,
    spread: &Spread<'a>,
    supply: &mut Supply<'a>,
    agents: &mut [&'a Agent],
    moves: bool,
) -> Result<Fit<'a>, WaitReason> {
    let target = request.target;
    let mut with_victims = BTreeSet::new();
    for agent in agents.iter().copied().filter(|agent| agent.has_borrowers()) {
        if supply.preempts(agent, &target.spec.template, &held(view, request, agent, moves), charge) {
            with_victims.insert(&agent.id);
        }
    }

    let preempts = |agent: &Agent| with_victims.contains(&agent.id);
    let is_home = |agent: &Agent| is_own(view, request, agent) || data::has_unbound_copy(view, target, agent);
    let is_avoided = |agent: &Agent| is_home(agent) == moves;
    score::rank(view, target, spread, agents, is_avoided, preempts, |agent| supply.has_offer(agent));

    let mut nearest = WaitReason::Resources;
    for agent in agents.iter().copied() {
        match supply.fit(agent, &target.spec.template, &held(view, request, agent, moves), charge) {
            Ok(allocation) => return Ok(Fit { agent, lacking: allocation.lacking, moves, with_victims }),
            Err(reason) if reason.severity() > nearest.severity() => nearest = reason,
            Err(_) => {}
        }
    }
    Err(nearest)
}

/// The agents that pass all filters but that of ports.
pub(super) struct Candidates<'a> {
    /// Never empty.
    pub(super) usable: Vec<&'a Agent>,
    /// The agents on which another service, or the agent itself, has a fixed port of the slot.
    pub(super) without_ports: Vec<&'a Agent>,
}

/// Applies all filters.
pub(super) fn candidates<'a>(
    view: &ServiceView<'a>,
    request: Request<'a>,
    chosen: &mut Chosen<'a>,
    supply: &Supply<'a>,
) -> Result<Candidates<'a>, WaitReason> {
    let target = request.target;
    let eligible = || filter::eligible(view, target, &supply.planned);
    let has_agent = target.slot.agent.is_some() || data::refusal(view, target).is_some();
    let agents = if !has_agent && data::slot_volumes(view, target).is_empty() {
        chosen.eligible.entry(target.revision).or_insert_with(eligible).clone()?
    } else {
        eligible()?
    };

    let avoided = retries::avoided_agents(view, target);
    let agents = filter::narrow(agents, WaitReason::Resources, |agent| !avoided.contains(&agent.id))?;

    // An instance that leaves because of a drawback stays until it has a better place.
    let must_leave = request.defect.is_some_and(StopReason::is_drawback);
    let agents = filter::narrow(agents, WaitReason::NoAgent, |agent| {
        !(must_leave && filter::drawback(view, target, agent).is_some())
    })?;
    let agents = filter::narrow(agents, WaitReason::LimitPerAgent, |agent| {
        let added = chosen.added.get(&agent.id).copied().unwrap_or_default();
        filter::free_positions(view, target, &agent.id, request.predecessor.is_some()) > added
    })?;
    let has_ports = |agent: &'a Agent| {
        !supply.has_chosen_port(agent, &target.spec.template) && taken_port(view, target, agent).is_none()
    };
    let (usable, without_ports): (Vec<_>, Vec<_>) = agents.into_iter().partition(|agent| has_ports(agent));
    if usable.is_empty() { Err(WaitReason::Ports) } else { Ok(Candidates { usable, without_ports }) }
}

/// Returns true if the slot has waited long enough for its best agent.
pub(super) fn takes_any_offer(view: &ServiceView<'_>, request: Request<'_>) -> bool {
    // A job that declined the offer for which it has queued would lose its turn.
    let lacked_room =
        matches!(request.target.slot.wait, Some((WaitReason::Resources | WaitReason::Quota, _)));
    if lacked_room && queue::waits_in_queue(view) {
        return true;
    }

    is_best_offer_overdue(view, request.target.slot)
}

pub(super) fn is_best_offer_overdue(view: &ServiceView<'_>, slot: &Slot) -> bool {
    demand::would_lose_hold(view)
        || best_offer_deadline(slot).is_some_and(|deadline| view.context.is_due(deadline))
}

/// The cluster time until which a slot accepts only an offer of its best agent.
pub(crate) fn best_offer_deadline(slot: &Slot) -> Option<Millis> {
    let Some((WaitReason::Offer, since)) = slot.wait else { return None };
    Some(since.saturating_add(BEST_AGENT_WAIT))
}

pub(super) fn launch(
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
    spec.template.image().is_some() && view.context.stack.launch_digest(view.name, &spec.template).is_none()
}

/// The revisions whose first instance is about to report the digest of its image.
fn revisions_resolving_image(view: &ServiceView<'_>) -> Vec<u32> {
    let instances = view.in_service().map(|member| member.instance);
    let starting = instances.filter(|instance| {
        !instance.has_run && view.context.state.agent(&instance.agent).is_some_and(Agent::is_present)
    });
    let revisions: BTreeSet<u32> = starting
        .filter(|instance| !conditions::is_stranded(view, instance))
        .map(|instance| instance.revision)
        .collect();
    revisions.into_iter().filter(|revision| lacks_digest(view, view.spec_in(*revision))).collect()
}
