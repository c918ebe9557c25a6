//! Ends the connections whose route has left the table.
//!
//! A route leaves when an instance has ended, or when its agent is marked gone, and the table does not say which. The socket
//! buffers may still hold megabytes that an ended instance has sent, and a direct connection would deliver them. A gone agent must
//! get nothing more. A connection without a route therefore continues while it delivers data, but none to a missing side.

use std::time::Duration;

use mesarch_routes::Table;
use tokio::time::sleep;

use crate::{copy::Socket, shared::Shared};

/// Interval between two checks of a connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which a connection continues without its route.
pub(crate) const DELIVER_WITHIN: Duration = Duration::from_secs(15 * 60);

/// The sides of a connection that the table has.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Routing {
    Complete,
    /// The table lacks the side on this agent, and thus has no reason to list the other one.
    LocalEnded,
    /// The table lacks only the side on another agent.
    RemoteMissing,
}

/// The progress of a connection at one check.
#[derive(Clone, Copy)]
struct Progress {
    from_local: u64,
    from_remote: u64,
    is_congested: bool,
}

/// The checks of one connection since it has lost its route.
#[derive(Default)]
struct Checks(Option<(Duration, Progress)>);

impl Checks {
    /// Counts a check, and returns true if the connection must end.
    fn must_end(&mut self, routing: Routing, now: Progress) -> bool {
        let earlier = self.0.take();
        if routing == Routing::Complete {
            return false;
        }
        let elapsed = earlier.map_or(Duration::ZERO, |(elapsed, _)| elapsed + CHECK_INTERVAL);
        self.0 = Some((elapsed, now));
        earlier.is_some_and(|(_, last)| {
            let (has_sent, has_received) =
                (now.from_local > last.from_local, now.from_remote > last.from_remote);
            let is_idle = !has_sent && !has_received && !now.is_congested;
            is_idle || elapsed >= DELIVER_WITHIN || (has_sent && routing == Routing::RemoteMissing)
        })
    }
}

/// Completes when the connection between these sockets must end.
pub(crate) async fn revocation(
    shared: &Shared,
    local: &Socket,
    remote: &Socket,
    routing: impl Fn(&Table) -> Routing,
) {
    let mut checks = Checks::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        let routing = routing(&shared.table());
        let is_congested = routing != Routing::Complete && (local.is_congested() || remote.is_congested());
        let progress =
            Progress { from_local: local.received(), from_remote: remote.received(), is_congested };
        if checks.must_end(routing, progress) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Routing::*, *};

    #[test]
    fn a_connection_without_a_route_continues_only_to_deliver_data() {
        // Columns: bytes from the local and the remote side between two checks, congestion, and the check that ends the connection.
        for (routing, local, remote, is_congested, expected) in [
            (Complete, 0, 0, false, None),
            (LocalEnded, 0, 0, false, Some(2)),
            (LocalEnded, 1, 0, false, Some(181)),
            (LocalEnded, 0, 0, true, Some(181)),
            (RemoteMissing, 0, 0, false, Some(2)),
            (RemoteMissing, 0, 1, false, Some(181)),
            (RemoteMissing, 0, 0, true, Some(181)),
            (RemoteMissing, 1, 1, true, Some(2)),
        ] {
            let mut checks = Checks::default();
            let progress =
                |check| Progress { from_local: check * local, from_remote: check * remote, is_congested };
            assert_eq!((1..1000).find(|check| checks.must_end(routing, progress(*check))), expected);
        }
    }
}
