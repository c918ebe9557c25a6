//! Stops this node for good if it has lost log entries that it had confirmed.
//!
//! The header of each request names the newest entry that this node has confirmed to the sender, and
//! [`LocalLog::has_lost`] compares it with the log. A restart breaks all streams, so the first request of the
//! leader reveals the loss, even in an idle cluster. The check comes before Raft sees the request. The leader
//! therefore sees an unreachable follower, and never a log that has become shorter.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mesarch_consensus_core::lost_entries::{EntryId, LocalLog};
use mesarch_storage::types::LogId;
use mesarch_storage::{DataDir, Fatal, Log};
use mesarch_types::with_causes;
use tokio::sync::watch;
use tonic::Status;

use crate::blocking::run_blocking;
use crate::start::StartError;

/// Checks the confirmations of this node against its log. Clones share their data.
#[derive(Clone)]
pub(crate) struct RollbackGuard {
    dir: Arc<DataDir>,
    log: Log,
    /// Index of the last entry that this node has applied.
    applied: watch::Receiver<u64>,
    fatal: Fatal,
    is_rolled_back: Arc<AtomicBool>,
}

impl RollbackGuard {
    pub(crate) fn new(dir: Arc<DataDir>, log: Log, applied: watch::Receiver<u64>, fatal: Fatal) -> Self {
        Self { dir, log, applied, fatal, is_rolled_back: Arc::default() }
    }

    /// Stops this node if it has lost the entry that it had `confirmed` to the node `from`. Refuses every
    /// request from then on, so that this node grants no vote while it stops.
    pub(super) async fn check(&self, from: u64, confirmed: Option<LogId>) -> Result<(), Status> {
        if let Some(confirmed) = confirmed.map(entry_id)
            && self.local_log().has_lost(confirmed)
        {
            self.stop(from, confirmed).await;
        }

        if self.is_rolled_back.load(Ordering::Relaxed) {
            return Err(Status::data_loss(
                "it runs on an older copy of its data directory, and must be replaced",
            ));
        }
        Ok(())
    }

    fn local_log(&self) -> LocalLog {
        let last = self.log.last().map(entry_id);
        let applied = *self.applied.borrow();
        // The term comes last: it is stored before a later leader truncates the log.
        let term = self.log.vote().map_or(0, |vote| vote.leader_id.term);
        LocalLog { last, applied, term }
    }

    async fn stop(&self, from: u64, EntryId { term, index }: EntryId) {
        // Several requests bring the same evidence at once.
        if self.is_rolled_back.swap(true, Ordering::Relaxed) {
            return;
        }

        // Both steps run on the blocking thread, so that they finish even if the request is cancelled.
        let dir = self.dir.clone();
        let fatal = self.fatal.clone();
        let stopping = run_blocking(move || {
            let evidence = format!("entry {index} of term {term} was confirmed to master {from}\n");
            if let Err(error) = dir.record_rollback(&evidence) {
                tracing::error!(
                    error = with_causes(&error),
                    "cannot store that this master must not start again"
                );
            }
            fatal.report(rolled_back(&dir));
        });
        drop(stopping.await);
    }
}

/// Refuses to start a node that has lost confirmed entries. The next leader would not know of the loss.
pub(crate) fn refuse_rolled_back(dir: &DataDir) -> Result<(), StartError> {
    if dir.is_rolled_back()? { Err(rolled_back(dir)) } else { Ok(()) }
}

fn rolled_back(dir: &DataDir) -> StartError {
    StartError::RolledBack { path: dir.path().to_path_buf(), node: dir.identity().node }
}

pub(super) fn entry_id(id: LogId) -> EntryId {
    EntryId { term: id.leader_id.term, index: id.index }
}
