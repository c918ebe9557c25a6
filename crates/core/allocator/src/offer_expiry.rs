//! Decides when an unanswered offer expires.
//!
//! Some schedulers keep offers on purpose. An offer therefore expires only while it has a *rival*: a client of another
//! framework that could get its resources or its quota. The time depends on the holder:
//!
//! | holder | time |
//! |---|---|
//! | normally | [`Config::offer_timeout`](crate::Config::offer_timeout) |
//! | it hoards | a fifth of the timeout |
//! | the resources have returned because no rival used them | twice the previous time, up to [`BACKOFF_MAX`] |
//! | it shows no sign of life, and a rival waits behind it after another offer has expired | a twentieth of the timeout |
//!
//! `responsiveness.rs` decides who gets the resources afterwards.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{AgentId, FrameworkId, Millis, OfferId, Resource, Resources, Role, can_handle};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    eligibility::{Ineligible, Refusal},
    index::{AgentIx, ClientIx, FrameworkIx},
    quota::{Headroom, counts},
    responsiveness::{Responsiveness, Round},
};

/// Longest time to which the timeout doubles.
const BACKOFF_MAX: Millis = Millis::from_secs(120);
/// Part of the timeout that a hoarding framework gets.
const HOARDER_DIVISOR: u64 = 5;
/// Part of the timeout that each of several frameworks without a sign of life gets.
const TRIAL_DIVISOR: u64 = 20;
/// Lower bound of these parts.
const PART_MIN: Millis = Millis(500);

/// Minimum time between two checks of all offers.
const CHECK_ALL_INTERVAL: Millis = Millis(1000);
/// Maximum number of agents, and of pairs of an agent and a client, in one batch of checks. Further agents wait for
/// [`BATCH_PAUSE`].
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
    /// True if an earlier leader issued the offer. Its age is unknown, and it counts as half of the timeout.
    pub is_inherited: bool,
}

#[derive(Clone, Debug)]
struct OutstandingOffer {
    id: OfferId,
    client: ClientIx,
    resources: Resources,
    issued: Millis,
    /// Age of the offer at `issued`.
    head_start: Millis,
}

#[derive(Debug)]
struct AgentOffers {
    offers: Vec<OutstandingOffer>,
    check_at: Millis,
}

/// Index of the outstanding offers that have not expired. Empty if offers have no timeout.
#[derive(Debug, Default)]
pub(crate) struct OutstandingOffers {
    agent_of: BTreeMap<OfferId, AgentIx>,
    by_agent: BTreeMap<AgentIx, AgentOffers>,
    checks: BTreeSet<(Millis, AgentIx)>,
    next_batch: Millis,
    check_all_at: Option<Millis>,
    checked_all: Millis,
    abandoned: AbandonedTime,
}

/// The time for which offers were outstanding that were then lost with their streams.
///
/// It belongs to no framework, agent or role, because a scheduler can come back with another one of each. No answer resets
/// it, because the answer may be for other resources.
#[derive(Debug, Default)]
struct AbandonedTime {
    total: Millis,
    last_loss: Millis,
}

impl AbandonedTime {
    /// Adds the time from `issued` to `now`, and returns the total. Overlapping times count once. A gap of more than
    /// `timeout` resets the total.
    fn add(&mut self, issued: Millis, now: Millis, timeout: Millis) -> Millis {
        if issued.saturating_sub(self.last_loss) > timeout {
            self.total = Millis::ZERO;
        }
        self.total = self.total.saturating_add(now.saturating_sub(issued.max(self.last_loss)));
        self.last_loss = now;
        self.total
    }
}

/// A client that could get resources if offers were rescinded.
#[derive(Clone, Copy, Debug)]
struct Competitor {
    client: ClientIx,
    can_use_agent: bool,
    is_at_limit: bool,
    lacks_headroom: bool,
}

/// The rivals of a framework on one agent.
#[derive(Debug)]
struct Demand {
    competitors: Vec<Competitor>,
    /// The first end of a filter that keeps a client from being a rival.
    filtered_until: Millis,
}

impl OutstandingOffers {
    fn schedule(&mut self, slot: AgentIx, at: Millis) {
        if let Some(agent) = self.by_agent.get_mut(&slot) {
            self.checks.remove(&(std::mem::replace(&mut agent.check_at, at), slot));
            self.checks.insert((at, slot));
        }
    }

    fn remove(&mut self, id: &OfferId) {
        let Some(slot) = self.agent_of.remove(id) else { return };
        let Some(agent) = self.by_agent.get_mut(&slot) else { return };
        agent.offers.retain(|offer| offer.id != *id);
        if agent.offers.is_empty() {
            self.remove_agent(slot);
        }
    }

    pub(crate) fn remove_agent(&mut self, slot: AgentIx) {
        let Some(agent) = self.by_agent.remove(&slot) else { return };
        self.checks.remove(&(agent.check_at, slot));
        for offer in agent.offers {
            self.agent_of.remove(&offer.id);
        }
    }

    fn of_agent(&self, slot: AgentIx) -> Vec<OutstandingOffer> {
        self.by_agent.get(&slot).map(|agent| agent.offers.clone()).unwrap_or_default()
    }
}

fn part_of(timeout: Millis, divisor: u64) -> Millis {
    Millis(timeout.0 / divisor).max(PART_MIN).min(timeout)
}

fn doubled(time: Millis, times: u32, longest: Millis) -> Millis {
    Millis(time.0.saturating_mul(2u64.saturating_pow(times))).min(longest)
}

impl Allocator {
    /// Starts the timeout of an offer. Its resources must have been passed to [`Allocator::take`].
    pub fn offer_issued(&mut self, offer: IssuedOffer<'_>, now: Millis) {
        let Some(timeout) = self.config.offer_timeout else { return };
        let Some((client, slot)) = self.pair(offer.framework, offer.role, offer.agent) else { return };
        if let Some(round) = self.rounds.by_agent.get_mut(&slot) {
            round.offered(client);
        }
        let head_start = Millis(if offer.is_inherited { timeout.0 / 2 } else { 0 });
        let (id, resources) = (offer.id.clone(), offer.resources.clone());
        self.offers.agent_of.insert(id.clone(), slot);
        let empty = AgentOffers { offers: Vec::new(), check_at: Millis::FOREVER };
        let agent = self.offers.by_agent.entry(slot).or_insert(empty);
        agent.offers.push(OutstandingOffer { id, client, resources, issued: now, head_start });
        let check_at = agent.check_at.min(now.saturating_add(part_of(timeout, TRIAL_DIVISOR)));
        self.offers.schedule(slot, check_at);
    }

    /// Ends the timeout of an offer. Call this before its resources are given back.
    pub fn offer_ended(&mut self, offer: &OfferId) {
        self.offers.remove(offer);
    }

    /// Records that a framework is about to lose its offers with its stream. Such offers share one timeout in the whole
    /// cluster, after which they count as expired. Otherwise schedulers that come and go would never have an old offer.
    pub fn offers_abandoned(&mut self, framework: &FrameworkId, now: Millis) {
        let (Some(timeout), Some(holder)) = (self.config.offer_timeout, self.clients.framework(framework))
        else {
            return;
        };
        self.advance_interval(now);
        let is_own = |offer: &&OutstandingOffer| self.clients.get(offer.client).framework == holder;
        let own_offers =
            |agent: &AgentOffers| agent.offers.iter().filter(is_own).cloned().collect::<Vec<_>>();
        let agents = self.offers.by_agent.iter().map(|(slot, agent)| (*slot, own_offers(agent)));
        let agents: Vec<_> = agents.filter(|(_, offers)| !offers.is_empty()).collect();
        let issued = agents.iter().flat_map(|(_, offers)| offers).map(|offer| offer.issued).min();
        if issued.is_none_or(|issued| self.offers.abandoned.add(issued, self.now, timeout) < timeout) {
            return;
        }
        for (slot, mut offers) in agents {
            let Demand { competitors, .. } = self.demand(slot, &offers, self.clients.wanting.clone(), holder);
            offers.retain(|offer| competitors.iter().any(|competitor| self.is_wanted_by(offer, competitor)));
            if !offers.is_empty() {
                self.expire(slot, &offers, &competitors, timeout);
            }
        }
    }

    /// The earliest time at which [`Allocator::expire_offers`] has work.
    pub fn next_expiry_wake(&self) -> Option<Millis> {
        let (first, _) = self.offers.checks.first()?;
        let first = self.offers.check_all_at.map_or(*first, |all| all.min(*first));
        Some(first.max(self.offers.next_batch))
    }

    /// Returns the offers that have expired by `now`, each only once. The caller must rescind them.
    pub fn expire_offers(&mut self, now: Millis) -> Vec<OfferId> {
        let is_due = self.next_expiry_wake().is_some_and(|wake| wake <= now);
        let Some(timeout) = self.config.offer_timeout.filter(|_| is_due) else { return Vec::new() };
        self.advance_interval(now);
        self.revisit_for_renewed();
        if self.offers.check_all_at.take_if(|at| *at <= now).is_some() {
            self.offers.checked_all = now;
            let later: Vec<_> = self.offers.checks.iter().filter(|(at, _)| *at > now).copied().collect();
            later.into_iter().for_each(|(_, slot)| self.offers.schedule(slot, now));
        }
        let clients = self.clients.wanting.count().max(1) as usize;
        let mut expired = Vec::new();
        for _ in 0..(BATCH_PAIRS_MAX / clients).clamp(1, BATCH_AGENTS_MAX) {
            let Some((_, slot)) = self.offers.checks.first().copied().filter(|(at, _)| *at <= now) else {
                return expired;
            };
            let next = self.check_offers_of(slot, timeout, &mut expired);
            self.offers.schedule(slot, next.max(now.saturating_add(BATCH_PAUSE)));
        }
        self.offers.next_batch = now.saturating_add(BATCH_PAUSE);
        expired
    }

    /// Schedules a check of all offers, because they may have a new rival or a shorter timeout.
    pub(crate) fn check_all_offers_soon(&mut self) {
        let offers = &mut self.offers;
        if !offers.checks.is_empty() {
            offers.check_all_at = Some(offers.checked_all.saturating_add(CHECK_ALL_INTERVAL));
        }
    }

    /// Adds the expired offers of an agent to `expired`. Returns the time of the agent's next check.
    fn check_offers_of(&mut self, slot: AgentIx, timeout: Millis, expired: &mut Vec<OfferId>) -> Millis {
        let (now, offers) = (self.now, self.offers.of_agent(slot));
        // Not every event that creates a rival triggers a check: quota may grow, or a task of this agent may end.
        let mut next = now.saturating_add(timeout);
        let mut demands: BTreeMap<FrameworkIx, Demand> = BTreeMap::new();
        for offer in &offers {
            let earliest = self.deadline(slot, offer, None, timeout);
            if earliest > now {
                next = next.min(earliest);
                continue;
            }
            let holder = self.clients.get(offer.client).framework;
            let demand = demands.entry(holder).or_insert_with(|| {
                let wanting = self.clients.wanting.clone();
                self.demand(slot, &self.rescinded_together(slot, &offers, holder), wanting, holder)
            });
            let competitors =
                demand.competitors.iter().filter(|competitor| self.is_wanted_by(offer, competitor));
            let deadline = competitors
                .map(|competitor| self.deadline(slot, offer, Some(competitor.client), timeout))
                .min();
            if deadline.is_some_and(|deadline| deadline <= now) {
                let mut together = self.rescinded_together(slot, &offers, holder);
                together.retain(|offer| {
                    demand.competitors.iter().any(|competitor| self.is_wanted_by(offer, competitor))
                });
                self.expire(slot, &together, &demand.competitors, timeout);
                expired.extend(together.into_iter().map(|offer| offer.id));
                return now;
            }
            next = next.min(demand.filtered_until).min(deadline.unwrap_or(Millis::FOREVER));
        }
        next
    }

    /// The offers that expire together with an offer of `holder`: its other ones, those of silent frameworks, and overdue
    /// ones. Otherwise a rival that needs the whole agent would only ever see parts of it.
    fn rescinded_together(
        &self,
        slot: AgentIx,
        offers: &[OutstandingOffer],
        holder: FrameworkIx,
    ) -> Vec<OutstandingOffer> {
        let is_overdue = |offer: &OutstandingOffer| {
            let timeout = self.config.offer_timeout.unwrap_or(Millis::FOREVER);
            let regular = offer.issued.saturating_add(timeout.saturating_sub(offer.head_start));
            regular.max(self.deadline(slot, offer, None, timeout)) <= self.now
        };
        let is_included = |offer: &&OutstandingOffer| {
            self.clients.get(offer.client).framework == holder
                || self.clients.silent.has(offer.client.0)
                || is_overdue(offer)
        };
        offers.iter().filter(is_included).cloned().collect()
    }

    /// The time at which an offer expires if `competitor` waits for it. With `None`, the earliest time for any rival.
    fn deadline(
        &self,
        slot: AgentIx,
        offer: &OutstandingOffer,
        competitor: Option<ClientIx>,
        timeout: Millis,
    ) -> Millis {
        let (now, holder, none) = (self.now, offer.client.0, Round::default());
        let round = self.rounds.by_agent.get(&slot).unwrap_or(&none);
        let competitor_is_in = |set: &BitSet| competitor.is_some_and(|competitor| set.has(competitor.0));
        let after = |time: Millis| offer.issued.saturating_add(time.saturating_sub(offer.head_start));
        let is_passed_on = round.is_open(now) && !round.expired.has(holder) && offer.issued >= round.began;
        let has_returned = round.holders.has(holder) && !is_passed_on;
        let hoards = self.clients.hoarding.has(holder);
        let is_shortened = hoards && !competitor_is_in(&self.clients.hoarding);
        let first = if is_shortened { part_of(timeout, HOARDER_DIVISOR) } else { timeout };
        let doublings = if has_returned { round.unused } else { 0 };
        let regular = after(doubled(first, doublings, BACKOFF_MAX.max(timeout)));
        let delays_turn =
            is_passed_on && !competitor_is_in(&round.expired) && !competitor_is_in(&round.declined);
        let is_suspected = now < round.suspicious_until
            && !has_returned
            && !hoards
            && !competitor_is_in(&self.clients.silent);
        let is_on_trial = delays_turn || is_suspected;
        let activity = self.clients.activity(offer.client);
        if !is_on_trial || activity.answered_at.is_some_and(|at| at >= round.began) {
            return regular;
        }
        // A slow framework that lost its turn gets more time in the next round.
        let trial = after(doubled(part_of(timeout, TRIAL_DIVISOR), round.unused.saturating_sub(1), timeout));
        if self.clients.silent.has(holder) {
            return trial.min(regular);
        }
        let active_at = activity.renewed_at.max(activity.answered_at).unwrap_or_default();
        trial.max(active_at.saturating_add(timeout)).min(regular)
    }

    /// Finds the `clients` outside of the framework `holder` that could get more if `offers` were rescinded.
    fn demand(
        &mut self,
        slot: AgentIx,
        offers: &[OutstandingOffer],
        mut clients: BitSet,
        holder: FrameworkIx,
    ) -> Demand {
        self.clients.of(holder).into_iter().for_each(|own| clients.clear(own.0));
        let mut demand = Demand { competitors: Vec::new(), filtered_until: Millis::FOREVER };
        if clients.is_empty() {
            return demand;
        }
        let mut competitors: Vec<Competitor> =
            clients.ones().map(|client| self.quota_needs(ClientIx(client))).collect();
        let (interval, spare) = (self.agents.interval, self.quotas.spare());
        let agent = &mut self.agents.slots[slot];
        agent.begin_interval(interval);
        let mut resources = agent.free_resources();
        offers.iter().for_each(|offer| resources += &offer.resources.without_allocation().non_shared());
        let stock = self.kinds.stock(resources, &self.config.min_allocatable);
        self.book_in_quota(offers, -1);
        let frees_headroom = self.quotas.has_more_spare_than(&spare);
        let next_tick = self.config.tick(self.round.saturating_add(1));
        let (case, is_offerable) = (self.case(slot, self.now), self.is_offerable(slot));
        competitors.retain_mut(|competitor| {
            let until = match case.in_any_stage(competitor.client, &stock) {
                Err(Ineligible { refusal: Refusal::Refused { until }, .. }) => until,
                Err(Ineligible { refusal: Refusal::JustDeclined, .. }) => next_tick,
                result => {
                    competitor.can_use_agent = is_offerable && result.is_ok();
                    competitor.lacks_headroom &= frees_headroom;
                    return competitor.can_use_agent || competitor.is_at_limit || competitor.lacks_headroom;
                }
            };
            demand.filtered_until = demand.filtered_until.min(until);
            false
        });
        self.book_in_quota(offers, 1);
        Demand { competitors, ..demand }
    }

    /// Determines whether quota keeps a client from getting resources on any agent.
    fn quota_needs(&self, client: ClientIx) -> Competitor {
        let competitor =
            Competitor { client, can_use_agent: false, is_at_limit: false, lacks_headroom: false };
        if self.quotas.is_empty() || self.agents.held_back.is_empty() {
            return competitor;
        }
        let entry = self.clients.get(client);
        let own = self.clients.view_of(client).and_then(|view| view.min_allocatable.get(&entry.role));
        let least = own.map_or(&self.config.min_allocatable[..], |own| &own[..]);
        let is_short = |room: Headroom| {
            room.limit.iter().chain(&room.headroom).any(|(_, left)| *left == 0)
                || room.is_short_of(&self.kinds, least)
        };
        let Headroom { limit, headroom } = self.quotas.room(entry.quota);
        let has_unmet_guarantee = entry.quota.is_some_and(|quota| self.quotas.has_unmet_guarantee_of(quota));
        Competitor {
            is_at_limit: is_short(Headroom { limit, ..Headroom::default() }),
            lacks_headroom: !has_unmet_guarantee && is_short(Headroom { headroom, ..Headroom::default() }),
            ..competitor
        }
    }

    /// Releases the quota of offers (`sign` −1), or takes it again (1).
    fn book_in_quota(&mut self, offers: &[OutstandingOffer], sign: i64) {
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
        let (holder, client) = (self.clients.get(offer.client), self.clients.get(competitor.client));
        let Some(view) = self.clients.view_of(competitor.client) else { return false };
        let fits = |resource: &Resource| {
            !resource.shared
                && resource.is_allocatable_to(&client.role)
                && can_handle(view.capabilities, resource)
        };
        holder.framework != client.framework
            && (competitor.can_use_agent && offer.resources.iter().any(fits)
                || self.keeps_quota_from(offer, competitor))
    }

    fn keeps_quota_from(&self, offer: &OutstandingOffer, competitor: &Competitor) -> bool {
        let shares_limit = self.clients.get(offer.client).quota == self.clients.get(competitor.client).quota;
        (competitor.lacks_headroom || competitor.is_at_limit && shares_limit)
            && offer.resources.iter().any(counts)
    }

    /// Records that offers have expired, so that the rivals get their resources first.
    fn expire(
        &mut self,
        slot: AgentIx,
        offers: &[OutstandingOffer],
        competitors: &[Competitor],
        timeout: Millis,
    ) {
        // A rival stays blocked until the tick after the end of its filter.
        self.agents.slots[slot].blocked.clear_all();
        let mut holders = BitSet::default();
        for offer in offers {
            self.offers.remove(&offer.id);
            holders.set(offer.client.0);
            // The rate limit for idle clients must not delay the return of the resources.
            self.clients.idle.clear(offer.client.0);
            if !self.clients.hoarding.has(offer.client.0) {
                self.clients
                    .set_responsiveness(self.clients.get(offer.client).framework, Responsiveness::Silent);
            }
        }
        // The next holder may keep the resources for one timeout.
        let ends = self.now.saturating_add(timeout).saturating_add(timeout);
        self.rounds.by_agent.entry(slot).or_default().expire(&holders, self.now, ends);
        let mut waiting = BitSet::default();
        let lacks_quota =
            |competitor: &&Competitor| offers.iter().any(|offer| self.keeps_quota_from(offer, competitor));
        competitors.iter().filter(lacks_quota).for_each(|competitor| waiting.set(competitor.client.0));
        if waiting.is_within(&self.clients.silent) {
            return;
        }
        // Agents with withheld resources are visited at the first tick after the offers have been rescinded.
        let until = self.config.tick(self.round.saturating_add(3));
        let mut silent = waiting.clone();
        silent.intersect(&self.clients.silent);
        self.rounds.quota.extend(&holders, &waiting, until, ends);
        self.rounds.quota.paused.unite(&silent);
        for competitor in competitors
            .iter()
            .filter(|competitor| waiting.has(competitor.client.0) && !competitor.can_use_agent)
        {
            let answers = self.clients.activity(competitor.client).responsiveness == Responsiveness::Answers;
            self.rounds.quota.elsewhere.put(competitor.client.0, answers);
        }
        self.pause_untested(&waiting);
    }

    /// Returns the other frameworks whose outstanding offers of an agent `client` is waiting for.
    pub(crate) fn holders_before(&mut self, client: ClientIx, slot: AgentIx) -> Vec<FrameworkId> {
        let offers = self.offers.of_agent(slot);
        let holders: BTreeSet<_> =
            offers.iter().map(|offer| self.clients.get(offer.client).framework).collect();
        let mut only = BitSet::default();
        only.set(client.0);
        let mut found = Vec::new();
        for holder in holders {
            let demand =
                self.demand(slot, &self.rescinded_together(slot, &offers, holder), only.clone(), holder);
            let mut own = offers.iter().filter(|offer| self.clients.get(offer.client).framework == holder);
            if own
                .any(|offer| demand.competitors.iter().any(|competitor| self.is_wanted_by(offer, competitor)))
            {
                found.push(self.clients.frameworks[holder].id.clone());
            }
        }
        found
    }
}
