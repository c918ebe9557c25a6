//! Backups of the state.

use mesarch_consensus::{SnapshotError, SnapshotFile};

use super::{ApiError, leader};
use crate::context::ServerContext;

/// Returns a snapshot file. Unless `stale` is set, it contains everything that was committed before the call.
pub(crate) async fn backup(server: &ServerContext, stale: bool) -> Result<SnapshotFile, ApiError> {
    let consensus = &server.consensus;
    if !stale {
        leader(server).await?;
        consensus.read_barrier().await.map_err(|error| ApiError::Unavailable(error.to_string()))?;
    }
    consensus.snapshot().await.map_err(|error| match error {
        SnapshotError::Empty => ApiError::Conflict(error.to_string()),
        SnapshotError::TimedOut => ApiError::Late(error.to_string()),
        SnapshotError::Stopped => ApiError::Unavailable(error.to_string()),
    })
}
