//! Acts for frameworks that have no scheduler, see [`mesarch_types::DETACHED`].

use std::time::Duration;

use mesarch_state::{
    Command,
    command::{AcknowledgeUpdates, Teardown},
};
use tokio::time::sleep;

use super::LeaderHandle;

/// Interval between two searches for pending updates.
const ACKNOWLEDGE_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of acknowledgements in one command. The others follow in the next round.
const ACKNOWLEDGEMENTS_MAX: usize = 256;
/// Interval between two searches for old runs.
const REMOVE_EVERY: Duration = Duration::from_secs(2);
/// Number of a principal's ended runs that stay registered. This is far below the limit of frameworks per user.
const ENDED_RUNS_KEPT: usize = 100;

/// Acknowledges updates until the term ends. Never returns.
pub(super) async fn acknowledge(leader: &LeaderHandle) {
    loop {
        sleep(ACKNOWLEDGE_EVERY).await;
        let published = leader.handles.newest();
        let items: Vec<_> =
            published.state.acknowledgements_for_detached_runs().take(ACKNOWLEDGEMENTS_MAX).collect();
        if !items.is_empty() {
            commit(leader, Command::AcknowledgeUpdates(AcknowledgeUpdates { items })).await;
        }
    }
}

/// Removes old runs until the term ends. Never returns.
pub(super) async fn remove_old(leader: &LeaderHandle) {
    loop {
        sleep(REMOVE_EVERY).await;
        let surplus = leader.handles.newest().state.surplus_ended_runs(ENDED_RUNS_KEPT);
        for framework in surplus {
            if leader.handles.newest().state.framework(&framework).is_some_and(|run| run.is_ended_run()) {
                commit(leader, Command::Teardown(Teardown { framework })).await;
            }
        }
    }
}

/// Ignores errors: the next round finds the same work again.
async fn commit(leader: &LeaderHandle, command: Command) {
    if let Ok(placed) = leader.place(&command).await {
        let _ = placed.resolved().await;
    }
}
