//! Lists the clients that wait for offers, for display. No decision depends on this list.

use mesarch_types::{FrameworkId, Millis, Quantities, Role};

use super::ClaimKey;
use crate::{allocator::Allocator, index::ClientIx};

/// Number of ticks without an offer after which a client that holds nothing is starving.
const STARVING_TICKS: u64 = 10;

/// A framework that waits for an offer in one role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedClient {
    /// Id of the framework.
    pub framework: FrameworkId,
    /// The role in which it waits.
    pub role: Role,
    /// The start of the wait, in cluster time.
    pub since: Millis,
    /// True if it holds nothing in this role, and has got no offer for ten ticks.
    pub is_starving: bool,
    /// The cluster time at which its holds are expected to have room; `None` if it has none.
    pub expected_start: Option<Millis>,
}

/// Returns the size for which a framework with these minimum offers waits.
pub fn smallest_offer(alternatives: &[Quantities]) -> Option<&Quantities> {
    alternatives.iter().reduce(|least, size| if least.contains(size) { size } else { least })
}

impl Allocator {
    /// Lists the clients that seem to have work: first those with holds, then the others in the order of
    /// offers. `now` is cluster time.
    pub fn queue(&mut self, now: Millis) -> Vec<QueuedClient> {
        self.refresh_order();
        let round = self.config.round(now);
        let mut others = self.clients.wanting.clone();
        let mut first = Vec::new();
        for key in self.holds_in_order() {
            if others.has(key.client.0) {
                others.clear(key.client.0);
                first.push(key.client);
            }
        }

        let mut others: Vec<ClientIx> = others.ones().map(ClientIx).collect();
        others.retain(|client| self.seems_to_wait(*client, round));
        others.sort_by(|left, right| self.compare_clients(*left, *right));

        let mut queue = Vec::new();
        for client in first.into_iter().chain(others) {
            let (framework, role) = self.names_of(client);
            let claims = self.holds.claims.range(ClaimKey::range_of(client));
            let holds = claims.clone().filter(|(_, claim)| claim.hold.is_some());
            let expected_start = holds.map(|(_, claim)| claim.expected_start).max();
            let since = claims.map(|(_, claim)| claim.since).min();
            let since =
                since.unwrap_or_else(|| self.config.tick(self.clients.get(client).unserved_since.min(round)));
            queue.push(QueuedClient {
                framework,
                role,
                since,
                is_starving: self.is_starving(client, round),
                expected_start,
            });
        }
        queue
    }

    /// Many frameworks never suppress their offers, so wanting offers alone is no sign of work.
    fn seems_to_wait(&self, client: ClientIx, round: u64) -> bool {
        let Some(view) = self.clients.view_of(client) else { return false };
        let minimum = view.min_allocatable.get(&self.clients.get(client).role);
        let has_size = minimum.and_then(|sizes| smallest_offer(sizes)).is_some_and(|size| !size.is_empty());
        view.is_built_in || (has_size && !self.clients.idle.has(client.0)) || self.is_starving(client, round)
    }

    fn is_starving(&self, client: ClientIx, round: u64) -> bool {
        let entry = self.clients.get(client);
        entry.holds_on == 0 && round.saturating_sub(entry.unserved_since) >= STARVING_TICKS
    }
}
