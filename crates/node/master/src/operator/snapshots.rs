//! Backups of the state.

use mesarch_consensus::{SnapshotError, SnapshotFile};
use mesarch_http_server::RequestContext;
use mesarch_proto::security::RecordRequest;
use mesarch_state::{Command, LEVEL_2};

use super::{ApiError, Operator, audit::NOTE_WITHIN};
use crate::{context::ServerContext, operator::dial_leader, security::authorization::require_admin};

impl Operator<'_> {
    /// Records that the caller has stored a backup.
    pub(crate) async fn record_backup(&self) -> Result<(), ApiError> {
        require_admin(&self.context.caller)?;

        // At level 1, the request for a backup has counted already.
        if self.server.newest().state.level() >= LEVEL_2 {
            self.propose(&Command::RecordBackup).await?;
        }
        Ok(())
    }
}

/// Returns a snapshot file. Unless `stale` is set, it contains everything that was committed before the call.
pub(crate) async fn backup(
    server: &ServerContext,
    context: &RequestContext,
    stale: bool,
) -> Result<SnapshotFile, ApiError> {
    require_admin(&context.caller)?;
    if stale && context.caller.principal().is_some() && server.is_cut_off() {
        return Err(ApiError::Conflict(
            "this master has been without a quorum for more than a minute, so it does not know who is still an administrator; \
             run the command on its machine with MESARCH_MASTER_KEYS=DATA_DIR/security"
                .to_owned(),
        ));
    }

    if stale {
        report_stale_backup(server, context).await;
        return snapshot(server).await;
    }

    let operator = Operator::at_leader(server, context).await?;
    operator.note("save_snapshot", "state".to_owned(), Default::default()).await;
    let newest = async {
        server.consensus.read_barrier().await.map_err(|error| ApiError::Unavailable(error.to_string()))?;
        snapshot(server).await
    };

    // A leader whose disk hangs hands over. The client then repeats its request at the next one.
    tokio::select! {
        snapshot = newest => snapshot,
        () = operator.leader.ended() => Err(ApiError::NoLeader),
    }
}

/// A failure is only logged, because a cluster without a leader must allow backups.
async fn report_stale_backup(server: &ServerContext, context: &RequestContext) {
    let principal = context.caller.name().to_owned();
    let address = context.client.address.to_string();
    tracing::info!(principal, %address, "sending a snapshot");
    if server.keys.identity.is_none() {
        return;
    }

    let record =
        RecordRequest { principal, address, request_id: context.id.to_string(), ..Default::default() };
    let report = async { dial_leader(server).await?.record(record).await };
    if !matches!(tokio::time::timeout(NOTE_WITHIN, report).await, Ok(Ok(_))) {
        tracing::info!("no leader has added this snapshot to the audit trail");
    }
}

async fn snapshot(server: &ServerContext) -> Result<SnapshotFile, ApiError> {
    server.consensus.snapshot().await.map_err(|error| match error {
        SnapshotError::Empty => ApiError::Conflict(error.to_string()),
        SnapshotError::TimedOut => ApiError::Late(error.to_string()),
        SnapshotError::Stopped | SnapshotError::DiskHangs => ApiError::Unavailable(error.to_string()),
    })
}
