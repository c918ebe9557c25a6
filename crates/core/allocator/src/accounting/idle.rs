//! Idle clients, and offers of declined resources.
//!
//! The first offer of an agent in an interval follows the policy's order alone. If it is declined, other
//! clients get the resources at once. Clients that use what they get come first. Idle clients come last, and
//! share a low rate limit: otherwise a thousand idle frameworks would pass every agent around between them.
//! An offer above this limit waits for the next tick.

use mesarch_types::{Millis, Resources};

use super::Accounting;
use crate::index::{AgentIx, ClientIx};

/// Number of ticks for which a client that has used resources counts as busy, beginning with its next
/// decline.
const BUSY_TICKS: u64 = 10;

impl Accounting {
    /// Records that a client used offered resources.
    pub(crate) fn note_use(&mut self, client: ClientIx) {
        self.clients.get_mut(client).has_used = true;
        self.clients.idle.clear(client.0);
        self.clients.note_answer(self.clients.get(client).framework);
    }

    /// Records that a client declined resources. The last tick must be known.
    pub(crate) fn note_decline(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        resources: &Resources,
        now: Millis,
    ) {
        let generation = self.clients.get(client).generation;
        let interval = self.agents.interval;
        self.agents.slots[agent_ix].note_declined(client, generation, resources, interval);
        self.agents.waiting.set(agent_ix.0);

        self.update_idle(client);
        self.clients.note_answer(self.clients.get(client).framework);
        if self.may_offer_declined(client, now) {
            self.agents.dirty.set(agent_ix.0);
        }
    }

    fn update_idle(&mut self, client: ClientIx) {
        let entry = self.clients.get_mut(client);
        if std::mem::take(&mut entry.has_used) {
            entry.busy_until = self.round.saturating_add(BUSY_TICKS);
        }
        if self.round >= entry.busy_until {
            self.clients.idle.set(client.0);
        }
    }

    /// Returns true if another client may get resources that `client` has declined before the next tick.
    fn may_offer_declined(&mut self, client: ClientIx, now: Millis) -> bool {
        let wanting = &self.clients.wanting;
        let others_want_offers = wanting.count_to(2) > u32::from(wanting.has(client.0));
        if !others_want_offers {
            return false;
        }

        // Only idle clients are subject to the rate limit.
        self.idle_rate_limit.available(now) > 0 || !self.clients.wanting.is_within(&self.clients.idle)
    }
}
