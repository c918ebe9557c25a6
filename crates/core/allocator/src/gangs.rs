//! Offers a gang room for all its tasks, or nothing.
//!
//! Two gangs that collected offers could each keep what the other one lacks. A client whose demand has
//! several tasks therefore takes no part in the stages that go from agent to agent. A search before those
//! stages looks at all agents of its demand, and leaves out the ones that an earlier client in the order
//! wants.
//!
//! A waiting gang keeps nothing. If tasks are in its way, it gets a hold like any large demand. If only
//! offers are, they expire together: one by one, each would return to its holder before the next one ends.

use std::collections::BTreeMap;

use mesarch_types::{Demand, FrameworkId, Millis, OfferId, Quantities, Resources};

use crate::{
    allocation_cycle::AllocationCycle,
    allocator::Allocator,
    bit_set::BitSet,
    hash::mix,
    holds::{excess, take_up_to, usable},
    index::{AgentIx, ClientIx, QuotaIx},
    offer_expiry::OutstandingOffer,
    quota::counts,
};

/// Number of failed searches after which a plan leaves the order, and lets the other gangs take turns.
const FAILURES_IN_ORDER: usize = 4;
/// Maximum number of failed searches in one plan, and in one check of offers.
const FAILURES_MAX: usize = 8;
/// Time between two checks whether offers are in the way of a gang.
const OFFER_CHECK_INTERVAL: Millis = Millis::from_secs(1);

/// The clients that wait with a gang.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gangs {
    waiting: BTreeMap<ClientIx, WaitingGang>,
    /// The keys of `waiting`.
    pub(crate) clients: BitSet,
    /// The outstanding offers to gangs.
    offers: BTreeMap<OfferId, ClientIx>,
    /// True if the gangs need a plan, even if no agent has changed.
    pub(crate) is_due: bool,
    next_offer_check: Millis,
}

#[derive(Clone, Debug)]
struct WaitingGang {
    demand: Demand,
    /// The number of the plan with the last search; 0 after a new demand.
    searched_in: u64,
    /// The first tick for further offers. A stack that declines and revives must not fill the log.
    next_round: u64,
    /// The start of the wait, or the last check of the offers in the way.
    offers_checked_at: Millis,
}

/// An agent during a search.
struct Candidate {
    agent_ix: AgentIx,
    /// The resources that no task of the gang has taken yet.
    room: Resources,
    tasks: u32,
    tasks_max: u32,
}

impl Gangs {
    pub(crate) fn remove(&mut self, client: ClientIx) {
        if self.waiting.remove(&client).is_some() {
            self.clients.clear(client.0);
            self.offers.retain(|_, holder| *holder != client);
        }
    }

    pub(crate) fn offer_issued(&mut self, offer: &OfferId, client: ClientIx) {
        if self.clients.has(client.0) {
            self.offers.insert(offer.clone(), client);
        }
    }

    pub(crate) fn offer_ended(&mut self, offer: &OfferId) {
        self.offers.remove(offer);
    }

    pub(crate) fn next_offer_check(&self) -> Option<Millis> {
        if self.waiting.is_empty() { None } else { Some(self.next_offer_check) }
    }

    fn needs_offers(&self, client: ClientIx, round: u64) -> bool {
        self.waiting.get(&client).is_some_and(|gang| gang.next_round <= round)
            && self.offers.values().all(|holder| *holder != client)
    }
}

impl Allocator {
    /// Returns true if the offers that a plan has for this framework are of use only together.
    pub fn waits_with_gang(&self, framework: &FrameworkId) -> bool {
        let Some(framework_ix) = self.clients.framework(framework) else { return false };
        self.clients.of(framework_ix).into_iter().any(|client| self.gangs.clients.has(client.0))
    }

    /// Records whether a client waits with a gang.
    pub(crate) fn set_gang(&mut self, client: ClientIx, declared: Option<&Demand>, now: Millis) {
        let is_wanting = self.clients.get(client).wanting;
        let Some(demand) = declared.filter(|demand| is_wanting && demand.is_gang()) else {
            self.gangs.remove(client);
            return;
        };

        let known = self.gangs.waiting.get(&client);
        let gang = WaitingGang {
            demand: demand.clone(),
            searched_in: 0,
            next_round: known.map_or(0, |known| known.next_round),
            offers_checked_at: known.map_or(now, |known| known.offers_checked_at),
        };
        self.gangs.waiting.insert(client, gang);
        self.gangs.clients.set(client.0);
        self.gangs.is_due = true;
    }

    /// Plans the offers of the gangs that have no hold. The holds must be booked.
    pub(crate) fn serve_gangs(&mut self, cycle: &mut AllocationCycle) {
        self.gangs.is_due = false;
        let mut open = self.gangs.clients.clone();
        for client in
            self.gangs.clients.ones().filter(|client| self.holds.has_hold_for_new_work(ClientIx(*client)))
        {
            open.clear(client);
        }

        let mut failures = 0;
        while failures < FAILURES_MAX && cycle.plans.len() < cycle.offers_max {
            let takes_turns = failures >= FAILURES_IN_ORDER;
            let turn =
                |client: &ClientIx| if takes_turns { self.gangs.waiting[client].searched_in } else { 0 };
            let next = open.ones().map(ClientIx).min_by(|left, right| {
                turn(left).cmp(&turn(right)).then_with(|| self.compare_clients(*left, *right))
            });
            let Some(client) = next else { return };

            open.clear(client.0);
            if self.gangs.needs_offers(client, self.round) && !self.offer_gang(client, None, cycle) {
                failures += 1;
            }
        }
    }

    /// Plans the offers for all tasks of a gang. Returns false, and plans none, if a task has no room.
    ///
    /// If the caller has `chosen` the agents, the gang gets no others, and the order is not checked again.
    pub(crate) fn offer_gang(
        &mut self,
        client: ClientIx,
        chosen: Option<&[AgentIx]>,
        cycle: &mut AllocationCycle,
    ) -> bool {
        let offers = self.find_room(client, chosen, &[]);
        let Some(gang) = self.gangs.waiting.get_mut(&client) else { return false };
        gang.searched_in = self.sequence;
        let Some(offers) = offers else { return false };
        gang.next_round = self.round.saturating_add(1);
        gang.offers_checked_at = self.now;

        for (agent_ix, resources) in offers {
            self.offer_exactly(client, agent_ix, resources, cycle);
        }
        true
    }

    /// Ends the offers that keep one gang from starting, if it has waited for `timeout`. The offers in
    /// `expired` end anyway.
    pub(crate) fn expire_for_gang(
        &mut self,
        timeout: Millis,
        expired: &[OutstandingOffer],
    ) -> Vec<OutstandingOffer> {
        let now = self.now;
        if self.gangs.next_offer_check().is_none_or(|check| check > now) {
            return Vec::new();
        }
        self.gangs.next_offer_check = now.saturating_add(OFFER_CHECK_INTERVAL);

        for _ in 0..FAILURES_MAX {
            let gangs = self.gangs.waiting.iter_mut();
            let due = gangs.filter(|(_, gang)| now.saturating_sub(gang.offers_checked_at) >= timeout);
            let Some((&client, gang)) = due.min_by_key(|(_, gang)| gang.offers_checked_at) else { break };
            gang.offers_checked_at = now;

            let (framework, _) = self.names_of(client);
            let holds = self.book_holds(&framework);
            let in_the_way = self.offers_in_the_way(client, expired);
            self.unbook_holds(holds);

            if let Some(offers) = in_the_way {
                for offer in &offers {
                    self.offers.remove(&offer.id);
                }
                return offers;
            }
        }
        Vec::new()
    }

    /// The offers besides `expired` that must end for a gang; `None` if it would not fit even then.
    fn offers_in_the_way(
        &mut self,
        client: ClientIx,
        expired: &[OutstandingOffer],
    ) -> Option<Vec<OutstandingOffer>> {
        let agents = self.agents_of_gang(client);
        let all: Vec<_> = agents.into_iter().flat_map(|agent_ix| self.offers.of_agent(agent_ix)).collect();
        let places = self.find_room(client, None, &[all.as_slice(), expired].concat())?;

        // The offers of other agents matter only if they use the quota.
        let in_places: Vec<_> =
            all.iter().filter(|offer| places.contains_key(&offer.agent_ix)).cloned().collect();
        let is_enough = self.find_room(client, None, &[in_places.as_slice(), expired].concat()).is_some();
        Some(if is_enough { in_places } else { all })
    }

    /// Returns the offers for all tasks of a gang, as if the offers in `ended` were rescinded.
    fn find_room(
        &mut self,
        client: ClientIx,
        chosen: Option<&[AgentIx]>,
        ended: &[OutstandingOffer],
    ) -> Option<BTreeMap<AgentIx, Resources>> {
        if !self.gangs.needs_offers(client, self.round) {
            return None;
        }

        let mut candidates = self.candidates_of_gang(client, ended);
        candidates.retain(|candidate| chosen.is_none_or(|chosen| chosen.contains(&candidate.agent_ix)));
        let capacity: u32 = candidates.iter().map(|candidate| candidate.tasks_max).sum();
        if capacity < self.gangs.waiting[&client].demand.tasks {
            return None;
        }

        self.book_in_quota(ended, -1);
        let follows_order = chosen.is_none() && !self.holds.has_hold_for_new_work(client);
        let offers = self.distribute(client, candidates, follows_order);
        self.book_in_quota(ended, 1);
        offers
    }

    /// The agents that may be offered to a gang. Its demand must name them, which bounds the search.
    fn agents_of_gang(&self, client: ClientIx) -> Vec<AgentIx> {
        let named = self.gangs.waiting[&client].demand.agents.iter().flatten();
        let known = named.filter_map(|agent| self.agents.find(agent));
        known.filter(|agent_ix| self.is_offerable(*agent_ix)).collect()
    }

    fn candidates_of_gang(&self, client: ClientIx, ended: &[OutstandingOffer]) -> Vec<Candidate> {
        let demand = &self.gangs.waiting[&client].demand;
        let role = &self.clients.get(client).role;
        let mut candidates = Vec::new();
        for agent_ix in self.agents_of_gang(client) {
            let mut room = self.free_for(role, agent_ix);
            for offer in ended.iter().filter(|offer| offer.agent_ix == agent_ix) {
                room += &usable(&offer.resources.without_allocation(), role);
            }

            // Stacks do not use the volumes and disks of frameworks.
            let room = room.filter(|resource| resource.disk.is_none());
            let tasks_max = demand.tasks_in(&room);
            if tasks_max > 0 && self.eligibility(agent_ix, self.now).admit(client).is_ok() {
                candidates.push(Candidate { agent_ix, room, tasks: 0, tasks_max });
            }
        }
        candidates
    }

    /// Spreads the tasks of a gang over the candidates, as far as quota and the order allow.
    fn distribute(
        &mut self,
        client: ClientIx,
        mut candidates: Vec<Candidate>,
        follows_order: bool,
    ) -> Option<BTreeMap<AgentIx, Resources>> {
        let size = self.gangs.waiting[&client].demand.size.clone();
        let mut unplaced = self.gangs.waiting[&client].demand.tasks;
        let own_quota = self.clients.get(client).quota;
        let bounds =
            self.quotas.room_with_guarantee(own_quota, |_| 0).target(&self.kinds).unwrap_or_default();
        // A guarantee precedes all other roles.
        let total = self.gangs.waiting[&client].demand.total();
        let is_guaranteed = own_quota.is_some() && self.guarantee_covers(client, &total);
        let guarantee = if is_guaranteed { own_quota } else { None };

        let mut quota = Quantities::default();
        let mut offers = BTreeMap::new();
        while unplaced > 0 {
            let open = candidates.iter_mut().filter(|candidate| candidate.tasks < candidate.tasks_max);
            let best = open.min_by_key(|candidate| {
                let agent = &self.agents.slots[candidate.agent_ix];
                (agent.has_borrowers, agent.hot.gpus, candidate.tasks)
            })?;

            let task = take_up_to(&size, &best.room);
            let with_task = quota.saturating_add(&task.filter(counts).quantities());
            let exceeds_quota = !excess(&with_task, &bounds).is_empty();
            let must_yield = follows_order
                && best.tasks == 0
                && self.is_wanted_earlier(client, best.agent_ix, best.room.clone(), guarantee);
            if exceeds_quota || must_yield {
                best.tasks_max = best.tasks;
                continue;
            }

            // The stack chooses the ports, so it gets all of them.
            let offer: &mut Resources =
                offers.entry(best.agent_ix).or_insert_with(|| best.room.non_scalars());
            *offer += &task;
            best.room = best.room.saturating_sub(&task);
            best.tasks += 1;
            quota = with_task;
            unplaced -= 1;
        }
        Some(offers)
    }

    /// Returns true if a client that precedes `own` could get this room. With a `guarantee`, only the clients
    /// of its role count. Clients that only decline or keep their offers do not count, because a gang may
    /// never find all its agents past them.
    pub(crate) fn is_wanted_earlier(
        &mut self,
        own: ClientIx,
        agent_ix: AgentIx,
        room: Resources,
        guarantee: Option<QuotaIx>,
    ) -> bool {
        let mut rivals = self.preferred(agent_ix).unwrap_or_else(|| self.clients.wanting.clone());
        rivals.subtract(&self.clients.idle);
        rivals.subtract(&self.gangs.clients);
        if let Some(quota) = guarantee {
            rivals.intersect(self.quotas.clients(quota));
        }

        let interval = self.agents.interval;
        self.agents.slots[agent_ix].begin_interval(interval);
        let room = self.kinds.free_resources(room, &self.config.min_allocatable);
        let eligibility = self.eligibility(agent_ix, self.now);
        let ranking = self.ranking_of(agent_ix, mix(self.config.seed ^ mix(self.sequence)));
        let first = self.tree.first(self.tree.root(), &ranking, &mut |client: ClientIx| {
            let is_rival = rivals.has(client.0) && eligibility.in_any_stage(client, &room).is_ok();
            if is_rival || client == own { Some(client) } else { None }
        });
        first.is_some_and(|first| first != own)
    }
}
