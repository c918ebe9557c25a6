//! Offers a gang room for all its tasks, or nothing.
//!
//! Two gangs that collected offers could each keep what the other one lacks. A client whose demand has
//! several tasks therefore takes no part in the stages that go from agent to agent. A search before those
//! stages looks at all agents of its demand, and leaves out the ones that an earlier client in the order
//! wants (see `gang_search.rs`).
//!
//! A waiting gang keeps nothing. If tasks are in its way, it gets a hold like any large demand. If only
//! offers are, they expire together: one by one, each would return to its holder before the next one ends.

use std::collections::BTreeMap;

use mesarch_types::{Demand, Millis, OfferId};

use crate::{bit_set::BitSet, index::ClientIx};

/// Number of failed searches after which a plan leaves the order, and lets the other gangs take turns.
pub(crate) const FAILURES_IN_ORDER: usize = 4;
/// Maximum number of failed searches in one plan, and in one check of offers.
pub(crate) const FAILURES_MAX: usize = 8;
/// Time between two checks whether offers are in the way of a gang.
const OFFER_CHECK_INTERVAL: Millis = Millis::from_secs(1);

/// The clients that wait with a gang.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gangs {
    waiting: BTreeMap<ClientIx, WaitingGang>,
    /// The keys of `waiting`.
    clients: BitSet,
    /// The outstanding offers to gangs.
    offers: BTreeMap<OfferId, ClientIx>,
    /// True if the gangs need a plan, even if no agent has changed.
    is_due: bool,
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

impl Gangs {
    pub(crate) fn clients(&self) -> &BitSet {
        &self.clients
    }

    pub(crate) fn demand(&self, client: ClientIx) -> &Demand {
        &self.waiting[&client].demand
    }

    /// Records that a client waits with a gang.
    pub(crate) fn set(&mut self, client: ClientIx, demand: &Demand, now: Millis) {
        let known = self.waiting.get(&client);
        let gang = WaitingGang {
            demand: demand.clone(),
            searched_in: 0,
            next_round: known.map_or(0, |known| known.next_round),
            offers_checked_at: known.map_or(now, |known| known.offers_checked_at),
        };
        self.waiting.insert(client, gang);
        self.clients.set(client.0);
        self.is_due = true;
    }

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

    // Searches.

    /// Returns true if the gangs need a plan, even if no agent has changed.
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Gives all gangs another search.
    pub(crate) fn begin_interval(&mut self) {
        self.is_due = !self.clients.is_empty();
    }

    /// Records that a plan serves the gangs.
    pub(crate) fn mark_served(&mut self) {
        self.is_due = false;
    }

    /// Returns true if a client waits with a gang, has no offers, and may get some at this tick.
    pub(crate) fn needs_offers(&self, client: ClientIx, round: u64) -> bool {
        self.waiting.get(&client).is_some_and(|gang| gang.next_round <= round)
            && self.offers.values().all(|holder| *holder != client)
    }

    /// The number of the plan with the last search for a gang; 0 after a new demand.
    pub(crate) fn searched_in(&self, client: ClientIx) -> u64 {
        self.waiting[&client].searched_in
    }

    /// Records a search in the plan with the number `sequence`.
    pub(crate) fn note_search(&mut self, client: ClientIx, sequence: u64) {
        if let Some(gang) = self.waiting.get_mut(&client) {
            gang.searched_in = sequence;
        }
    }

    /// Records that a plan has offers for a gang.
    pub(crate) fn note_offers(&mut self, client: ClientIx, round: u64, now: Millis) {
        if let Some(gang) = self.waiting.get_mut(&client) {
            gang.next_round = round.saturating_add(1);
            gang.offers_checked_at = now;
        }
    }

    // Checks of the offers that are in the way.

    pub(crate) fn next_offer_check(&self) -> Option<Millis> {
        if self.waiting.is_empty() { None } else { Some(self.next_offer_check) }
    }

    /// Returns true if a check is due, and then schedules the next one.
    pub(crate) fn begin_offer_check(&mut self, now: Millis) -> bool {
        let is_due = self.next_offer_check().is_some_and(|check| check <= now);
        if is_due {
            self.next_offer_check = now.saturating_add(OFFER_CHECK_INTERVAL);
        }
        is_due
    }

    /// Returns the gang that has gone without a check for longest, and at least for `timeout`. It then counts
    /// as checked.
    pub(crate) fn next_to_check(&mut self, timeout: Millis, now: Millis) -> Option<ClientIx> {
        let due =
            self.waiting.iter_mut().filter(|(_, gang)| now.saturating_sub(gang.offers_checked_at) >= timeout);
        let (client, gang) = due.min_by_key(|(_, gang)| gang.offers_checked_at)?;
        gang.offers_checked_at = now;
        Some(*client)
    }
}
