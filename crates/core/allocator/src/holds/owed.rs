//! Finds room for the owed slots of services before all other work.
//!
//! An owed slot needs no quota of its own team, so it is offered exactly its size. All owed slots that fit
//! get their offers before any hold is booked. A large one that fits nowhere thus delays no small one.

use mesarch_types::Resources;

use super::fit::{agents_to_try, quota_of_claim, room_for_task};
use crate::{
    accounting::Accounting,
    claims::{Claim, ClaimKey, Claims},
    index::AgentIx,
    quota::counts,
};

/// Room on one agent for some tasks of an owed claim.
#[derive(Debug)]
pub(crate) struct OwedOffer {
    pub(crate) agent_ix: AgentIx,
    pub(crate) tasks: usize,
    pub(crate) resources: Resources,
}

/// The claims of owed slots that need offers: first those of empty slots, and then by their waits.
pub(crate) fn in_order(claims: &Claims) -> Vec<ClaimKey> {
    let mut open: Vec<&Claim> = claims.owed().filter(|claim| claim.open_tasks() > 0).collect();
    open.sort_by_key(|claim| (claim.key.id.kind, claim.since, &claim.framework, &claim.role));
    open.into_iter().map(|claim| claim.key.clone()).collect()
}

/// Returns the offers for as many tasks of a claim as have room and quota.
pub(crate) fn offers_for(accounting: &Accounting, claim: &Claim) -> Vec<OwedOffer> {
    let mut offers: Vec<OwedOffer> = agents_to_try(accounting, claim)
        .into_iter()
        .map(|agent_ix| OwedOffer { agent_ix, tasks: 0, resources: Resources::default() })
        .collect();
    let mut open = claim.open_tasks();
    let mut bounds = quota_of_claim(accounting, claim);
    let tasks_per_agent = claim.demand.tasks_per_agent.map_or(usize::MAX, |max| max as usize);

    // Each round gives every agent one more task, because the stack spreads its instances.
    let mut candidates: Vec<&mut OwedOffer> = offers.iter_mut().collect();
    while open > 0 && !candidates.is_empty() {
        candidates.retain_mut(|offer| {
            if open == 0 || offer.tasks >= tasks_per_agent {
                return false;
            }
            let Some(task) = room_for_task(accounting, claim, offer.agent_ix, &offer.resources, &bounds)
            else {
                return false;
            };

            bounds = bounds.saturating_sub(&task.filter(counts).quantities());
            offer.resources += &task;
            offer.tasks += 1;
            open -= 1;
            true
        });
    }

    offers.retain(|offer| offer.tasks > 0);
    offers
}
