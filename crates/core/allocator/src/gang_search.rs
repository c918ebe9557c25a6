//! Searches room for all tasks of a gang. A search plans no offers, and leaves the accounting as it was.

use std::collections::BTreeMap;

use mesarch_types::{Demand, Quantities, Resources};

use crate::{
    accounting::Accounting,
    gangs::Gangs,
    index::{AgentIx, ClientIx},
    outstanding_offers::{OutstandingOffer, OutstandingOffers, book_in_quota},
    quota::counts,
    room::{excess, take_up_to, usable},
    selection::is_wanted_earlier,
};

/// The agents that a gang may take.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope<'a> {
    /// The agents of its demand that no earlier client in the order wants.
    InOrder,
    /// All agents of its demand, because it has a hold.
    Held,
    /// Only these agents. The caller has checked the order.
    Chosen(&'a [AgentIx]),
}

impl Scope<'_> {
    /// The scope of a gang that passes no holds.
    pub(crate) fn new(has_hold: bool) -> Self {
        if has_hold { Self::Held } else { Self::InOrder }
    }
}

/// An agent during a search.
struct Candidate {
    agent_ix: AgentIx,
    /// The resources that no task of the gang has taken yet.
    room: Resources,
    tasks: u32,
    tasks_max: u32,
}

/// Returns the offers for all tasks of a gang, as if the offers in `ended` were rescinded; `None` if a task
/// has no room, or if the gang needs no offers now.
pub(crate) fn find_room(
    accounting: &mut Accounting,
    gangs: &Gangs,
    client: ClientIx,
    scope: Scope<'_>,
    ended: &[OutstandingOffer],
) -> Option<BTreeMap<AgentIx, Resources>> {
    if !gangs.needs_offers(client, accounting.round) {
        return None;
    }

    let demand = gangs.demand(client);
    let mut candidates = candidates_of_gang(accounting, client, demand, ended);
    if let Scope::Chosen(chosen) = scope {
        candidates.retain(|candidate| chosen.contains(&candidate.agent_ix));
    }
    let capacity: u32 = candidates.iter().map(|candidate| candidate.tasks_max).sum();
    if capacity < demand.tasks {
        return None;
    }

    book_offers(accounting, ended, -1);
    let offers = distribute(accounting, gangs, client, candidates, matches!(scope, Scope::InOrder));
    book_offers(accounting, ended, 1);
    offers
}

/// Removes offers from the quota and the shares of their holders (`sign` −1), or adds them again (1).
///
/// Without its offers, a holder may precede the gang. It would then get the rescinded resources back, with a
/// new timeout.
fn book_offers(accounting: &mut Accounting, offers: &[OutstandingOffer], sign: i64) {
    book_in_quota(accounting, offers, sign);
    for offer in offers {
        let leaf = accounting.clients.get(offer.client).leaf;
        let amounts = accounting.kinds.amounts_of(&offer.resources, |resource| !resource.shared);
        if sign < 0 {
            accounting.tree.subtract_held(leaf, &amounts);
        } else {
            accounting.tree.replace_held(leaf, &amounts);
        }
    }
    accounting.refresh_order();
}

/// The offers besides `expired` that must end for a gang; `None` if it would not fit even then.
pub(crate) fn offers_in_the_way(
    accounting: &mut Accounting,
    gangs: &Gangs,
    client: ClientIx,
    scope: Scope<'_>,
    offers: &OutstandingOffers,
    expired: &[OutstandingOffer],
) -> Option<Vec<OutstandingOffer>> {
    let agents = agents_of_gang(accounting, gangs.demand(client));
    let all: Vec<_> = agents.into_iter().flat_map(|agent_ix| offers.of_agent(agent_ix)).collect();
    let places = find_room(accounting, gangs, client, scope, &[all.as_slice(), expired].concat())?;

    // The offers of other agents matter only if they use the quota.
    let in_places: Vec<_> =
        all.iter().filter(|offer| places.contains_key(&offer.agent_ix)).cloned().collect();
    let is_enough =
        find_room(accounting, gangs, client, scope, &[in_places.as_slice(), expired].concat()).is_some();
    Some(if is_enough { in_places } else { all })
}

/// The agents that may be offered to a gang. Its demand must name them, which bounds the search.
fn agents_of_gang(accounting: &Accounting, demand: &Demand) -> Vec<AgentIx> {
    let named = demand.agents.iter().flatten();
    let known = named.filter_map(|agent| accounting.agents.find(agent));
    known.filter(|agent_ix| accounting.is_offerable(*agent_ix)).collect()
}

fn candidates_of_gang(
    accounting: &Accounting,
    client: ClientIx,
    demand: &Demand,
    ended: &[OutstandingOffer],
) -> Vec<Candidate> {
    let role = &accounting.clients.get(client).role;
    let mut candidates = Vec::new();
    for agent_ix in agents_of_gang(accounting, demand) {
        let mut room = accounting.free_for(role, agent_ix);
        for offer in ended.iter().filter(|offer| offer.agent_ix == agent_ix) {
            room += &usable(&offer.resources.without_allocation(), role);
        }

        // Stacks do not use the volumes and disks of frameworks.
        let room = room.filter(|resource| resource.disk.is_none());
        let tasks_max = demand.tasks_in(&room);
        if tasks_max > 0 && accounting.eligibility(agent_ix, accounting.now).admit(client).is_ok() {
            candidates.push(Candidate { agent_ix, room, tasks: 0, tasks_max });
        }
    }
    candidates
}

/// Spreads the tasks of a gang over the candidates, as far as quota and the order allow.
fn distribute(
    accounting: &mut Accounting,
    gangs: &Gangs,
    client: ClientIx,
    mut candidates: Vec<Candidate>,
    follows_order: bool,
) -> Option<BTreeMap<AgentIx, Resources>> {
    let demand = gangs.demand(client);
    let mut unplaced = demand.tasks;
    let own_quota = accounting.clients.get(client).quota;
    let bounds =
        accounting.quotas.room_with_guarantee(own_quota, |_| 0).target(&accounting.kinds).unwrap_or_default();
    // A guarantee precedes all other roles.
    let total = demand.total();
    let is_guaranteed = own_quota.is_some() && accounting.guarantee_covers(client, &total);
    let guarantee = if is_guaranteed { own_quota } else { None };

    let mut quota = Quantities::default();
    let mut offers = BTreeMap::new();
    while unplaced > 0 {
        let open = candidates.iter_mut().filter(|candidate| candidate.tasks < candidate.tasks_max);
        let best = open.min_by_key(|candidate| {
            let agent = &accounting.agents.slots[candidate.agent_ix];
            (agent.has_borrowers, agent.hot.gpus, candidate.tasks)
        })?;

        let task = take_up_to(&demand.size, &best.room);
        let with_task = quota.saturating_add(&task.filter(counts).quantities());
        let exceeds_quota = !excess(&with_task, &bounds).is_empty();
        let must_yield = follows_order
            && best.tasks == 0
            && is_wanted_earlier(
                accounting,
                client,
                best.agent_ix,
                best.room.clone(),
                guarantee,
                gangs.clients(),
            );
        if exceeds_quota || must_yield {
            best.tasks_max = best.tasks;
            continue;
        }

        // The stack chooses the ports, so it gets all of them.
        let offer: &mut Resources = offers.entry(best.agent_ix).or_insert_with(|| best.room.non_scalars());
        *offer += &task;
        best.room = best.room.saturating_sub(&task);
        best.tasks += 1;
        quota = with_task;
        unplaced -= 1;
    }
    Some(offers)
}
