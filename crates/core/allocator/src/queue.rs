//! Lists the clients that wait for offers, for display. No decision depends on this list.

use mesarch_types::{FrameworkId, Millis, Quantities, Role};

use crate::{accounting::Accounting, claims::Claims, index::ClientIx};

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

/// Lists the clients that seem to have work: first those with holds, then the others in the order of offers.
/// The ranks must be up to date.
pub(crate) fn list(accounting: &Accounting, claims: &Claims, now: Millis) -> Vec<QueuedClient> {
    let round = accounting.config.round(now);
    let mut others = accounting.clients.wanting.clone();
    let mut first = Vec::new();
    for key in claims.holds_in_order(|_| true) {
        if others.has(key.client.0) {
            others.clear(key.client.0);
            first.push(key.client);
        }
    }

    let mut others: Vec<ClientIx> = others.ones().map(ClientIx).collect();
    others.retain(|client| seems_to_wait(accounting, *client, round));
    others.sort_by(|left, right| accounting.compare_clients(*left, *right));

    let mut queue = Vec::new();
    for client in first.into_iter().chain(others) {
        let holds = claims.of(client).filter(|claim| claim.hold.is_some());
        let expected_start = holds.map(|claim| claim.expected_start).max();
        let since = claims.of(client).map(|claim| claim.since).min();
        let since = since.unwrap_or_else(|| {
            accounting.config.tick(accounting.clients.get(client).unserved_since.min(round))
        });
        queue.push(QueuedClient {
            framework: accounting.clients.framework_id(client).clone(),
            role: accounting.clients.get(client).role.clone(),
            since,
            is_starving: is_starving(accounting, client, round),
            expected_start,
        });
    }
    queue
}

/// Many frameworks never suppress their offers, so wanting offers alone is no sign of work.
fn seems_to_wait(accounting: &Accounting, client: ClientIx, round: u64) -> bool {
    let Some(view) = accounting.clients.view_of(client) else { return false };
    let minimum = view.min_allocatable.get(&accounting.clients.get(client).role);
    let has_size = minimum.and_then(|sizes| smallest_offer(sizes)).is_some_and(|size| !size.is_empty());
    view.is_built_in
        || (has_size && !accounting.clients.idle.has(client.0))
        || is_starving(accounting, client, round)
}

fn is_starving(accounting: &Accounting, client: ClientIx, round: u64) -> bool {
    let entry = accounting.clients.get(client);
    entry.holds_on == 0 && round.saturating_sub(entry.unserved_since) >= STARVING_TICKS
}
