//! Keeps this node's data if the leader lacks entries that this node has committed.
//! [`mesarch_consensus_core::lost_history`] explains how that happens, and why the evidence is certain.
//!
//! The node refuses the leader's appends before Raft sees them. It keeps running, because its heartbeats tell
//! the operator who has the lost entries. It also refuses all snapshots from then on, even after a restart: a
//! snapshot does not show which entries it covers, and would replace the last copy of the lost ones.
//!
//! The refusal ends when the node applies a further entry. Only a leader that has the kept entries can cause
//! this, such as one that was elected before the other leader had committed anything.

use std::sync::Arc;

use mesarch_consensus_core::digest_comparison::Checkpoint;
use mesarch_consensus_core::lost_history::EntryComparison;
use mesarch_proto::raft as pb;
use mesarch_storage::types::{LogId, Vote, log_id};
use mesarch_storage::{DataDir, DiskError, Log, Types};
use mesarch_types::with_causes;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tonic::Status;

use super::convert::{MessageError, digests_of, to_digests};
use super::rollback_guard::entry_id;
use crate::blocking::run_blocking;
use crate::election::Election;

/// Compares the entries of other masters with the committed entries of this node. Clones share their data.
#[derive(Clone)]
pub(crate) struct HistoryGuard {
    log: Log,
    kept: watch::Sender<Option<KeptHistory>>,
}

/// Committed entries that this node has, and the cluster has lost.
#[derive(Clone, Copy, PartialEq)]
struct KeptHistory {
    /// Index of the last one.
    index: u64,
    /// Term of the leader that lacks them. `None` after a restart, until a leader shows this again.
    refused_term: Option<u64>,
}

impl HistoryGuard {
    /// Continues the refusal of an earlier process, if there was one. Blocks.
    pub(crate) fn open(dir: &DataDir, log: Log) -> Result<Self, DiskError> {
        let kept = dir.kept_history()?.map(|index| KeptHistory { index, refused_term: None });
        Ok(Self { log, kept: watch::Sender::new(kept) })
    }

    /// Fails if the sender of `append` is a leader that lacks committed entries.
    pub(super) fn check_append(&self, append: &AppendEntriesRequest<Types>) -> Result<(), Status> {
        let entries = append.entries.iter().map(|entry| entry.log_id);
        self.check_leader(&append.vote, append.prev_log_id.into_iter().chain(entries))
    }

    /// Fails if the leader with this vote lacks committed entries. `ids` are entries of its log, in order.
    pub(super) fn check_leader(
        &self,
        vote: &Vote,
        ids: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let leader_term = vote.leader_id.term;
        for comparison in ids.into_iter().map_while(|id| self.comparison(id)) {
            let own_term = self.log.vote().map_or(0, |vote| vote.leader_id.term);
            if comparison.proves_loss(leader_term, own_term) {
                let index = self.log.committed_index();
                self.kept.send_replace(Some(KeptHistory { index, refused_term: Some(leader_term) }));
                break;
            }
        }

        // The leader's empty appends contain no evidence, but must not make this node's state look fresh.
        match *self.kept.borrow() {
            Some(kept) if kept.refused_term == Some(leader_term) => Err(refusal(kept)),
            _ => Ok(()),
        }
    }

    /// Fails while this node keeps entries that the cluster has lost.
    pub(super) fn check_nothing_kept(&self) -> Result<(), Status> {
        match *self.kept.borrow() {
            Some(kept) => Err(refusal(kept)),
            None => Ok(()),
        }
    }

    /// Returns the message with this node's digests, and with the terms of their entries.
    pub(crate) fn digests_with_terms(&self, checkpoints: &[Checkpoint]) -> pb::Digests {
        let mut message = to_digests(checkpoints);
        for digest in &mut message.digests {
            let entry = self.log.committed_at(digest.index).filter(|id| id.index == digest.index);
            digest.term = entry.map(|id| id.leader_id.term);
        }
        message
    }

    /// Returns the digests of another master, except those after entries of another history. A majority that
    /// has lost entries would otherwise stop this node as damaged, even before its leader has sent anything.
    pub(crate) fn comparable_digests(
        &self,
        mut message: pb::Digests,
    ) -> Result<Vec<Checkpoint>, MessageError> {
        message.digests.retain(|digest| {
            let comparison = digest.term.and_then(|term| self.comparison(log_id(term, digest.index)));
            !comparison.is_some_and(EntryComparison::differs)
        });
        digests_of(message)
    }

    /// Returns `None` unless this node has committed an entry at the index of `theirs`.
    fn comparison(&self, theirs: LogId) -> Option<EntryComparison> {
        let committed = self.log.committed_at(theirs.index)?;
        Some(EntryComparison { committed: entry_id(committed), theirs: entry_id(theirs) })
    }

    /// Stores and announces each refusal, and ends it when a further entry is applied. Runs until Raft ends.
    pub(crate) async fn run(self, dir: Arc<DataDir>, election: Election, mut applied: watch::Receiver<u64>) {
        let mut changes = self.kept.subscribe();
        loop {
            let kept = changes.wait_for(Option::is_some).await.ok().and_then(|kept| *kept);
            let Some(KeptHistory { index, .. }) = kept else { return };

            store(&dir, move |dir| dir.record_kept_history(index)).await;
            election.send_modify(|state| state.annotations.kept_history = Some(index));
            tracing::error!(
                index,
                "the cluster has lost committed log entries that this master has: refusing the leader to keep \
                 them; do not replace this master, and see `mesarch status`"
            );

            if applied.wait_for(|applied| *applied > index).await.is_err() {
                return;
            }

            self.kept.send_replace(None);
            store(&dir, DataDir::clear_kept_history).await;
            election.send_modify(|state| state.annotations.kept_history = None);
            tracing::info!(index, "following a leader that has the kept log entries");
        }
    }
}

fn refusal(kept: KeptHistory) -> Status {
    Status::data_loss(format!(
        "it keeps committed log entries up to {} that the cluster has lost",
        kept.index
    ))
}

/// Changes the data directory. After an error, this process still refuses, but the next one may not.
async fn store(dir: &Arc<DataDir>, change: impl FnOnce(&DataDir) -> Result<(), DiskError> + Send + 'static) {
    let dir = dir.clone();
    if let Ok(Err(error)) = run_blocking(move || change(&dir)).await {
        tracing::error!(error = with_causes(&error), "cannot store whether this master keeps lost entries");
    }
}
