//! Decides when an unanswered offer expires.
//!
//! Some schedulers keep offers on purpose. An offer that is older than
//! [`Config::offer_timeout`](crate::Config::offer_timeout) therefore expires only if it has a *competitor*: a
//! client of another framework that could get its resources or its quota. `responsiveness.rs` decides who
//! gets the resources afterwards.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{AgentId, FrameworkId, Millis, OfferId, Resource, Resources, Role, can_handle};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    eligibility::{Ineligible, Refusal},
    index::{AgentIx, ClientIx},
    quota::{QuotaBounds, counts},
};

/// Minimum time between two checks of all offers.
const CHECK_ALL_INTERVAL: Millis = Millis(1000);
/// Maximum number of agents, and of pairs of an agent and a client, in one batch of checks. Further agents
/// wait for [`BATCH_PAUSE`].
const BATCH_AGENTS_MAX: usize = 1024;
const BATCH_PAIRS_MAX: usize = 32_768;
const BATCH_PAUSE: Millis = Millis(50);

/// An offer that the state has confirmed.
#[derive(Clone, Copy, Debug)]
pub struct IssuedOffer<'a> {
    /// Id of the offer.
    pub id: &'a OfferId,
    /// The recipient.
    pub framework: &'a FrameworkId,
    /// The recipient's role.
    pub role: &'a Role,
    /// The agent that has the resources.
    pub agent: &'a AgentId,
    /// The offered resources.
    pub resources: &'a Resources,
}

#[derive(Clone, Debug)]
pub(crate) struct OutstandingOffer {
    pub(crate) id: OfferId,
    client: ClientIx,
    pub(crate) agent_ix: AgentIx,
    pub(crate) resources: Resources,
    deadline: Millis,
    /// Sequence number at which the offer was made.
    sequence: u64,
    /// True if the holder already hoarded at that time, and so got only what all others had left.
    is_leftover: bool,
}

#[derive(Clone, Debug)]
struct AgentOffers {
    offers: Vec<OutstandingOffer>,
    check_at: Millis,
}

/// Index of the outstanding offers that have not expired. Empty if offers have no timeout.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutstandingOffers {
    agent_of: BTreeMap<OfferId, AgentIx>,
    by_agent: BTreeMap<AgentIx, AgentOffers>,
    /// The time of each agent's next check, earliest first.
    checks: BTreeSet<(Millis, AgentIx)>,
    /// The end of the pause after a full batch.
    next_batch: Millis,
    /// The time of the next check of all offers, if one is scheduled.
    check_all_at: Option<Millis>,
    /// The time of the last check of all offers.
    checked_all: Millis,
}

/// A client that could get resources if offers were rescinded.
#[derive(Clone, Copy, Debug)]
struct Competitor {
    client: ClientIx,
    can_use_agent: bool,
    /// True if its limit or the guarantees are in its way. Each offer to its own team takes a part of that.
    lacks_quota: bool,
    /// True if the guarantees are in its way. An offer to any team can take a part of what they leave.
    lacks_headroom: bool,
}

/// The competition for some offers of one agent.
#[derive(Debug)]
struct Competition {
    /// The offers that have a competitor.
    wanted: Vec<OutstandingOffer>,
    competitors: Vec<Competitor>,
    /// The first end of a filter that keeps a client from being a competitor.
    filtered_until: Millis,
}

impl OutstandingOffers {
    fn schedule(&mut self, agent_ix: AgentIx, at: Millis) {
        if let Some(agent) = self.by_agent.get_mut(&agent_ix) {
            self.checks.remove(&(agent.check_at, agent_ix));
            agent.check_at = at;
            self.checks.insert((at, agent_ix));
        }
    }

    pub(crate) fn remove(&mut self, id: &OfferId) {
        let Some(agent_ix) = self.agent_of.remove(id) else { return };
        let Some(agent) = self.by_agent.get_mut(&agent_ix) else { return };
        agent.offers.retain(|offer| offer.id != *id);
        if agent.offers.is_empty() {
            self.remove_agent(agent_ix);
        }
    }

    pub(crate) fn remove_agent(&mut self, agent_ix: AgentIx) {
        let Some(agent) = self.by_agent.remove(&agent_ix) else { return };
        self.checks.remove(&(agent.check_at, agent_ix));
        for offer in agent.offers {
            self.agent_of.remove(&offer.id);
        }
    }

    pub(crate) fn of_agent(&self, agent_ix: AgentIx) -> Vec<OutstandingOffer> {
        self.by_agent.get(&agent_ix).map(|agent| agent.offers.clone()).unwrap_or_default()
    }
}

impl Allocator {
    /// Starts the timeout of an offer. Its resources must have been passed to
    /// [`Allocator::track_allocation`].
    pub fn offer_issued(&mut self, offer: IssuedOffer<'_>, now: Millis) {
        let Some((client, agent_ix)) = self.pair(offer.framework, offer.role, offer.agent) else { return };
        self.note_offer(client, agent_ix, offer.resources);
        self.gangs.offer_issued(offer.id, client);

        let Some(timeout) = self.config.offer_timeout else { return };
        let deadline = now.saturating_add(timeout);
        self.offers.agent_of.insert(offer.id.clone(), agent_ix);
        let empty = AgentOffers { offers: Vec::new(), check_at: Millis::FOREVER };
        let agent = self.offers.by_agent.entry(agent_ix).or_insert(empty);
        agent.offers.push(OutstandingOffer {
            id: offer.id.clone(),
            client,
            agent_ix,
            resources: offer.resources.clone(),
            deadline,
            sequence: self.clients.next_sequence(),
            is_leftover: self.clients.hoarding.has(client.0),
        });

        let check_at = agent.check_at.min(deadline);
        self.offers.schedule(agent_ix, check_at);
    }

    /// Ends the timeout of an offer. Call this before its resources are given back.
    pub fn offer_ended(&mut self, offer: &OfferId) {
        self.offers.remove(offer);
        self.gangs.offer_ended(offer);
    }

    /// The earliest time at which [`Allocator::expire_offers`] has work.
    pub fn next_expiry_wake(&self) -> Option<Millis> {
        let (first, _) = self.offers.checks.first()?;
        let first = self.offers.check_all_at.map_or(*first, |all| all.min(*first));
        let first = self.gangs.next_offer_check().map_or(first, |check| check.min(first));
        Some(first.max(self.offers.next_batch))
    }

    /// Returns the offers that have expired by `now`, each only once. The caller must rescind them.
    pub fn expire_offers(&mut self, now: Millis) -> Vec<OfferId> {
        let is_due = self.next_expiry_wake().is_some_and(|wake| wake <= now);
        if !is_due {
            return Vec::new();
        }
        let Some(timeout) = self.config.offer_timeout else { return Vec::new() };

        self.advance_interval(now);
        self.revisit_for_renewed();

        // A check of all offers makes every agent due now.
        if self.offers.check_all_at.take_if(|at| *at <= now).is_some() {
            self.offers.checked_all = now;
            let later: Vec<_> = self.offers.checks.iter().filter(|(at, _)| *at > now).copied().collect();
            for (_, agent_ix) in later {
                self.offers.schedule(agent_ix, now);
            }
        }

        let mut expired = self.check_batch(now, timeout);
        if !self.quotas.is_empty()
            && self.end_timeouts_with(&expired, timeout)
            && self.offers.next_batch <= now
        {
            expired.extend(self.check_batch(now, timeout));
        }

        // Leftovers can pass between hoarders for ever. If they reclaimed their agent each time, a quiet
        // framework could starve there.
        let mut agents = BitSet::default();
        let mut newest = 0;
        for offer in expired.iter().filter(|offer| !offer.is_leftover) {
            agents.set(offer.agent_ix.0);
            newest = offer.sequence.max(newest);
        }
        if !agents.is_empty() {
            self.reclaim(agents, newest, now.saturating_add(timeout));
        }

        let for_gang = self.expire_for_gang(timeout, &expired);
        expired.into_iter().chain(for_gang).map(|offer| offer.id).collect()
    }

    /// Makes all offers due that a holder has received while one of its `expired` offers was running. Returns
    /// true if there were any.
    ///
    /// Quota joins the offers of different agents. If they expired in turn, a competitor would get either the
    /// agent or the quota, and each would return to the holder.
    fn end_timeouts_with(&mut self, expired: &[OutstandingOffer], timeout: Millis) -> bool {
        let holder = |offer: &OutstandingOffer| self.clients.get(offer.client).framework;
        let mut deadlines = BTreeMap::new();
        for offer in expired.iter().filter(|offer| offer.deadline <= self.now) {
            let latest = deadlines.entry(holder(offer)).or_insert(offer.deadline);
            *latest = offer.deadline.max(*latest);
        }
        if deadlines.is_empty() {
            return false;
        }

        let mut due = BTreeSet::new();
        for offer in self.offers.by_agent.values_mut().flat_map(|agent| &mut agent.offers) {
            if let Some(deadline) = deadlines.get(&holder(offer))
                && offer.deadline < deadline.saturating_add(timeout)
                && offer.deadline > *deadline
            {
                offer.deadline = *deadline;
                due.insert(offer.agent_ix);
            }
        }

        for agent_ix in &due {
            self.offers.schedule(*agent_ix, self.now);
        }
        !due.is_empty()
    }

    /// Checks a batch of the agents that are due, and returns their expired offers.
    fn check_batch(&mut self, now: Millis, timeout: Millis) -> Vec<OutstandingOffer> {
        // A check compares an agent with every client, so more clients mean fewer agents in a batch.
        let clients = self.clients.wanting.count().max(1) as usize;
        let mut expired = Vec::new();
        for _ in 0..(BATCH_PAIRS_MAX / clients).clamp(1, BATCH_AGENTS_MAX) {
            let Some((_, agent_ix)) = self.offers.checks.first().copied().filter(|(at, _)| *at <= now) else {
                return expired;
            };
            let next = self.check_offers_of(agent_ix, timeout, &mut expired);
            self.offers.schedule(agent_ix, next.max(now.saturating_add(BATCH_PAUSE)));
        }

        self.offers.next_batch = now.saturating_add(BATCH_PAUSE);
        expired
    }

    /// Schedules a check of all offers, because they may have a new competitor.
    pub(crate) fn check_all_offers_soon(&mut self) {
        let offers = &mut self.offers;
        if !offers.checks.is_empty() {
            offers.check_all_at = Some(offers.checked_all.saturating_add(CHECK_ALL_INTERVAL));
        }
    }

    /// Adds the expired offers of an agent to `expired`. Returns the time of the agent's next check.
    fn check_offers_of(
        &mut self,
        agent_ix: AgentIx,
        timeout: Millis,
        expired: &mut Vec<OutstandingOffer>,
    ) -> Millis {
        let now = self.now;
        let mut offers = self.offers.of_agent(agent_ix);

        // Not every event that creates a competitor triggers a check: quota may grow, or a task of this agent
        // may end.
        let after_timeout = now.saturating_add(timeout);
        let deadlines = offers.iter().map(|offer| offer.deadline);
        let next = deadlines.filter(|deadline| *deadline > now).fold(after_timeout, Millis::min);

        // A holder's newer offers of the agent expire too. Otherwise a competitor would only ever see parts
        // of the agent.
        let holder = |offer: &OutstandingOffer| self.clients.get(offer.client).framework;
        let overdue: BTreeSet<_> = offers.iter().filter(|offer| offer.deadline <= now).map(holder).collect();
        offers.retain(|offer| overdue.contains(&holder(offer)));

        let wanting = self.clients.wanting.clone();
        let Competition { wanted, competitors, filtered_until } = self.demand(agent_ix, offers, &wanting);
        if wanted.is_empty() {
            return next.min(filtered_until);
        }

        // The next plan may split the resources among clients that do not use them, again and again.
        for competitor in competitors {
            self.holds.mark_kept_waiting(competitor.client);
        }

        // A competitor stays blocked until the tick after the end of its filter.
        self.agents.slots[agent_ix].blocked.clear_all();
        for offer in wanted {
            self.offers.remove(&offer.id);
            self.clients.note_expiry(offer.client);
            expired.push(offer);
        }
        next
    }

    /// Finds the `offers` that one of `clients` could use if all of them were rescinded.
    fn demand(
        &mut self,
        agent_ix: AgentIx,
        mut offers: Vec<OutstandingOffer>,
        clients: &BitSet,
    ) -> Competition {
        let mut filtered_until = Millis::FOREVER;
        let framework = |client: ClientIx| self.clients.get(client).framework;
        let is_other =
            |client: &ClientIx| offers.iter().any(|offer| framework(offer.client) != framework(*client));
        let mut competitors: Vec<Competitor> =
            clients.ones().map(ClientIx).filter(is_other).map(|client| self.quota_needs(client)).collect();
        if competitors.is_empty() {
            return Competition { wanted: Vec::new(), competitors, filtered_until };
        }

        // Pretend that the offers are rescinded: their resources are free, and their quota is released.
        let interval = self.agents.interval;
        let spare = self.quotas.spare();
        let agent = &mut self.agents.slots[agent_ix];
        agent.begin_interval(interval);
        let mut resources = agent.free_resources();
        for offer in &offers {
            resources += &offer.resources.without_allocation().non_shared();
        }
        let free_resources = self.kinds.free_resources(resources, &self.config.min_allocatable);
        self.book_in_quota(&offers, -1);
        let frees_headroom = self.quotas.has_more_spare_than(&spare);

        // Keep the clients that would gain resources or quota, unless they have declined the resources.
        let next_tick = self.config.tick(self.round.saturating_add(1));
        let eligibility = self.eligibility(agent_ix, self.now);
        let is_offerable = self.is_offerable(agent_ix);
        competitors.retain_mut(|competitor| {
            let until = match eligibility.in_any_stage(competitor.client, &free_resources) {
                Err(Ineligible { refusal: Refusal::Refused { until }, .. }) => until,
                Err(Ineligible { refusal: Refusal::JustDeclined, .. }) => next_tick,
                result => {
                    let has_slot = self.has_slot_for(competitor.client, agent_ix, &free_resources.resources);
                    competitor.can_use_agent = is_offerable && (result.is_ok() || has_slot);
                    competitor.lacks_headroom &= frees_headroom;
                    return competitor.can_use_agent || competitor.lacks_quota;
                }
            };
            filtered_until = filtered_until.min(until);
            false
        });

        // The offers are still outstanding, so they take their quota again.
        self.book_in_quota(&offers, 1);

        offers.retain(|offer| competitors.iter().any(|competitor| self.is_wanted_by(offer, competitor)));
        Competition { wanted: offers, competitors, filtered_until }
    }

    /// Determines whether quota keeps a client from getting resources on any agent.
    fn quota_needs(&self, client: ClientIx) -> Competitor {
        let competitor =
            Competitor { client, can_use_agent: false, lacks_quota: false, lacks_headroom: false };
        if self.quotas.is_empty() || self.agents.withheld_for_quota.is_empty() {
            return competitor;
        }

        let entry = self.clients.get(client);
        let own = self.clients.view_of(client).and_then(|view| view.min_allocatable.get(&entry.role));
        let minimum = own.map_or(&self.config.min_allocatable[..], |own| &own[..]);
        let is_short = |room: QuotaBounds| {
            room.limit.iter().chain(&room.headroom).any(|(_, left)| *left == 0)
                || room.is_short_of(&self.kinds, minimum)
        };

        let room = self.quotas.room_with_guarantee(entry.quota, |_| 0);
        let headroom = QuotaBounds { headroom: room.headroom.clone(), ..QuotaBounds::default() };
        Competitor { lacks_quota: is_short(room), lacks_headroom: is_short(headroom), ..competitor }
    }

    /// Releases the quota of offers (`sign` −1), or takes it again (1).
    pub(crate) fn book_in_quota(&mut self, offers: &[OutstandingOffer], sign: i64) {
        if self.quotas.is_empty() {
            return;
        }
        for offer in offers {
            let quota = self.clients.get(offer.client).quota;
            for (kind, amount) in self.kinds.amounts_of(&offer.resources.without_allocation(), counts) {
                self.quotas.give(quota, kind, amount.wrapping_mul(sign));
            }
        }
    }

    fn is_wanted_by(&self, offer: &OutstandingOffer, competitor: &Competitor) -> bool {
        let holder = self.clients.get(offer.client);
        let client = self.clients.get(competitor.client);
        let Some(view) = self.clients.view_of(competitor.client) else { return false };
        if holder.framework == client.framework {
            return false;
        }

        let fits = |resource: &Resource| {
            !resource.shared
                && resource.is_allocatable_to(&client.role)
                && can_handle(view.capabilities, resource)
        };
        let can_use_resources = competitor.can_use_agent && offer.resources.iter().any(fits);
        can_use_resources || self.keeps_quota_from(offer, competitor)
    }

    fn keeps_quota_from(&self, offer: &OutstandingOffer, competitor: &Competitor) -> bool {
        let shares_quota = self.clients.get(offer.client).quota == self.clients.get(competitor.client).quota;
        let needs_quota = competitor.lacks_headroom || (competitor.lacks_quota && shares_quota);
        needs_quota && offer.resources.iter().any(counts)
    }

    /// Returns the other frameworks whose outstanding offers of an agent `client` is waiting for.
    pub(crate) fn holders_before(&mut self, client: ClientIx, agent_ix: AgentIx) -> Vec<FrameworkId> {
        let mut offers = self.offers.of_agent(agent_ix);
        offers.retain(|offer| self.clients.get(offer.client).framework != self.clients.get(client).framework);
        let wanted = self.demand(agent_ix, offers, &BitSet::only(client.0)).wanted;

        let holders: BTreeSet<_> =
            wanted.iter().map(|offer| self.clients.get(offer.client).framework).collect();
        holders.into_iter().map(|holder| self.clients.frameworks[holder].id.clone()).collect()
    }
}
