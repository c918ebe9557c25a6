//! Looks for further copies of local data.
//!
//! An agent may bring one at any time: it was away during an assignment, or a restored backup lacks it. No
//! start waits for that agent, so no survey would find its copy. Each agent is asked once after it has
//! attached, and again only while it seems to have such a copy.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::{
    context::ServerContext,
    leader::{LeaderHandle, reported_copies::ReportedCopies, volume_requests::VolumeClient},
};

/// Pause between two passes. Each agent adds a millisecond, because a pass reads all cached reports.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(10);

/// Records the conflicts of all stacks. Returns the pause before the next pass.
pub(super) async fn record(
    server: &ServerContext,
    leader: &LeaderHandle,
    cache: &Mutex<ReportedCopies>,
) -> Duration {
    if server.newest().state.volumes().next().is_none() {
        return PAUSE_MIN;
    }

    let client = VolumeClient { leader, links: &server.links };
    let used = client.used_copies(cache).await;
    let names: Vec<_> = server.newest().state.stacks().map(|stack| stack.name.clone()).collect();
    for name in names {
        client.record_conflicts(&name, &used).await;
        yield_now().await;
    }

    let agents = server.newest().state.agents().count();
    PAUSE_MIN + Duration::from_millis(agents as u64)
}
