//! Ends the connections to gone agents, to replaced instances and to dead machines, and those whose route has
//! left the table.
//!
//! A route leaves when an instance has ended. The socket buffers may then still hold megabytes that the
//! instance has sent, and a direct connection would deliver them. A connection without a route therefore
//! continues while it carries data.

use std::time::Duration;

use mesarch_proto::forwarder::{InstanceName, instance::State};
use mesarch_routes::Table;
use tokio::time::{Instant, sleep};

use crate::{copy::Socket, shared::Shared};

/// Interval between two checks of a connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which a connection continues without its route.
pub(crate) const REVOKED_ROUTE_GRACE: Duration = Duration::from_secs(15 * 60);

/// A connection without a route.
struct Delivery {
    elapsed: Duration,
    /// Bytes of both directions at the last check.
    received: u64,
}

impl Delivery {
    /// Counts a check, and returns true if the connection must end.
    fn must_end(&mut self, received: u64, is_congested: bool) -> bool {
        self.elapsed += CHECK_INTERVAL;
        let is_idle = std::mem::replace(&mut self.received, received) == received && !is_congested;
        is_idle || self.elapsed >= REVOKED_ROUTE_GRACE
    }
}

/// Completes when the connection between two sockets must end. `agent` has the instance at the far end, if
/// there is one.
pub(crate) async fn revocation(
    shared: &Shared,
    sockets: [&Socket; 2],
    agent: Option<&String>,
    has_route: impl Fn(&Table) -> bool,
) {
    let mut delivery: Option<Delivery> = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let table = shared.table();
        let received = sockets.map(Socket::received).iter().sum();
        if agent.is_some_and(|agent| table.gone_agents.contains(agent)) {
            return;
        }
        if has_route(&table) {
            delivery = None;
        } else if let Some(delivery) = &mut delivery {
            if delivery.must_end(received, sockets.into_iter().any(Socket::is_congested)) {
                return;
            }
        } else {
            delivery = Some(Delivery { elapsed: Duration::ZERO, received });
        }
    }
}

/// Completes when an instance on a silent agent is replaced, or leaves the table. Its machine is probably
/// dead, and will send neither data nor a reset. `state` is the state with which the instance was chosen.
pub(crate) async fn wait_until_replaced(shared: &Shared, target: &InstanceName, state: State) {
    let mut silent = shared.silent.subscribe();
    let mut was_silent = state == State::Silent;
    loop {
        let state = shared.table().instance(target).map(|(_, instance)| instance.state());
        if state.map_or(was_silent, |state| state == State::Replaced) {
            return;
        }
        was_silent = state == Some(State::Silent);
        // The sender lives as long as `shared`.
        let _ = silent.changed().await;
    }
}

/// Completes when the data on a connection to the forwarder of `agent` gets no answer, and that forwarder
/// answers no probes either.
///
/// The kernel sends no keep-alives while data is unacknowledged, and repeats the data for 15 minutes.
/// `TCP_USER_TIMEOUT` would limit that, but it also ends the connection of a receiver that only pauses.
pub(crate) async fn peer_failure(shared: &Shared, socket: &Socket, agent: &str) {
    let mut received = socket.received();
    let mut unanswered = 0;
    let mut sent_at = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        let has_received = std::mem::replace(&mut received, socket.received()) != received;
        let has_sent = std::mem::replace(&mut unanswered, socket.unanswered()) != unanswered;
        if has_received || has_sent {
            sent_at = Instant::now();
        }
        if unanswered > 0 && !has_received && shared.peers.check_dead(agent, sent_at) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_without_a_route_continues_only_to_deliver_data() {
        for (bytes_per_check, is_congested, last_check) in [(0, false, 1), (1, false, 180), (0, true, 180)] {
            let mut delivery = Delivery { elapsed: Duration::ZERO, received: 0 };
            let ends = |check: &u64| delivery.must_end(check * bytes_per_check, is_congested);
            assert_eq!((1..1000).find(ends), Some(last_check));
        }
    }
}
