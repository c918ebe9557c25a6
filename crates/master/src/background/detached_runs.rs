//! Acts for frameworks that have no scheduler, see [`mesarch_types::DETACHED`].

use std::time::Duration;

use mesarch_state::{
    Command,
    command::{AcknowledgeUpdates, Teardown},
};

use crate::{context::ServerContext, leader::LeaderHandle};

/// Interval between two searches for pending updates.
const ACKNOWLEDGE_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of acknowledgements in one command. The others follow in the next round.
const ACKNOWLEDGEMENTS_MAX: usize = 256;
/// Interval between two searches for old runs.
pub(super) const REMOVE_EVERY: Duration = Duration::from_secs(2);
/// Number of a principal's ended runs that stay registered. This is far below the limit of frameworks per user.
const ENDED_RUNS_KEPT: usize = 100;

/// Acknowledges pending updates. Returns the pause before the next pass.
pub(super) async fn acknowledge(server: &ServerContext, leader: &LeaderHandle) -> Duration {
    let items: Vec<_> =
        server.newest().state.acknowledgements_for_detached_runs().take(ACKNOWLEDGEMENTS_MAX).collect();
    if !items.is_empty() {
        commit(leader, Command::AcknowledgeUpdates(AcknowledgeUpdates { items })).await;
    }
    ACKNOWLEDGE_EVERY
}

/// Removes old runs. Returns the pause before the next pass.
pub(super) async fn remove_old(server: &ServerContext, leader: &LeaderHandle) -> Duration {
    let surplus = server.newest().state.surplus_ended_runs(ENDED_RUNS_KEPT);
    for framework in surplus {
        if server.newest().state.framework(&framework).is_some_and(|run| run.is_ended_run()) {
            commit(leader, Command::Teardown(Teardown { framework })).await;
        }
    }
    REMOVE_EVERY
}

/// Ignores errors: the next round finds the same work again.
async fn commit(leader: &LeaderHandle, command: Command) {
    if let Ok(proposed) = leader.propose_own(&command).await {
        let _ = proposed.resolved().await;
    }
}
