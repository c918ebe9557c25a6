//! Compares one claim with the present room and quota: which agents it tries, and what it can get there.

use mesarch_types::{Demand, Quantities, Resources};

use crate::{
    accounting::Accounting,
    allocation_cycle::remainder,
    claims::Claim,
    filter::blocked_until,
    index::{AgentIx, ClientIx},
    quota::{QuotaBounds, counts},
    room::{excess, fits_on, take_up_to},
};

/// Maximum number of agents besides its own that a claim tries in one plan. The later stages offer the rest.
const OTHER_AGENTS_MAX: usize = 1024;

/// The known agents of a hold, once for each task.
pub(super) fn places_of(accounting: &Accounting, claim: &Claim) -> Vec<AgentIx> {
    accounting.agents.find_all(claim.places())
}

/// The known agents that a demand names.
pub(crate) fn named_agents(accounting: &Accounting, claim: &Claim) -> Vec<AgentIx> {
    accounting.agents.find_all(claim.demand.agents.iter().flatten())
}

/// The agents of a claim's hold, and then the others that have changed, each once.
pub(super) fn agents_to_try(accounting: &Accounting, claim: &Claim) -> Vec<AgentIx> {
    let mut agents = places_of(accounting, claim);
    agents.dedup();

    let mut others = if claim.demand.agents.is_some() {
        named_agents(accounting, claim)
    } else {
        accounting.agents.dirty.ones().take(OTHER_AGENTS_MAX).map(AgentIx).collect()
    };
    others.retain(|agent_ix| accounting.agents.may_have_changed(*agent_ix) && !agents.contains(agent_ix));
    agents.append(&mut others);
    agents
}

/// The most that a claim may get now under its limit and the guarantees of other roles. Resources without an
/// entry are unlimited.
pub(super) fn quota_of_claim(accounting: &Accounting, claim: &Claim) -> Quantities {
    bounds_of_claim(accounting, claim).target(&accounting.kinds).unwrap_or_default()
}

pub(super) fn bounds_of_claim(accounting: &Accounting, claim: &Claim) -> QuotaBounds {
    let demand = &claim.demand;
    let granted =
        |kind| demand.granted.get(accounting.kinds.name(kind)).0.saturating_mul(demand.tasks.into());
    accounting.quotas.room_with_guarantee(accounting.clients.get(claim.key.client).quota, granted)
}

/// Returns true if the demand allows an agent, and one task fits into this `room` of the agent.
pub(super) fn fits_now(
    accounting: &Accounting,
    demand: &Demand,
    agent_ix: AgentIx,
    room: &Resources,
) -> bool {
    let agent = &accounting.agents.slots[agent_ix];
    demand.allows(&agent.id) && fits_on(demand, agent.total(), room)
}

/// Returns true if an offer to a client meets one of its demands.
pub(crate) fn meets(
    accounting: &Accounting,
    client: ClientIx,
    demand: &Demand,
    agent_ix: AgentIx,
    resources: &Resources,
) -> bool {
    // The minimum offers of a framework are alternatives, but a stack also gets offers for other slots.
    !accounting.clients.is_stack(client) || fits_now(accounting, demand, agent_ix, resources)
}

/// Returns true if the claim is for a slot that owns quota, and could start in these resources of an agent.
pub(crate) fn slot_could_start(
    accounting: &Accounting,
    claim: &Claim,
    agent_ix: AgentIx,
    resources: &Resources,
) -> bool {
    !claim.demand.granted.is_empty()
        && fits_now(accounting, &claim.demand, agent_ix, resources)
        && excess(&claim.demand.size, &quota_of_claim(accounting, claim)).is_empty()
}

/// Returns the resources for one more task of a stack's claim beside `earlier` ones, if the agent may be
/// offered and the quota `bounds` allow that. The first task gets all ports, among which the stack chooses.
pub(super) fn room_for_task(
    accounting: &Accounting,
    claim: &Claim,
    agent_ix: AgentIx,
    earlier: &Resources,
    bounds: &Quantities,
) -> Option<Resources> {
    let demand = &claim.demand;
    let agent = &accounting.agents.slots[agent_ix];
    if !accounting.is_offerable(agent_ix) || !demand.allows(&agent.id) {
        return None;
    }

    // Stacks do not use the volumes and disks of frameworks.
    let free = accounting.free_for(&claim.role, agent_ix);
    let room = free.filter(|resource| resource.disk.is_none()).saturating_sub(earlier);
    if !fits_on(demand, agent.total(), &room)
        || accounting.eligibility(agent_ix, accounting.now).admit(claim.key.client).is_err()
    {
        return None;
    }

    let task = &take_up_to(&demand.size, &room) + &room.non_scalars();
    let is_declined =
        blocked_until(agent, &accounting.clients, claim.key.client, &(earlier + &task), accounting.now)
            .is_some();
    let has_quota = excess(&task.filter(counts).quantities(), bounds).is_empty();
    if has_quota && !is_declined { Some(task) } else { None }
}

/// Returns an offer that meets the demand of a claim with a hold. The claim must not be a gang's.
pub(crate) fn offer_for_hold(accounting: &mut Accounting, claim: &Claim) -> Option<(AgentIx, Resources)> {
    // Another agent may have room sooner. In the later stages, the hold would count against its owner.
    for agent_ix in agents_to_try(accounting, claim) {
        if let Some(resources) = offer_for_demand(accounting, claim, agent_ix) {
            return Some((agent_ix, resources));
        }
    }
    None
}

/// Returns all that the client of a claim may get of an agent, if that meets the demand.
pub(super) fn offer_for_demand(
    accounting: &mut Accounting,
    claim: &Claim,
    agent_ix: AgentIx,
) -> Option<Resources> {
    let demand = &claim.demand;
    let agent = &mut accounting.agents.slots[agent_ix];
    let free = agent.free(&mut accounting.kinds, &accounting.config.min_allocatable);
    if !fits_on(demand, agent.total(), &free.resources) || !demand.allows(&agent.id) {
        return None;
    }

    // `remainder` resets the agent's marks, so the later stages must visit the agent too.
    accounting.agents.dirty.set(agent_ix.0);
    let remainder = remainder(accounting, agent_ix)?;
    let eligibility = accounting.eligibility(agent_ix, accounting.now);
    let offer = eligibility.in_any_stage(claim.key.client, &remainder.free_resources).ok()?.resources;
    if fits_on(demand, eligibility.agent.total(), &offer) { Some(offer) } else { None }
}
