//! Raises the cluster's feature level when every member supports a higher one.
//!
//! While the cluster is below the highest level of this master, the leader asks all members for their highest level at
//! a regular interval. The level stays unchanged if a member does not respond or is too old to know the request. After
//! the level has risen, a member with an older version stops with an error that names both levels.

use std::time::Duration;

use mesarch_leader_core::next_level;
use mesarch_state::{Command, Outcome, command::SetLevel};

use super::{Deps, LeaderHandle};

/// Interval between two rounds of requests to the members.
const ASK_EVERY: Duration = Duration::from_secs(5);

/// Raises the feature level whenever possible, until the term ends. Never returns.
pub(super) async fn rise(deps: &Deps, leader: &LeaderHandle) {
    let mut last_logged = None;
    loop {
        let now = deps.handles.newest().state.level();
        if now >= deps.feature_level {
            std::future::pending::<()>().await;
        }
        let known = deps.consensus.known_levels().await;
        match next_level(now, known.values().copied()) {
            Some(level) => set(leader, level).await,
            None if last_logged.as_ref() != Some(&known) => {
                tracing::info!(
                    level = now,
                    highest = deps.feature_level,
                    ?known,
                    "the feature level stays unchanged until every master responds and supports a higher one"
                );
                last_logged = Some(known);
            }
            None => {}
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Proposes the new level. If the proposal is lost, the next round proposes it again; `apply` rejects duplicates.
async fn set(leader: &LeaderHandle, level: u32) {
    let placed = match leader.place(&Command::SetLevel(SetLevel { level })).await {
        Ok(placed) => placed,
        Err(error) => return tracing::debug!(level, %error, "the new feature level could not be proposed"),
    };
    match placed.resolved().await.map(|answer| answer.outcome) {
        Ok(Outcome::Done) => tracing::info!(level, "every master supports it: the feature level rises"),
        other => tracing::debug!(level, ?other, "the feature level was not raised"),
    }
}
