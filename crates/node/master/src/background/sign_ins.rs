//! Removes the expired tokens of the users of issuers, and the users who have no other. Masters refuse such
//! tokens already.

use std::time::Duration;

use mesarch_state::{Command, command::SecurityChange};

use crate::{context::ServerContext, leader::LeaderHandle, replica::clock::wall_now};

/// Pause between two passes.
const PAUSE: Duration = Duration::from_secs(10);

/// Returns the pause before the next pass.
pub(super) async fn prune(server: &ServerContext, leader: &LeaderHandle) -> Duration {
    let security = server.handles.security.borrow().clone();
    let now = wall_now();
    let is_due = security.users.values().any(|user| user.needs_pruning(now));
    if is_due && let Ok(proposed) = leader.propose_own(&Command::Secure(SecurityChange::PruneSignIns)).await {
        // The next pass sees the result.
        let _ = proposed.resolved().await;
    }
    PAUSE
}
