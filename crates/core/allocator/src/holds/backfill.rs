//! Lets claims use the room and the quota of the holds that do not exist for them.
//!
//! - A new service passes the hold of a job that belongs to its team, or that is later in the order.
//! - A task with a time limit passes the hold of new work if it ends by the expected start of that hold.
//!
//! The stages that go from agent to agent see all holds. They know nothing of the quota that a rollout owns,
//! and may offer the rest of a quota on one agent before they reach the only agent of a service. This stage
//! therefore has its own offers, each of one agent or for one gang. It leaves an agent alone if a client that
//! is earlier in the order wants what the holds have left there. But a service takes an agent that a hold
//! which it passes would otherwise get in this plan.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{DemandKind, Millis, Resources};

use super::{
    booking::{book_all, unbook_all},
    fit::{agents_to_try, fits_now, named_agents, offer_for_demand, quota_of_claim, room_for_task},
};
use crate::{
    accounting::Accounting,
    bit_set::BitSet,
    claims::{Claim, ClaimKey, Claims},
    index::AgentIx,
    room::{fits_on, usable},
    selection::is_wanted_earlier,
};

/// Maximum number of claims that try to pass holds in one stage. The first ones in the order do.
const PASSES_MAX: usize = 64;

/// The attempt of one claim.
#[derive(Debug)]
pub(crate) struct Pass {
    pub(crate) key: ClaimKey,
    /// The holds that still count for it, in order.
    pub(crate) binding: Vec<ClaimKey>,
    /// The agents that it may get.
    pub(crate) agents: Vec<AgentIx>,
}

/// A claim for which a hold or a limit may be the only obstacle.
struct Contender<'a> {
    claim: &'a Claim,
    /// The agents that have room for a task without the holds.
    agents: Vec<AgentIx>,
}

/// Decides which claims of one kind pass which holds, in order. No hold of new work may be booked. No claim
/// yields an agent to the clients in `gangs`.
pub(crate) fn passes(
    accounting: &mut Accounting,
    claims: &Claims,
    gangs: &BitSet,
    kind: DemandKind,
) -> Vec<Pass> {
    let keys = claims.holds_in_order(Claim::is_new_work);
    let holds: Vec<&Claim> = keys.iter().map(|key| &claims[key]).collect();
    let mut contenders = contenders(accounting, claims, kind, &holds);
    if contenders.is_empty() {
        return Vec::new();
    }

    // The order and the wishes of other clients are those beside all holds.
    let bookings = book_all(accounting, claims, &keys);
    contenders.sort_by(|left, right| {
        let by_hold = left.claim.hold.is_none().cmp(&right.claim.hold.is_none());
        by_hold.then_with(|| accounting.compare_clients(left.claim.key.client, right.claim.key.client))
    });

    let mut passes = Vec::new();
    for contender in contenders {
        if passes.len() == PASSES_MAX {
            break;
        }
        passes.extend(pass_of(accounting, contender, &holds, gangs));
    }

    unbook_all(accounting, bookings);
    passes
}

fn contenders<'a>(
    accounting: &Accounting,
    claims: &'a Claims,
    kind: DemandKind,
    holds: &[&Claim],
) -> Vec<Contender<'a>> {
    let latest_start = holds.iter().map(|hold| hold.expected_start).max();
    let mut contenders = Vec::new();
    for claim in claims.passing().filter(|claim| claim.key.id.kind == kind) {
        let may_gain = match kind {
            DemandKind::Job => latest_start.is_some_and(|start| ends_by(claim, accounting.now, start)),
            _ => !holds.is_empty() || !accounting.quotas.is_empty(),
        };
        if !may_gain || claim.open_tasks() == 0 {
            continue;
        }

        let mut agents = if claim.demand.is_gang() {
            named_agents(accounting, claim)
        } else {
            agents_to_try(accounting, claim)
        };
        agents.retain(|agent_ix| {
            let agent = &accounting.agents.slots[*agent_ix];
            fits_on(&claim.demand, agent.total(), &usable(&agent.free_resources(), &claim.role))
        });
        if !agents.is_empty() {
            contenders.push(Contender { claim, agents });
        }
    }
    contenders
}

/// Decides what one claim passes; `None` if it gains nothing. All `holds` must be booked.
fn pass_of(
    accounting: &mut Accounting,
    contender: Contender<'_>,
    holds: &[&Claim],
    gangs: &BitSet,
) -> Option<Pass> {
    let Contender { claim, mut agents } = contender;
    let is_service = claim.key.id.kind == DemandKind::Service;

    // A hold needs to pass only those before it.
    let earlier = holds.iter().take_while(|hold| hold.key != claim.key);
    let (passed, binding): (Vec<&Claim>, Vec<&Claim>) =
        earlier.partition(|hold| passes_hold(accounting, claim, hold));
    let competes_for_quota = is_service && !accounting.quotas.is_empty();
    if passed.is_empty() && !competes_for_quota {
        return None;
    }

    if claim.hold.is_none() {
        agents.retain(|agent_ix| {
            let left = accounting.free_for(&claim.role, *agent_ix);
            let is_for_hold = passed.iter().any(|hold| fits_now(accounting, &hold.demand, *agent_ix, &left));
            !accounting.agents.may_have_changed(*agent_ix)
                || (is_for_hold && is_service)
                || !is_wanted_earlier(accounting, claim.key.client, *agent_ix, left, None, gangs)
        });
    }

    let binding = binding.into_iter().map(|hold| hold.key.clone()).collect();
    Some(Pass { key: claim.key.clone(), binding, agents })
}

/// Returns true if a hold does not exist for a claim.
pub(super) fn passes_hold(accounting: &Accounting, claim: &Claim, hold: &Claim) -> bool {
    if ends_by(claim, accounting.now, hold.expected_start) {
        return true;
    }
    if claim.key.id.kind != DemandKind::Service || on(Fault::ServicesAwaitHolds) {
        return false;
    }

    // A stack orders its own services.
    let comes_first =
        claim.team() == hold.team() || accounting.compare_clients(claim.key.client, hold.key.client).is_lt();
    claim.key.client == hold.key.client || (hold.key.id.kind == DemandKind::Job && comes_first)
}

/// Returns true if a task of the claim that starts `now` ends by this time.
fn ends_by(claim: &Claim, now: Millis, time: Millis) -> bool {
    let Some(duration) = claim.demand.duration else { return false };
    !on(Fault::NoBackfill) && (now.saturating_add(duration) <= time || on(Fault::BackfillAnyLimit))
}

/// Returns the offer for the pass of a claim that is no gang's, on the first of its `agents` with room. Only
/// the binding holds may be booked.
pub(crate) fn offer_for(
    accounting: &mut Accounting,
    claim: &Claim,
    agents: &[AgentIx],
) -> Option<(AgentIx, Resources)> {
    let bounds = quota_of_claim(accounting, claim);
    for &agent_ix in agents {
        let Some(task) = room_for_task(accounting, claim, agent_ix, &Resources::default(), &bounds) else {
            continue;
        };

        // A service may have more slots, and the owner of a hold would get all that this offer leaves.
        let is_service = claim.key.id.kind == DemandKind::Service;
        let whole = if is_service { offer_for_demand(accounting, claim, agent_ix) } else { None };
        return Some((agent_ix, whole.unwrap_or(task)));
    }
    None
}
