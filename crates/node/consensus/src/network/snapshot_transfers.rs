//! Snapshot transfers to other members, with their progress for the status of this node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mesarch_proto::raft as pb;
use mesarch_storage::SnapshotFile;
use mesarch_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::SNAPSHOT_PART_BYTES;
use crate::blocking::run_blocking;
use crate::status::SnapshotProgress;

/// The newest transfer to each node, until it is dropped. Clones share their data.
#[derive(Clone, Default)]
pub(crate) struct SnapshotTransfers(Arc<Mutex<BTreeMap<u64, Weak<SnapshotTransfer>>>>);

/// A snapshot that is being sent to one node.
pub(super) struct SnapshotTransfer {
    file: SnapshotFile,
    /// Number of bytes passed to the connection.
    sent: AtomicU64,
    /// Signals each increase of `sent`.
    advanced: Notify,
}

impl SnapshotTransfer {
    /// Waits until the connection has taken no part for `stall_max`.
    pub(super) async fn stalled(&self, stall_max: Duration) {
        while timeout(stall_max, self.advanced.notified()).await.is_ok() {}
    }
}

impl SnapshotTransfers {
    /// Registers a transfer of `file` to `node`. The transfer ends when the returned value is dropped.
    pub(super) fn begin(&self, node: u64, file: SnapshotFile) -> Arc<SnapshotTransfer> {
        let transfer = Arc::new(SnapshotTransfer { file, sent: AtomicU64::new(0), advanced: Notify::new() });
        self.0.lock().insert(node, Arc::downgrade(&transfer));
        transfer
    }

    /// Returns the progress of the transfer to `node`; `None` if there is no transfer.
    pub(crate) fn progress(&self, node: NodeId) -> Option<SnapshotProgress> {
        let transfer = self.0.lock().get(&node.0)?.upgrade()?;
        Some(SnapshotProgress { sent: transfer.sent.load(Ordering::Relaxed), bytes: transfer.file.bytes() })
    }
}

/// Reads the next part of a snapshot; `None` after the last part.
///
/// A read error also ends the stream. The receiver then rejects the snapshot because it is too short.
pub(super) async fn next_part(
    transfer: Arc<SnapshotTransfer>,
) -> Option<(pb::SnapshotPart, Arc<SnapshotTransfer>)> {
    let offset = transfer.sent.load(Ordering::Relaxed);
    if offset >= transfer.file.bytes() {
        return None;
    }

    let file = transfer.file.clone();
    let part = run_blocking(move || file.read_at(offset, SNAPSHOT_PART_BYTES)).await;
    let data: Bytes = match part {
        Ok(Ok(data)) => data.into(),
        Ok(Err(error)) => {
            tracing::error!(%error, "a snapshot cannot be read while it is sent");
            return None;
        }
        Err(_) => return None,
    };

    transfer.sent.fetch_add(data.len() as u64, Ordering::Relaxed);
    transfer.advanced.notify_one();
    Some((pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Data(data)) }, transfer))
}

#[cfg(test)]
mod tests {
    use mesarch_storage::SnapshotStore;
    use mesarch_storage::types::SnapshotMeta;

    use super::*;

    #[tokio::test]
    async fn a_transfer_times_out_only_if_it_does_not_advance() {
        let folder = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(folder.path()).unwrap();
        let file = store.write(&SnapshotMeta::default(), |out| out.write_all(b"state")).unwrap();
        let transfer = SnapshotTransfers::default().begin(2, file);
        let stall_max = Duration::from_millis(200);
        let mut stalled = std::pin::pin!(transfer.stalled(stall_max));
        assert!(futures::poll!(&mut stalled).is_pending());

        tokio::time::sleep(stall_max / 2).await;
        let advanced_at = tokio::time::Instant::now();
        assert!(next_part(transfer.clone()).await.is_some());
        stalled.await;
        assert!(advanced_at.elapsed() >= stall_max);
    }

    #[tokio::test]
    async fn snapshot_progress_is_reported_during_the_transfer() {
        let folder = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(folder.path()).unwrap();
        let file = store.write(&SnapshotMeta::default(), |out| out.write_all(b"state")).unwrap();
        let transfers = SnapshotTransfers::default();
        let bytes = file.bytes();
        let transfer = transfers.begin(2, file);
        assert_eq!(transfers.progress(NodeId(2)), Some(SnapshotProgress { sent: 0, bytes }));
        assert_eq!(transfers.progress(NodeId(3)), None);
        let (_, transfer) = next_part(transfer).await.unwrap();
        assert_eq!(transfers.progress(NodeId(2)), Some(SnapshotProgress { sent: bytes, bytes }));
        assert!(next_part(transfer).await.is_none());
        assert_eq!(transfers.progress(NodeId(2)), None);
    }
}
