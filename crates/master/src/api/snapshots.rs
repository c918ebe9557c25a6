//! Backups of the state.

use mesarch_consensus::{SnapshotError, SnapshotFile};
use mesarch_http_server::RequestContext;

use super::{ApiError, Operator};
use crate::{context::ServerContext, security::authorization::require_admin};

/// The action of a backup in the audit log.
pub(crate) const BACKUP_ACTION: &str = "save_snapshot";

/// Returns a snapshot file. Unless `stale` is set, it contains everything that was committed before the call.
pub(crate) async fn backup(
    server: &ServerContext,
    context: &RequestContext,
    stale: bool,
) -> Result<SnapshotFile, ApiError> {
    require_admin(&context.caller)?;
    let consensus = &server.consensus;
    if stale {
        tracing::info!(principal = context.caller.name(), address = %context.client.address, "sending a snapshot");
    } else {
        Operator::at_leader(server, context)
            .await?
            .note(BACKUP_ACTION, "state".to_owned(), Default::default())
            .await;
        consensus.read_barrier().await.map_err(|error| ApiError::Unavailable(error.to_string()))?;
    }
    consensus.snapshot().await.map_err(|error| match error {
        SnapshotError::Empty => ApiError::Conflict(error.to_string()),
        SnapshotError::TimedOut => ApiError::Late(error.to_string()),
        SnapshotError::Stopped => ApiError::Unavailable(error.to_string()),
    })
}
