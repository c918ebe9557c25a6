//! Limits the size of the log in bytes. Raft itself limits only the number of entries.

use std::time::Duration;

use mesarch_storage::{Log, SnapshotStore};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::options::Compaction;
use crate::resource_guard::{Resource, ResourceExhausted};
use crate::state_machine::Raft;

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Size of the entries after the newest snapshot in bytes after which a snapshot is taken while disk space is
/// low. The log frees space in files of about this size.
const LOW_DISK_SNAPSHOT_BYTES: u64 = 16 << 20;

/// Action that is necessary to keep the log within its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CompactionAction {
    Nothing,
    Snapshot,
    Purge(u64),
}

/// Takes snapshots and purges the log according to its size in bytes, until `stop`. While disk space is low
/// (`full`), the log keeps only entries that no snapshot covers.
pub(crate) async fn compact(
    raft: Raft,
    log: Log,
    snapshots: SnapshotStore,
    options: Compaction,
    full: watch::Receiver<Option<ResourceExhausted>>,
    stop: CancellationToken,
) {
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let newest = snapshots.newest();
        let snapshot_bytes = newest.as_ref().map_or(0, |newest| newest.bytes());
        let covered = newest.and_then(|newest| newest.meta().last_log_id).map(|id| id.index);
        let options = match &*full.borrow() {
            Some(full) if full.what == Resource::Disk => on_low_disk(options, full.free, snapshot_bytes),
            _ => options,
        };
        let requested = match due(&log, covered, options) {
            CompactionAction::Nothing => continue,
            CompactionAction::Snapshot => raft.trigger().snapshot().await,
            CompactionAction::Purge(upto) => raft.trigger().purge_log(upto).await,
        };
        if requested.is_err() {
            return;
        }
    }
}

/// Returns the thresholds while only `free` bytes are free on the disk. A node stops if it cannot write a
/// snapshot, and the next one needs about as much space as the newest one (`newest_bytes`).
fn on_low_disk(options: Compaction, free: u64, newest_bytes: u64) -> Compaction {
    let has_space = free / 2 > newest_bytes;
    let snapshot_bytes =
        if has_space { options.snapshot_bytes.min(LOW_DISK_SNAPSHOT_BYTES) } else { u64::MAX };
    Compaction { snapshot_bytes, keep_bytes: 0, ..options }
}

fn due(log: &Log, covered: Option<u64>, options: Compaction) -> CompactionAction {
    let Some(covered) = covered else {
        return if log.bytes() > options.snapshot_bytes {
            CompactionAction::Snapshot
        } else {
            CompactionAction::Nothing
        };
    };
    if log.bytes_after(covered) > options.snapshot_bytes {
        return CompactionAction::Snapshot;
    }
    match log.purge_point(options.keep_bytes) {
        Some(upto) => {
            let upto = upto.min(covered);
            let purged = log.purged().map(|id| id.index);
            if Some(upto) > purged { CompactionAction::Purge(upto) } else { CompactionAction::Nothing }
        }
        None => CompactionAction::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mesarch_storage::types::{Entry, log_id};
    use mesarch_storage::{Fatal, MemoryLog, Payload, Types};
    use openraft::EntryPayload;
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;

    use super::*;

    async fn log_of(count: u64, length: usize) -> Log {
        let backend = Box::new(MemoryLog::default());
        let mut log = Log::open(Path::new("/log"), backend, Fatal::default()).unwrap();
        let payload = || EntryPayload::Normal(Payload(vec![0; length].into()));
        let entries: Vec<_> =
            (0..count).map(|index| Entry { log_id: log_id(1, index), payload: payload() }).collect();
        let (flushed, on_disk) = Types::oneshot();
        log.append(entries, IOFlushed::signal(flushed)).await.unwrap();
        on_disk.await.unwrap().unwrap();
        log
    }

    #[tokio::test]
    async fn log_size_triggers_snapshots_and_purges() {
        let mut log = log_of(10, 1000).await;
        let options = Compaction { snapshot_bytes: 5_000, keep_bytes: 4_000, ..Compaction::default() };
        assert_eq!(due(&log, None, options), CompactionAction::Snapshot);
        assert_eq!(
            due(&log, None, Compaction { snapshot_bytes: 50_000, ..options }),
            CompactionAction::Nothing
        );
        assert_eq!(due(&log, Some(3), options), CompactionAction::Snapshot);
        assert_eq!(due(&log, Some(5), options), CompactionAction::Purge(5));
        assert_eq!(due(&log, Some(9), options), CompactionAction::Purge(6));
        log.purge(log_id(1, 6)).await.unwrap();
        assert_eq!(due(&log, Some(9), options), CompactionAction::Nothing);
        assert_eq!(due(&log, Some(9), on_low_disk(options, 1_000, 400)), CompactionAction::Purge(9));
    }

    #[test]
    fn a_snapshot_is_taken_early_on_low_disk_space_if_there_is_room_for_it() {
        let snapshot_bytes = |free| on_low_disk(Compaction::default(), free, 400).snapshot_bytes;
        assert_eq!(snapshot_bytes(1_000), LOW_DISK_SNAPSHOT_BYTES);
        assert_eq!(snapshot_bytes(500), u64::MAX);
    }
}
