//! Tracks which frameworks answer their offers, and decides who gets the resources of an expired offer.
//!
//! A framework that never answers uses nothing, so every policy would give the resources back to it. An expired offer
//! therefore starts a *round* on its agent. In a round, every other framework gets one turn before the resources return, even
//! if an earlier one has used a part of them. Frameworks that answer come before those that do not, so that the number of
//! silent frameworks matters little.
//!
//! A framework *hoards* if another one has used the resources of its expired offer. It then comes last on all agents,
//! until it answers an offer.

use std::collections::BTreeMap;

use mesarch_types::{FrameworkId, Millis};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    client::Clients,
    index::{AgentIx, ClientIx, FrameworkIx},
    resource_kinds::FreeResources,
};

/// Time after the detection of a hoarding framework on an agent for which other silent frameworks are expected there.
const SUSPICION_LASTS: Millis = Millis::from_secs(120);

/// Time after the start of a round from which new frameworks come last in that round. Otherwise a series of them would keep
/// the round open, and the holders of its expired offers would never get another offer.
const ADMISSION_LASTS: Millis = Millis::from_secs(60);

/// The result of a framework's last offer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Responsiveness {
    /// No offer was answered or has expired in this term.
    #[default]
    Unknown,
    Answers,
    /// An offer has expired since the framework's last answer.
    Silent,
    /// Like `Silent`, and another framework has used the resources.
    Hoards,
}

/// A framework's signs of life.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) responsiveness: Responsiveness,
    /// Time of the last ACCEPT or DECLINE.
    pub(crate) answered_at: Option<Millis>,
    /// First time since the last answer at which the framework began to want offers, or revived them. Later times do not
    /// count, because a timer can send REVIVE for a scheduler that is stuck.
    pub(crate) renewed_at: Option<Millis>,
}

/// The newest round of an agent. All sets contain clients.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) began: Millis,
    /// End of the round, unless the resources return earlier.
    ends: Millis,
    /// Clients whose offers have expired in this round.
    pub(crate) expired: BitSet,
    /// Clients that have declined since the last expiry.
    pub(crate) declined: BitSet,
    /// Clients that got an offer in this round and have not answered yet.
    asked: BitSet,
    /// Number of consecutive rounds in which no other framework used the resources.
    pub(crate) unused: u32,
    /// Clients whose offers have expired in these rounds.
    pub(crate) holders: BitSet,
    pub(crate) suspicious_until: Millis,
}

/// Keeps silent clients from taking back quota that their expired offers have released. A round cannot do this, because
/// quota applies to all agents. All sets contain clients.
#[derive(Debug, Default)]
pub(crate) struct QuotaPause {
    /// Clients that get no offers before `until`.
    pub(crate) paused: BitSet,
    pub(crate) until: Millis,
    /// Clients whose offers have expired.
    expired: BitSet,
    /// Clients that lacked quota. If one of them uses resources before `ends`, the `expired` clients hoard.
    waiting: BitSet,
    /// Waiting clients that answer, but get no turn in the round because they cannot use its agent.
    pub(crate) elsewhere: BitSet,
    ends: Millis,
}

/// The rounds of all agents.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    pub(crate) by_agent: BTreeMap<AgentIx, Round>,
    pub(crate) quota: QuotaPause,
}

impl Round {
    pub(crate) fn is_open(&self, now: Millis) -> bool {
        now < self.ends
    }

    /// Records that offers of these clients have expired. Starts a new round if the resources had returned.
    pub(crate) fn expire(&mut self, clients: &BitSet, now: Millis, ends: Millis) {
        if !self.is_open(now) || clients.is_within(&self.expired) {
            self.expired.clear_all();
            self.asked.clear_all();
            self.began = now;
            self.unused = self.unused.saturating_add(1);
        }
        self.ends = ends;
        self.expired.unite(clients);
        self.holders.unite(clients);
        self.asked.subtract(clients);
        self.declined.clear_all();
    }

    /// Records an offer. The round ends when the resources return and no other answer is outstanding.
    pub(crate) fn offered(&mut self, client: ClientIx) {
        if !self.expired.has(client.0) {
            self.asked.set(client.0);
        } else if self.asked.is_empty() {
            self.ends = Millis::ZERO;
        }
    }

    fn reset_backoff(&mut self) {
        self.unused = 0;
        self.holders.clear_all();
    }
}

impl QuotaPause {
    pub(crate) fn extend(&mut self, expired: &BitSet, waiting: &BitSet, until: Millis, ends: Millis) {
        if self.paused.is_empty() {
            *self = Self::default();
        }
        self.paused.unite(expired);
        self.expired.unite(expired);
        self.waiting.unite(waiting);
        self.waiting.subtract(expired);
        (self.until, self.ends) = (until, ends);
    }
}

impl Rounds {
    /// Removes a client, whose number will be used again.
    pub(crate) fn forget(&mut self, client: ClientIx) {
        for Round { expired, declined, asked, holders, .. } in self.by_agent.values_mut() {
            [expired, declined, asked, holders].into_iter().for_each(|set| set.clear(client.0));
        }
        let QuotaPause { paused, expired, waiting, elsewhere, .. } = &mut self.quota;
        [paused, expired, waiting, elsewhere].into_iter().for_each(|set| set.clear(client.0));
    }
}

impl Clients {
    pub(crate) fn activity(&self, client: ClientIx) -> &Activity {
        &self.frameworks[self.get(client).framework].activity
    }

    pub(crate) fn set_responsiveness(&mut self, framework: FrameworkIx, new: Responsiveness) {
        if std::mem::replace(&mut self.frameworks[framework].activity.responsiveness, new) != new {
            self.of(framework).into_iter().for_each(|client| self.index_responsiveness(client, new));
        }
    }

    pub(crate) fn index_responsiveness(&mut self, client: ClientIx, responsiveness: Responsiveness) {
        use Responsiveness::{Hoards, Silent, Unknown};
        self.untested.put(client.0, responsiveness == Unknown);
        self.silent.put(client.0, matches!(responsiveness, Silent | Hoards));
        self.hoarding.put(client.0, responsiveness == Hoards);
    }
}

impl Allocator {
    /// Records that a framework has answered an offer that no longer exists.
    pub fn answered_late(&mut self, framework: &FrameworkId, now: Millis) {
        self.advance_interval(now);
        if let Some(framework) = self.clients.framework(framework) {
            self.note_answer(framework);
        }
    }

    fn note_answer(&mut self, framework: FrameworkIx) {
        let activity = &mut self.clients.frameworks[framework].activity;
        (activity.answered_at, activity.renewed_at) = (Some(self.now), None);
        self.clients.set_responsiveness(framework, Responsiveness::Answers);
    }

    /// Records that a client has declined resources of an agent.
    pub(crate) fn note_decline_in_round(&mut self, client: ClientIx, slot: AgentIx) {
        self.note_answer(self.clients.get(client).framework);
        if let Some(round) = self.rounds.by_agent.get_mut(&slot) {
            round.asked.clear(client.0);
            round.declined.set(client.0);
        }
    }

    /// Records that a client has used resources of an agent. Silent clients that had kept them now hoard.
    pub(crate) fn note_use_in_round(&mut self, client: ClientIx, slot: AgentIx) {
        self.note_answer(self.clients.get(client).framework);
        let now = self.now;
        let mut kept = BitSet::default();
        let round = self.rounds.by_agent.get_mut(&slot);
        if let Some(round) = round.filter(|round| round.is_open(now) && round.asked.has(client.0)) {
            kept.unite(&round.expired);
            round.reset_backoff();
            round.asked.clear(client.0);
            round.suspicious_until = now.saturating_add(SUSPICION_LASTS);
        }
        let quota = &mut self.rounds.quota;
        if now < quota.ends && quota.waiting.has(client.0) {
            kept.unite(&std::mem::take(&mut quota.expired));
        }
        kept.intersect(&self.clients.silent);
        kept.subtract(&self.clients.hoarding);
        for hoarder in kept.ones().map(ClientIx) {
            self.clients.set_responsiveness(self.clients.get(hoarder).framework, Responsiveness::Hoards);
            self.check_all_offers_soon();
        }
    }

    /// Handles clients that have begun to want offers or have revived them: all timeouts start at their shortest value again.
    pub(crate) fn note_renewals(&mut self, renewed: &BitSet) {
        let now = self.now;
        for client in renewed.ones().map(ClientIx) {
            let framework = self.clients.get(client).framework;
            self.clients.frameworks[framework].activity.renewed_at.get_or_insert(now);
        }
        self.rounds.by_agent.retain(|_, round| {
            round.reset_backoff();
            round.declined.subtract(renewed);
            round.is_open(now) || now < round.suspicious_until
        });
        self.pause_untested(renewed);
        self.check_all_offers_soon();
    }

    /// Adds those `clients` to a running pause that have never had to answer and could take the quota from a client that
    /// needs it on another agent.
    pub(crate) fn pause_untested(&mut self, clients: &BitSet) {
        let pause = &mut self.rounds.quota;
        if self.now >= pause.until {
            return;
        }
        let quota_of = |client| self.clients.get(ClientIx(client)).quota;
        for client in clients.ones().filter(|client| self.clients.untested.has(*client)) {
            if pause.elsewhere.ones().any(|waiting| quota_of(waiting) == quota_of(client)) {
                pause.paused.set(client);
            }
        }
    }

    /// Ends the pause of clients whose offers had kept quota from others.
    pub(crate) fn end_quota_pause(&mut self, now: Millis) {
        let quota = &mut self.rounds.quota;
        if now >= quota.until && !quota.paused.is_empty() {
            quota.paused.clear_all();
            let idle = &self.agents.idle;
            let dirty = &mut self.agents.dirty;
            dirty.unite(idle);
        }
    }

    /// Divides the clients that may get offers into groups. A group is offered only what the groups before it do not take,
    /// and the policy orders the clients of each group. Returns `None` if there is only one group.
    pub(crate) fn groups(&self, slot: AgentIx, stock: &FreeResources, now: Millis) -> Option<Vec<BitSet>> {
        let Clients { wanting, untested, silent, hoarding, .. } = &self.clients;
        let round = self.rounds.by_agent.get(&slot).filter(|round| round.is_open(now));
        let paused = &self.rounds.quota.paused;
        if round.is_none() && hoarding.is_empty() && paused.is_empty() {
            return None;
        }
        let mut rest = wanting.clone();
        rest.subtract(paused);
        let mut take_all_but = |later: &[&BitSet]| {
            let mut group = rest.clone();
            later.iter().for_each(|later| group.subtract(later));
            rest.subtract(&group);
            group
        };
        let Some(round @ Round { expired, declined, .. }) = round else {
            return Some(vec![take_all_but(&[hoarding]), take_all_but(&[])]);
        };
        let later = self.untested_except_next(slot, round, stock, now);
        let too_late = self.too_late_for(round);
        Some(vec![
            take_all_but(&[expired, declined, silent, untested]),
            take_all_but(&[expired, declined, silent, &later, &too_late]),
            take_all_but(&[expired, declined, hoarding, &too_late]),
            take_all_but(&[expired, declined, &too_late]),
            take_all_but(&[declined, hoarding, &too_late]),
            take_all_but(&[hoarding]),
            take_all_but(&[]),
        ])
    }

    /// The clients that have never had to answer, and came more than [`ADMISSION_LASTS`] after the start of a round.
    fn too_late_for(&self, round: &Round) -> BitSet {
        let closed_at = round.began.saturating_add(ADMISSION_LASTS);
        let mut too_late = BitSet::default();
        for client in self.clients.untested.ones() {
            too_late.put(client, self.clients.activity(ClientIx(client)).renewed_at > Some(closed_at));
        }
        too_late
    }

    /// The clients that have never had to answer, except the next one that can get resources. The newest one is the most
    /// likely to work. But those that came during the round wait in order, so that they cannot overtake the others for ever.
    fn untested_except_next(
        &self,
        slot: AgentIx,
        round: &Round,
        stock: &FreeResources,
        now: Millis,
    ) -> BitSet {
        let mut untested = self.clients.untested.clone();
        untested.intersect(&self.clients.wanting);
        untested.subtract(&round.expired);
        let mut by_age: Vec<ClientIx> = untested.ones().map(ClientIx).collect();
        by_age.sort_unstable_by_key(|client| self.clients.get(*client).life);
        let (late, early): (Vec<_>, Vec<_>) = by_age
            .into_iter()
            .partition(|client| self.clients.activity(*client).renewed_at > Some(round.began));
        let case = self.case(slot, now);
        if let Some(next) =
            early.iter().rev().chain(&late).find(|client| case.in_any_stage(**client, stock).is_ok())
        {
            untested.clear(next.0);
        }
        untested
    }
}
