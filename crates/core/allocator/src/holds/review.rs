//! Ends the holds that lead nowhere, and grants holds to clients that wait only because of their size.

use std::{cmp::Ordering, collections::BTreeMap};

use mesarch_types::{AgentId, Demand, DemandKind, Hold, HoldPrecedence, Millis, Quantities, Resources};

use super::{Workload, excess, fits};
use crate::{
    allocator::Allocator,
    hash::mix,
    index::{AgentIx, ClientIx},
    role_tree::{AgentRanking, RankContext},
};

/// Wait after which a client can get a hold. A hold also has at least this long to gain something.
const HOLD_AFTER: Millis = Millis::from_secs(10);
const REVIEW_INTERVAL: Millis = Millis::from_secs(1);
/// Delay after a search that has not led to a hold.
const SEARCH_INTERVAL: Millis = Millis::from_secs(5);
/// Bounds for the number of searches in one review. Between them, the searches together visit about
/// [`VISITS_PER_REVIEW`] agents. Further applicants take turns in later reviews.
const SEARCHES_MIN: usize = 2;
const SEARCHES_MAX: usize = 32;
const VISITS_PER_REVIEW: usize = 4096;

/// A client that has waited long enough for a hold.
struct Applicant {
    client: ClientIx,
    precedence: HoldPrecedence,
    /// True if the client gets a hold only if enough lies unused in pieces.
    needs_pieces: bool,
    next_search: Millis,
}

impl Allocator {
    /// The time at which [`Allocator::review_holds`] has work. It may be in the past.
    pub fn next_hold_review(&self) -> Option<Millis> {
        if self.holds.waiting.is_empty() { None } else { Some(self.holds.next_review) }
    }

    /// Ends and grants holds, if a review is due. No plan may be in flight: its offers would look unused.
    pub fn review_holds(&mut self, now: Millis, workload: &impl Workload) {
        if self.next_hold_review().is_none_or(|due| due > now) {
            return;
        }
        self.holds.next_review = now.saturating_add(REVIEW_INTERVAL);
        self.now = self.now.max(now);
        self.refresh_order();

        self.mark_overtaken();
        self.record_long_waits();

        // A hold whose offer gets no answer expires too, because it bars other holds of its top-level role.
        let owners: Vec<ClientIx> = self.holds.all().map(|(client, _)| client).collect();
        for client in owners {
            self.review_hold(client);
        }
        self.recheck_one_hold(workload);

        for applicant in self.applicants() {
            self.try_grant(&applicant, workload);
        }
    }

    /// Compares two clients in the policy's order, for no particular agent.
    pub(crate) fn compare_clients(&self, left: ClientIx, right: ClientIx) -> Ordering {
        let ranking = AgentRanking {
            ranker: RankContext { policies: &self.config.policies, kinds: &self.kinds },
            agent: None,
            random_bits: mix(self.config.seed ^ mix(self.sequence)),
        };
        self.tree.compare(self.clients.get(left).leaf, self.clients.get(right).leaf, &ranking)
    }

    /// Marks the clients that a smaller task has overtaken. A task that is as large has not won by its size:
    /// its own launch may have moved its client back in the order.
    fn mark_overtaken(&mut self) {
        let launches = std::mem::take(&mut self.holds.launches);
        let mut overtaken = Vec::new();
        for (client, waiting) in self.holds.waiting.iter().filter(|(_, waiting)| !waiting.is_overtaken) {
            let total = waiting.demand.total();
            let mut smaller = launches.iter().filter(|(_, size)| !size.contains(&total));
            // A stack can overtake its own slot.
            if smaller.any(|(other, _)| self.compare_clients(*client, *other).is_le()) {
                overtaken.push(*client);
            }
        }

        for client in overtaken {
            if let Some(waiting) = self.holds.waiting.get_mut(&client) {
                waiting.is_overtaken = true;
                waiting.next_search = Millis::ZERO;
            }
        }
    }

    /// Lets long waits survive a failover. Short ones are not worth a log entry.
    fn record_long_waits(&mut self) {
        let unrecorded = self.holds.without_hold().filter(|(_, waiting)| !waiting.is_recorded);
        let long =
            unrecorded.filter(|(_, waiting)| self.now.saturating_sub(waiting.wait.since) >= HOLD_AFTER);
        let clients: Vec<ClientIx> = long.map(|(client, _)| client).collect();
        for client in clients {
            self.record_wait(client);
        }
    }

    /// Ends a hold that has lost an agent, or has gained nothing while the wait doubled.
    fn review_hold(&mut self, client: ClientIx) {
        let now = self.now;
        let demand = &self.holds.waiting[&client].demand;
        let mut places = self.places_of(client);
        places.retain(|agent_ix| self.can_take(client, demand, *agent_ix));
        if places.len() != demand.tasks as usize {
            self.set_hold(client, None);
            return;
        }

        let missing = self.missing(client, &places);
        let Some(waiting) = self.holds.waiting.get_mut(&client) else { return };
        let wait = &mut waiting.wait;
        let Some(hold) = &mut wait.hold else { return };
        if !missing.contains(&hold.missing) {
            hold.missing = Quantities::min(&missing, &hold.missing);
            hold.gained_at = now;
            self.record_wait(client);
            return;
        }

        let timeout = hold.gained_at.saturating_sub(wait.since).max(HOLD_AFTER);
        if now >= hold.gained_at.saturating_add(timeout) {
            wait.expired_holds = wait.expired_holds.saturating_add(1);
            wait.no_hold_before = now.saturating_add(timeout);
            self.set_hold(client, None);
        }
    }

    /// Ends a hold that the quotas no longer allow, for example after the loss of another agent. The check
    /// sums up all services, so the holds take turns.
    fn recheck_one_hold(&mut self, workload: &impl Workload) {
        let owners = self.owners_in_order().into_iter();
        let Some(client) = owners.min_by_key(|client| self.holds.waiting[client].next_search) else { return };
        if let Some(waiting) = self.holds.waiting.get_mut(&client) {
            waiting.next_search = self.now;
        }

        if !self.quota_allows_hold(client, workload) {
            self.set_hold(client, None);
        }
    }

    /// The sum of the room that a client lacks in these places, and of the quota that it lacks.
    fn missing(&self, client: ClientIx, places: &[AgentIx]) -> Quantities {
        let entry = self.clients.get(client);
        let demand = &self.holds.waiting[&client].demand;
        let mut missing = excess(&demand.total(), &self.unused_limit(client));

        let mut rooms = BTreeMap::new();
        for &agent_ix in places {
            let room =
                rooms.entry(agent_ix).or_insert_with(|| self.free_for(&entry.role, agent_ix).quantities());
            missing = missing.saturating_add(&demand.size.saturating_sub(room));
            *room = room.saturating_sub(&demand.size);
        }
        missing
    }

    /// The clients for which this review searches agents, in order.
    fn applicants(&self) -> Vec<Applicant> {
        let mut applicants = Vec::new();
        for (client, waiting) in self.holds.without_hold() {
            let precedence = self.precedence(client, &waiting.demand);
            let has_waited = precedence == HoldPrecedence::Replacement
                || self.now.saturating_sub(waiting.wait.since) >= HOLD_AFTER;
            let is_paused = waiting.is_paused(self.now);
            let hoards = self.clients.hoarding.has(client.0);
            if has_waited && !is_paused && !hoards && self.is_first_in_team(client, precedence) {
                let takes_over = self.hold_of_team(&self.clients.get(client).role).is_some();
                let needs_pieces =
                    precedence == HoldPrecedence::Ordinary && !waiting.is_overtaken && !takes_over;
                applicants.push(Applicant {
                    client,
                    precedence,
                    needs_pieces,
                    next_search: waiting.next_search,
                });
            }
        }

        let in_order = |left: &Applicant, right: &Applicant| {
            left.precedence
                .cmp(&right.precedence)
                .then_with(|| self.compare_clients(left.client, right.client))
        };
        let turn = |applicant: &Applicant| (applicant.next_search, applicant.needs_pieces);
        let searches = VISITS_PER_REVIEW / self.agents.slots.count().max(1);
        applicants.sort_by(|left, right| turn(left).cmp(&turn(right)).then_with(|| in_order(left, right)));
        applicants.truncate(searches.clamp(SEARCHES_MIN, SEARCHES_MAX));
        applicants.sort_by(in_order);
        applicants
    }

    fn precedence(&self, client: ClientIx, demand: &Demand) -> HoldPrecedence {
        if demand.kind == DemandKind::Replacement {
            HoldPrecedence::Replacement
        } else if self.guarantee_covers(client, demand) {
            HoldPrecedence::Guarantee
        } else {
            HoldPrecedence::Ordinary
        }
    }

    /// Returns true if the role's guarantee names a resource of the demand, and has room for each that it
    /// names.
    pub(crate) fn guarantee_covers(&self, client: ClientIx, demand: &Demand) -> bool {
        let Some(quota_ix) = self.clients.get(client).quota else { return false };
        let quota = &self.quotas.get(quota_ix).quota;
        let unused = quota.guarantees().saturating_sub(&self.consumed(quota.role()).unwrap_or_default());

        let total = demand.total();
        let is_named = |name: &str| !quota.guarantees().get(name).is_zero();
        total.iter().any(|(name, _)| is_named(name))
            && total.iter().all(|(name, amount)| !is_named(name) || amount <= unused.get(name))
    }

    /// Returns true if the client's top-level role has no hold, or one that must yield.
    ///
    /// A guarantee gives no precedence within the role. The room that a hold gathers looks like unused
    /// guarantee, so each small task would take the hold over.
    fn is_first_in_team(&self, client: ClientIx, precedence: HoldPrecedence) -> bool {
        let Some((owner, hold)) = self.hold_of_team(&self.clients.get(client).role) else { return true };
        let is_more_urgent = precedence == HoldPrecedence::Replacement && hold.precedence != precedence;
        is_more_urgent || self.yields_to(owner, client)
    }

    /// Returns true for a waiting job and a waiting service of one role. A job's hold can last for hours, and
    /// must not keep its team from deploying.
    fn yields_to(&self, job: ClientIx, service: ClientIx) -> bool {
        self.clients.get(job).role == self.clients.get(service).role
            && self.holds.waiting[&job].demand.kind == DemandKind::Job
            && self.holds.waiting[&service].demand.kind != DemandKind::Job
    }

    fn try_grant(&mut self, applicant: &Applicant, workload: &impl Workload) {
        let Applicant { client, precedence, .. } = *applicant;
        let now = self.now;
        if !self.is_first_in_team(client, precedence) {
            return;
        }

        let agents = self.agents_to_search(client);
        let is_entitled = !applicant.needs_pieces || self.lies_unused_in_pieces(client, &agents);
        let places = if is_entitled { self.choose_places(client, &agents, workload) } else { None };
        let Some(places) = places else {
            if let Some(waiting) = self.holds.waiting.get_mut(&client) {
                waiting.next_search = now.saturating_add(SEARCH_INTERVAL);
            }
            return;
        };

        if let Some((displaced, _)) = self.hold_of_team(&self.clients.get(client).role) {
            self.set_hold(displaced, None);
        }
        let missing = self.missing(client, &places);
        let places: Vec<AgentId> =
            places.iter().map(|agent_ix| self.agents.slots[*agent_ix].id.clone()).collect();
        self.set_hold(client, Some(Hold { precedence, places, since: now, missing, gained_at: now }));
    }

    /// Returns true if the client could start now with what plans have left over, were it on one agent.
    fn lies_unused_in_pieces(&mut self, client: ClientIx, agents: &[AgentIx]) -> bool {
        let (framework, role) = self.names_of(client);
        let total = self.holds.waiting[&client].demand.total();

        let bookings = self.book_holds(&framework);
        let planned = agents.iter().filter(|agent_ix| !self.agents.dirty.has(agent_ix.0));
        let free = planned.map(|agent_ix| self.free_for(&role, *agent_ix));
        let pieces: Vec<Resources> = free.filter(|free| !fits(&total, free)).collect();
        let bounds = self.quotas.room(self.clients.get(client).quota).target(&self.kinds).unwrap_or_default();
        self.unbook_holds(&bookings);

        fits(&total, &Resources::sum(&pieces)) && excess(&total, &bounds).is_empty()
    }
}
