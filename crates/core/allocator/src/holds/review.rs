//! Ends the holds whose agents are no longer suitable, and grants holds to claims that wait only because of
//! their size.
//!
//! The longer a claim has waited, the longer it may keep room idle. Its *patience* is half of its wait, and
//! at least a minute. Agents are *suitable* if room and quota would allow the claim once all tasks with at
//! most that remaining time have ended. A hold has no other expiry.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, DemandKind, Hold, HoldPrecedence, Millis, Quantities, Resources};

use super::{
    ClaimKey, Workload,
    choice::{Candidate, Places},
    excess,
    forecast::Forecast,
    room::fits,
};
use crate::{
    allocator::Allocator,
    eligibility::Refusal,
    filter::blocked_until,
    hash::mix,
    index::{AgentIx, ClientIx, QuotaIx},
    quota::{Amounts, counts},
    role_tree::{AgentRanking, RankContext},
};

/// Wait after which new work can get a hold. An unanswered offer ends a hold after the same time.
const HOLD_AFTER: Millis = Millis::from_secs(10);
/// The least time for which a hold waits for a task.
const PATIENCE_MIN: Millis = Millis::from_secs(60);
const REVIEW_INTERVAL: Millis = Millis::from_secs(1);
/// Delay after a search that has not led to a complete hold.
const SEARCH_INTERVAL: Millis = Millis::from_secs(5);
/// Maximum number of agents that one search compares. With more, each search takes another sample.
const SEARCH_AGENTS_MAX: usize = 512;
/// Number of places that an owed slot compares even if the first ones have room.
const CANDIDATES_MIN: usize = 16;
/// Maximum number of searches in one review.
const SEARCHES_MAX: usize = 32;
/// Number of agents after which the checks of a review end, and likewise its searches. The remaining claims
/// take their turns in later reviews.
const VISITS_PER_REVIEW: usize = 2048;

/// A claim that has waited long enough for a hold.
struct Applicant {
    key: ClaimKey,
    precedence: HoldPrecedence,
    /// True if the claim gets a hold only if enough lies unused in pieces.
    needs_pieces: bool,
    next_search: Millis,
}

/// The quota that some work frees when it ends.
struct Release {
    after: Millis,
    quota: Option<QuotaIx>,
    is_offerable: bool,
    amounts: Amounts,
}

/// The facts that one review has read.
struct Review<'a> {
    workload: &'a dyn Workload,
    forecasts: BTreeMap<AgentIx, Forecast>,
    /// The releases of the roles with a quota, and under `None` those of all roles.
    releases: BTreeMap<Option<QuotaIx>, Vec<Release>>,
}

impl Allocator {
    /// The time at which [`Allocator::review_holds`] has work. It may be in the past.
    pub fn next_hold_review(&self) -> Option<Millis> {
        if self.holds.claims.is_empty() {
            None
        } else if self.holds.needs_update {
            Some(self.now)
        } else {
            Some(self.holds.next_review)
        }
    }

    /// Ends and grants holds, if a review is due. No plan may be in flight: its offers would look unused.
    pub fn review_holds(&mut self, now: Millis, workload: &dyn Workload) {
        self.now = self.now.max(now);
        if self.next_hold_review().is_none_or(|due| due > self.now) {
            return;
        }
        self.holds.needs_update = false;
        self.refresh_order();

        // Between the regular reviews, only owed slots and the holds on changed agents are looked at.
        let is_regular = self.holds.next_review <= self.now;
        if is_regular {
            self.holds.next_review = self.now.saturating_add(REVIEW_INTERVAL);
            self.mark_overtaken();
            self.record_long_waits();
            self.forget_served_teams();
        }

        let mut review = Review { workload, forecasts: BTreeMap::new(), releases: BTreeMap::new() };
        for key in self.holds_to_check(is_regular) {
            self.check_hold(&key, &mut review);
        }
        for applicant in self.applicants(is_regular) {
            self.try_grant(&applicant, &mut review);
        }

        // The expected starts and the order have changed, so more claims may pass a hold.
        if is_regular && !self.holds.passing.is_empty() && !self.holds.held.is_empty() {
            self.revisit_booked_agents();
        }
    }

    /// Compares two clients in the policy's order, for no particular agent.
    pub(crate) fn compare_clients(&self, left: ClientIx, right: ClientIx) -> Ordering {
        let context = RankContext { ranker: &self.ranker, kinds: &self.kinds };
        let ranking = AgentRanking::new(context, None, mix(self.config.seed ^ mix(self.sequence)));
        self.tree.compare(self.clients.get(left).leaf, self.clients.get(right).leaf, &ranking)
    }

    /// Marks the claims that a smaller task has overtaken. A task that is as large has not won by its size:
    /// its own launch may have moved its client back in the order. Any task can take a fixed port.
    fn mark_overtaken(&mut self) {
        let launches = std::mem::take(&mut self.holds.launches);
        if launches.is_empty() {
            return;
        }

        let mut overtaken = Vec::new();
        for (key, claim) in self.holds.claims.iter().filter(|(_, claim)| !claim.is_overtaken) {
            let total = claim.demand.total();
            let mut smaller =
                launches.iter().filter(|(_, size)| !size.contains(&total) || !claim.demand.ports.is_empty());
            // A stack can overtake its own slot.
            if smaller.any(|(other, _)| self.compare_clients(key.client, *other).is_le()) {
                overtaken.push(key.clone());
            }
        }

        for key in overtaken {
            if let Some(claim) = self.holds.claims.get_mut(&key) {
                claim.is_overtaken = true;
                claim.next_search = Millis::ZERO;
            }
        }
    }

    /// Lets long waits survive a failover.
    fn record_long_waits(&mut self) {
        let unrecorded =
            self.holds.claims.iter().filter(|(_, claim)| !claim.is_recorded && claim.open_tasks() > 0);
        let long = unrecorded.filter(|(_, claim)| self.now.saturating_sub(claim.since) >= HOLD_AFTER);
        let keys: Vec<ClaimKey> = long.map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.record_wait(&key);
        }
    }

    /// Drops the times that are older than all waits.
    fn forget_served_teams(&mut self) {
        let oldest = self.holds.claims.values().map(|claim| claim.since).min().unwrap_or(Millis::FOREVER);
        self.holds.served_at.retain(|_, at| *at > oldest);
    }

    /// The longest remaining time of a task for which a claim waits. A team's jobs do not inherit the wait
    /// behind an earlier one, because a long queue would otherwise keep room idle all the time.
    fn patience(&self, key: &ClaimKey) -> Millis {
        if on(Fault::EndlessPatience) {
            return Millis(Millis::FOREVER.0 - 1);
        }

        let mut since = self.holds.claims[key].since;
        if key.id.kind == DemandKind::Job
            && let Some(served_at) = self.holds.served_at.get(self.team_of(key.client))
        {
            since = since.max(*served_at);
        }
        Millis(self.now.saturating_sub(since).0 / 2).max(PATIENCE_MIN)
    }

    // Existing holds.

    fn holds_to_check(&self, is_regular: bool) -> Vec<ClaimKey> {
        let has_changed = |key: &ClaimKey| {
            !key.id.kind.is_owed()
                && self.places_of(key).iter().any(|agent_ix| self.agents.dirty.has(agent_ix.0))
        };
        let mut keys: Vec<_> = self.holds.held.iter().filter(|key| is_regular || has_changed(key)).collect();
        keys.sort_by_key(|key| self.holds.claims[key].checked_at);

        let mut visits = 0;
        let mut due = Vec::new();
        for key in keys {
            if visits < VISITS_PER_REVIEW {
                visits += self.holds.claims[key].places().len();
                due.push(key.clone());
            }
        }
        due
    }

    fn check_hold(&mut self, key: &ClaimKey, review: &mut Review<'_>) {
        let claim = &self.holds.claims[key];
        if claim.open_tasks() == 0 {
            // The offer may never expire, and the hold bars those of its team.
            if self.now >= claim.offered_at.saturating_add(HOLD_AFTER) {
                self.set_hold(key, None);
            }
            return;
        }

        let precedence = claim.hold.as_ref().map_or(HoldPrecedence::Ordinary, |hold| hold.precedence);
        let bounds = self.quota_within_patience(key, review);
        let places = self.suitable_places(key, &bounds, review);
        self.put_places(key, precedence, places);
    }

    /// The places of a claim's hold that are still suitable.
    fn suitable_places(&self, key: &ClaimKey, bounds: &Quantities, review: &mut Review<'_>) -> Places {
        let mut counts = BTreeMap::<AgentIx, usize>::new();
        for agent_ix in self.places_of(key) {
            *counts.entry(agent_ix).or_default() += 1;
        }

        let mut candidates = Vec::new();
        for (agent_ix, count) in counts.into_iter().filter(|(agent_ix, _)| self.can_take(key, *agent_ix)) {
            candidates.extend(self.candidates_on(key, agent_ix, None, review).into_iter().take(count));
        }

        let mut places = Places::default();
        places.extend(candidates, self.holds.claims[key].demand.tasks as usize, bounds);
        places
    }

    /// Lets a hold begin, go on or end. New work needs places for all its tasks.
    fn put_places(&mut self, key: &ClaimKey, precedence: HoldPrecedence, mut places: Places) {
        let now = self.now;
        let Some(claim) = self.holds.claims.get_mut(key) else { return };
        claim.checked_at = now;
        claim.expected_start = now.saturating_add(places.after);

        let least = if key.id.kind.is_owed() { 1 } else { claim.demand.tasks as usize };
        places.agents.sort();
        let since = claim.hold.as_ref().map_or(now, |hold| hold.since);
        let hold = if places.agents.len() >= least {
            Some(Hold { precedence, places: places.agents, since })
        } else {
            None
        };
        if hold != claim.hold {
            self.set_hold(key, hold);
        }
    }

    // New holds.

    /// The claims for which this review searches agents, in order.
    fn applicants(&self, is_regular: bool) -> Vec<Applicant> {
        let mut applicants: Vec<_> = if is_regular {
            self.holds.claims.keys().filter_map(|key| self.applicant(key)).collect()
        } else {
            self.holds.owed.iter().filter_map(|key| self.applicant(key)).collect()
        };

        let in_order = |left: &Applicant, right: &Applicant| {
            left.precedence
                .cmp(&right.precedence)
                .then_with(|| self.compare_clients(left.key.client, right.key.client))
        };
        let turn = |applicant: &Applicant| (applicant.next_search, applicant.needs_pieces);
        applicants.sort_by(|left, right| turn(left).cmp(&turn(right)).then_with(|| in_order(left, right)));

        let mut visits = 0;
        let mut due = Vec::new();
        for applicant in applicants.into_iter().take(SEARCHES_MAX) {
            let named = self.holds.claims[&applicant.key].demand.agents.as_ref();
            if visits < VISITS_PER_REVIEW {
                visits += named.map_or(self.agents.slots.count(), BTreeSet::len);
                due.push(applicant);
            }
        }
        due.sort_by(in_order);
        due
    }

    fn applicant(&self, key: &ClaimKey) -> Option<Applicant> {
        let claim = &self.holds.claims[key];
        let has_waited = key.id.kind.is_owed() || self.now.saturating_sub(claim.since) >= HOLD_AFTER;
        let may_search = has_waited && self.lacks_places(key) && !self.clients.hoarding.has(key.client.0);
        if !may_search || !self.team_may_hold(key) {
            return None;
        }

        let precedence = self.precedence(key);
        let needs_pieces = precedence == HoldPrecedence::Ordinary && !claim.is_overtaken;
        Some(Applicant { key: key.clone(), precedence, needs_pieces, next_search: claim.next_search })
    }

    /// Returns true if some tasks of a claim have neither an offer nor a place, and a search is due.
    pub(super) fn lacks_places(&self, key: &ClaimKey) -> bool {
        let claim = &self.holds.claims[key];
        claim.places().len() < claim.open_tasks() && claim.next_search <= self.now && !on(Fault::NoHolds)
    }

    fn precedence(&self, key: &ClaimKey) -> HoldPrecedence {
        if key.id.kind.is_owed() {
            return HoldPrecedence::Owed;
        }

        // The team's other hold has its part of the guarantee. Otherwise, small tasks could always pass it.
        let is_of_team = |other: &&ClaimKey| {
            *other != key
                && !other.id.kind.is_owed()
                && self.team_of(other.client) == self.team_of(key.client)
        };
        let mut total = self.holds.claims[key].demand.total();
        for other in self.holds.held.iter().filter(is_of_team) {
            total = total.saturating_add(&self.holds.claims[other].demand.total());
        }

        if self.guarantee_covers(key.client, &total) {
            HoldPrecedence::Guarantee
        } else {
            HoldPrecedence::Ordinary
        }
    }

    /// Returns true if the role's guarantee names one of these resources, and has room for each that it
    /// names.
    pub(crate) fn guarantee_covers(&self, client: ClientIx, total: &Quantities) -> bool {
        let Some(quota_ix) = self.clients.get(client).quota else { return false };
        let quota = &self.quotas.get(quota_ix).quota;
        let unused = quota.guarantees().saturating_sub(&self.consumed(quota.role()).unwrap_or_default());

        let is_named = |name: &str| !quota.guarantees().get(name).is_zero();
        total.iter().any(|(name, _)| is_named(name))
            && total.iter().all(|(name, amount)| !is_named(name) || amount <= unused.get(name))
    }

    fn try_grant(&mut self, applicant: &Applicant, review: &mut Review<'_>) {
        let key = &applicant.key;
        if !self.team_may_hold(key) {
            return;
        }

        let agents = self.agents_to_search(key);
        if !applicant.needs_pieces || self.lies_unused_in_pieces(key, &agents) {
            let places = self.choose_places(key, &agents, review);
            self.put_places(key, applicant.precedence, places);
        }

        if let Some(claim) = self.holds.claims.get_mut(key)
            && claim.places().len() < claim.open_tasks()
        {
            claim.next_search = self.now.saturating_add(SEARCH_INTERVAL);
        }
    }

    fn agents_to_search(&self, key: &ClaimKey) -> Vec<AgentIx> {
        let mut agents = if self.holds.claims[key].demand.agents.is_some() {
            self.named_agents(key)
        } else {
            self.agents.slots.iter().map(|(agent_ix, _)| agent_ix).collect()
        };

        let start = mix(self.now.0) as usize % agents.len().max(1);
        agents.rotate_left(start);
        agents.into_iter().filter(|agent_ix| self.can_take(key, *agent_ix)).take(SEARCH_AGENTS_MAX).collect()
    }

    /// Returns true if an agent could be offered for a task of the demand, were it empty.
    fn can_take(&self, key: &ClaimKey, agent_ix: AgentIx) -> bool {
        let demand = &self.holds.claims[key].demand;
        let agent = &self.agents.slots[agent_ix];
        if !self.is_offerable(agent_ix) || !demand.allows(&agent.id) || !fits(&demand.size, agent.total()) {
            return false;
        }

        match self.eligibility(agent_ix, self.now).admit(key.client) {
            Ok(_) => true,
            // A stack narrows its constraints to its best agent for a short time.
            Err(Refusal::Constraint) => demand.agents.is_some(),
            Err(_) => false,
        }
    }

    /// Keeps the suitable places of a claim, and adds places on these agents for its other tasks.
    fn choose_places(&mut self, key: &ClaimKey, agents: &[AgentIx], review: &mut Review<'_>) -> Places {
        let bounds = self.quota_within_patience(key, review);
        let mut places = self.suitable_places(key, &bounds, review);

        let claimed = self.claimed_by_others(key);
        let tasks = self.holds.claims[key].demand.tasks as usize;
        let mut candidates = Vec::new();
        let mut immediate = places.agents.len();
        for &agent_ix in agents {
            let id = &self.agents.slots[agent_ix].id;
            let kept = places.agents.iter().filter(|agent| *agent == id).count();
            for candidate in self.candidates_on(key, agent_ix, claimed.get(id), review).into_iter().skip(kept)
            {
                immediate += usize::from(candidate.start.after == Millis::ZERO);
                candidates.push(candidate);
            }

            // After the loss of many agents, most slots wait only for the end of offers. Each forecast reads
            // all tasks of an agent, so a search for still better places would delay the leader.
            if key.id.kind.is_owed() && immediate >= tasks && candidates.len() >= CANDIDATES_MIN {
                break;
            }
        }

        places.extend(candidates, tasks, &bounds);
        places
    }

    /// The agents of other holds, each with the amounts on which a new hold for this claim must not count.
    ///
    /// New work can have that room only after those holds, so a hold of its own would keep more idle for
    /// nothing. Younger waits do not count, because a stream of them could keep an old one from any hold.
    fn claimed_by_others(&self, key: &ClaimKey) -> BTreeMap<&AgentId, Quantities> {
        let claim = &self.holds.claims[key];
        let rank = (self.precedence(key), claim.since);

        let mut claimed = BTreeMap::<_, Quantities>::new();
        for (other_key, hold) in self.holds.all().filter(|(other, _)| *other != key) {
            let other = &self.holds.claims[other_key];
            let is_ahead = !key.id.kind.is_owed()
                && (hold.precedence, other.since) <= rank
                && !self.passes_hold(key, other_key);
            for agent in &hold.places {
                let amounts = claimed.entry(agent).or_default();
                if is_ahead {
                    *amounts = amounts.saturating_add(&other.demand.size);
                }
            }
        }
        claimed
    }

    /// Returns a candidate for each task of a claim that has room on an agent within its patience. `claimed`
    /// is `None` for an agent without other holds.
    fn candidates_on(
        &self,
        key: &ClaimKey,
        agent_ix: AgentIx,
        claimed: Option<&Quantities>,
        review: &mut Review<'_>,
    ) -> Vec<Candidate> {
        let agent = &self.agents.slots[agent_ix];
        let forecast = review
            .forecasts
            .entry(agent_ix)
            .or_insert_with(|| Forecast::new(agent.total(), review.workload.on_agent(&agent.id)));
        let demand = &self.holds.claims[key].demand;
        let role = &self.clients.get(key.client).role;
        let starts = forecast.starts(demand, role, self.patience(key), &claimed.cloned().unwrap_or_default());

        // A client that has declined this much does not wait because of its size.
        let wanted = starts.into_iter().take_while(|start| {
            blocked_until(agent, &self.clients, key.client, &start.place, self.now).is_none()
        });
        wanted.map(|start| Candidate { agent: agent.id.clone(), is_held: claimed.is_some(), start }).collect()
    }

    /// Returns true if a claim could start now with what plans have left over, were it on one agent.
    fn lies_unused_in_pieces(&mut self, key: &ClaimKey, agents: &[AgentIx]) -> bool {
        let (framework, role) = self.names_of(key.client);
        let total = self.holds.claims[key].demand.total();

        let bookings = self.book_holds(&framework);
        let planned = agents.iter().filter(|agent_ix| !self.agents.dirty.has(agent_ix.0));
        let free = planned.map(|agent_ix| self.free_for(&role, *agent_ix));
        let pieces: Vec<Resources> = free.filter(|free| !fits(&total, free)).collect();
        let bounds = self.quota_of_claim(key);
        self.unbook_holds(bookings);

        fits(&total, &Resources::sum(&pieces)) && excess(&total, &bounds).is_empty()
    }

    // Quota.

    /// The most that a claim could get under its limit and the guarantees of other roles, once the tasks have
    /// ended for which it waits. Resources without an entry are unlimited.
    fn quota_within_patience(&mut self, key: &ClaimKey, review: &mut Review<'_>) -> Quantities {
        // The lists of tasks are expensive, so they are read only if their ends can change the answer.
        let total = self.holds.claims[key].demand.total();
        let present = self.quota_of_claim(key);
        let headroom = self.quotas.lasting_headroom().target(&self.kinds).unwrap_or_default();
        let may_lack_headroom = !excess(&total, &headroom).is_empty();
        if excess(&total, &present).is_empty() && !may_lack_headroom {
            return present;
        }

        let own = self.clients.get(key.client).quota;
        let mut teams = Vec::from_iter(own.map(Some));
        if may_lack_headroom {
            teams.push(None);
        }
        for team in &teams {
            if !review.releases.contains_key(team) {
                review.releases.insert(*team, self.releases_of(*team, review.workload));
            }
        }

        let patience = self.patience(key);
        let mut releases = Vec::new();
        for team in &teams {
            let is_listed_twice = |release: &Release| team.is_none() && own.is_some() && release.quota == own;
            let listed = review.releases[team].iter();
            releases.extend(listed.filter(|release| release.after <= patience && !is_listed_twice(release)));
        }

        self.book_releases(&releases, -1);
        let bounds = self.quota_of_claim(key);
        self.book_releases(&releases, 1);
        bounds
    }

    fn releases_of(&mut self, team: Option<QuotaIx>, workload: &dyn Workload) -> Vec<Release> {
        let name = team.map(|quota| self.quotas.get(quota).quota.role().as_str());
        let mut releases = Vec::new();
        for occupant in workload.of_team(name) {
            releases.push(Release {
                after: occupant.remaining,
                quota: self.quotas.of_role(&occupant.role),
                is_offerable: self
                    .agents
                    .find(&occupant.agent)
                    .is_some_and(|agent_ix| self.is_offerable(agent_ix)),
                amounts: self.kinds.amounts_of(&occupant.resources, counts).into(),
            });
        }
        releases
    }

    /// Releases the quota of some work (`sign` −1), or takes it again (1).
    fn book_releases(&mut self, releases: &[&Release], sign: i64) {
        for release in releases {
            for (kind, amount) in &release.amounts {
                self.quotas.hold(release.quota, *kind, amount.wrapping_mul(sign), release.is_offerable);
            }
        }
    }
}
