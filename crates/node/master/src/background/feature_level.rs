//! Raises the cluster's feature level when every member supports a higher one.
//!
//! While the cluster is below the highest level of this master, the leader asks all members for their highest
//! level at a regular interval. The level stays unchanged if a member does not respond. After the level has
//! risen, a member with an older version stops with an error that names both levels.

use std::{collections::BTreeMap, time::Duration};

use mesarch_leader_core::next_level;
use mesarch_state::{Command, Outcome, command::SetLevel};
use mesarch_types::NodeId;
use parking_lot::Mutex;

use crate::{context::ServerContext, leader::LeaderHandle};

/// Interval between two rounds of requests to the members.
const ASK_EVERY: Duration = Duration::from_secs(5);

/// Raises the feature level if that is possible. Returns the pause before the next pass. `logged` has the
/// members' levels in the last log message.
pub(super) async fn raise(
    server: &ServerContext,
    leader: &LeaderHandle,
    logged: &Mutex<BTreeMap<NodeId, Option<u32>>>,
) -> Duration {
    let level = server.newest().state.level();
    let highest = server.options.feature_level_max;
    if level >= highest {
        return ASK_EVERY;
    }
    let known = server.consensus.known_levels().await;
    if let Some(next) = next_level(level, known.values().copied()) {
        set(leader, next).await;
    } else if std::mem::replace(&mut *logged.lock(), known.clone()) != known {
        let supported = known.iter().map(|(node, level)| match level {
            Some(level) => format!("node {node}: {level}"),
            None => format!("node {node}: no answer"),
        });
        tracing::info!(
            level,
            highest,
            supported = supported.collect::<Vec<_>>().join(", "),
            "the feature level stays unchanged until every master responds and supports a higher one"
        );
    }
    ASK_EVERY
}

/// Proposes the new level. If the proposal is lost, the next round proposes it again; `apply` rejects
/// duplicates.
async fn set(leader: &LeaderHandle, level: u32) {
    let proposed = match leader.propose_own(&Command::SetLevel(SetLevel { level })).await {
        Ok(proposed) => proposed,
        Err(error) => return tracing::debug!(level, %error, "the new feature level could not be proposed"),
    };
    match proposed.resolved().await.map(|answer| answer.outcome) {
        Ok(Outcome::Done) => tracing::info!(level, "every master supports it: the feature level rises"),
        Ok(outcome) => tracing::debug!(level, %outcome, "the feature level was not raised"),
        Err(error) => tracing::debug!(level, %error, "the feature level may not have been raised"),
    }
}
