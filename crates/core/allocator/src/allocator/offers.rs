//! The part of the API for outstanding offers and their expiry.

use mesarch_types::{AgentId, FrameworkId, Millis, OfferId, Resources, Role};

use super::Allocator;
use crate::{holds::fit::meets, offer_expiry, outstanding_offers::OutstandingOffer};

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

impl Allocator {
    /// Starts the timeout of an offer. Its resources must have been passed to
    /// [`Allocator::track_allocation`].
    pub fn offer_issued(&mut self, offer: IssuedOffer<'_>, now: Millis) {
        let Self { accounting, claims, gangs, offers } = self;
        let Some((client, agent_ix)) = accounting.pair(offer.framework, offer.role, offer.agent) else {
            return;
        };
        claims.note_offer(client, agent_ix, accounting.now, |demand| {
            meets(accounting, client, demand, agent_ix, offer.resources)
        });
        gangs.offer_issued(offer.id, client);

        let Some(timeout) = accounting.config.offer_timeout else { return };
        offers.insert(OutstandingOffer {
            id: offer.id.clone(),
            client,
            agent_ix,
            resources: offer.resources.clone(),
            deadline: now.saturating_add(timeout),
            sequence: accounting.clients.next_sequence(),
            is_leftover: accounting.clients.hoarding.has(client.0),
        });
    }

    /// Ends the timeout of an offer. Call this before its resources are given back.
    pub fn offer_ended(&mut self, offer: &OfferId) {
        self.offers.remove(offer);
        self.gangs.offer_ended(offer);
    }

    /// Records that a framework has answered an offer that no longer exists: a rescinded one, or one of an
    /// earlier leader.
    pub fn mark_responsive(&mut self, framework: &FrameworkId) {
        if let Some(framework) = self.accounting.clients.framework(framework) {
            self.accounting.clients.note_answer(framework);
        }
    }

    /// The earliest time at which [`Allocator::expire_offers`] has work.
    pub fn next_expiry_wake(&self) -> Option<Millis> {
        let first = self.offers.first_check()?;
        let first = self.gangs.next_offer_check().map_or(first, |check| check.min(first));
        Some(first.max(self.offers.next_batch))
    }

    /// Returns the offers that have expired by `now`, each only once. The caller must rescind them.
    pub fn expire_offers(&mut self, now: Millis) -> Vec<OfferId> {
        let is_due = self.next_expiry_wake().is_some_and(|wake| wake <= now);
        if !is_due {
            return Vec::new();
        }
        let Some(timeout) = self.accounting.config.offer_timeout else { return Vec::new() };

        self.advance_interval(now);
        self.revisit_for_renewed();

        let Self { accounting, claims, gangs, offers } = self;
        let expired = offer_expiry::expire(accounting, claims, offers, timeout, now);
        let for_gang = offer_expiry::expire_for_gang(accounting, claims, gangs, offers, timeout, &expired);
        expired.into_iter().chain(for_gang).map(|offer| offer.id).collect()
    }
}
