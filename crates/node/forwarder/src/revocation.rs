//! Ends the connections to gone agents, and those whose route has left the table.
//!
//! A route leaves when an instance has ended. The socket buffers may then still hold megabytes that the instance has sent, and a
//! direct connection would deliver them. A connection without a route therefore continues while it carries data.

use std::time::Duration;

use mesarch_routes::Table;
use tokio::time::sleep;

use crate::{copy::Socket, shared::Shared};

/// Interval between two checks of a connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which a connection continues without its route.
pub(crate) const DELIVER_WITHIN: Duration = Duration::from_secs(15 * 60);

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
        is_idle || self.elapsed >= DELIVER_WITHIN
    }
}

/// Completes when the connection between two sockets must end. `agent` has the instance at the far end, if there is one.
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
