//! Stores the host names and zones that the masters send in their heartbeats.

use std::time::Duration;

use mesarch_state::{Command, LEVEL_2, model::MasterHost};

use crate::{context::ServerContext, leader::LeaderHandle};

/// Pause between two passes.
const PAUSE: Duration = Duration::from_millis(500);

/// Records the hosts that are new or have changed. Returns the pause before the next pass.
pub(super) async fn record(server: &ServerContext, leader: &LeaderHandle) -> Duration {
    if server.newest().state.level() < LEVEL_2 {
        return PAUSE;
    }

    for (node, _) in server.consensus.membership().all() {
        let annotations = server.consensus.annotations(*node);
        let Some(hostname) = annotations.hostname.as_deref().map(str::to_owned) else { continue };
        let host =
            MasterHost { node: node.0, hostname, domain: annotations.domain.as_deref().map(str::to_owned) };
        if server.newest().state.master_host(node.0) == Some(&host) {
            continue;
        }

        if let Ok(proposed) = leader.propose_own(&Command::RecordMasterHost(host)).await {
            // The next pass sees the result.
            let _ = proposed.resolved().await;
        }
    }
    PAUSE
}
