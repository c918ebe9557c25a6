//! Acknowledges the status updates of frameworks that have no scheduler, see [`mesarch_state::DETACHED`].

use std::time::Duration;

use mesarch_state::{Command, command::AcknowledgeUpdates};

use super::LeaderHandle;

/// Interval between two searches for pending updates.
const SEARCH_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of acknowledgements in one command. The others follow in the next round.
const ITEMS_MAX: usize = 256;

/// Acknowledges updates until the term ends. Never returns.
pub(super) async fn acknowledge(leader: &LeaderHandle) {
    loop {
        let items: Vec<_> =
            leader.handles.newest().state.acknowledgements_for_detached_runs().take(ITEMS_MAX).collect();
        // The next round finds the updates again if the command is lost.
        if !items.is_empty()
            && let Ok(placed) = leader.place(&Command::AcknowledgeUpdates(AcknowledgeUpdates { items })).await
        {
            let _ = placed.resolved().await;
        }
        tokio::time::sleep(SEARCH_EVERY).await;
    }
}
