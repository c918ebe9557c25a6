//! Runs openraft's conformance suite with the real log, snapshots and apply path.

use std::io::{Read, Write};
use std::sync::Arc;
use std::thread::{self, ThreadId};

use bytes::Bytes;
use mesarch_storage::Log;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::*;
use crate::envelope::Origin;
use crate::erased::{Proposals, Replicated};
use crate::machine::Machine;
use crate::pending_proposals::PendingProposals;
use crate::proposal_queue::Queue;
use crate::proposer::QUEUE;

/// A machine that counts commands. Records the threads on which possibly large values are dropped: its frozen
/// copies, and its old state when a snapshot replaces it.
#[derive(Default)]
struct Counter(u64, Dropped);

type Dropped = Arc<Mutex<Vec<ThreadId>>>;

struct Frozen(u64, Dropped);

impl Drop for Frozen {
    fn drop(&mut self) {
        self.1.lock().push(thread::current().id());
    }
}

impl Machine for Counter {
    type Outcome = u64;
    type Frozen = Frozen;

    async fn apply(&mut self, _: EntryContext, commands: Vec<Bytes>) -> Result<Vec<u64>, Corrupt> {
        let first = self.0;
        self.0 += commands.len() as u64;
        Ok((first..self.0).collect())
    }

    fn freeze(&self) -> Frozen {
        Frozen(self.0, self.1.clone())
    }

    fn is_checkpoint(&self) -> bool {
        true
    }

    fn digest(frozen: Frozen) -> u128 {
        u128::from(frozen.0)
    }

    fn encode(frozen: Frozen, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&frozen.0.to_le_bytes())
    }

    fn restore(&mut self, input: &mut dyn Read, _: LogPosition) -> Result<(), Corrupt> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes).map_err(|error| Corrupt::new(error.to_string()))?;
        self.0 = u64::from_le_bytes(bytes);
        self.1.lock().push(thread::current().id());
        Ok(())
    }
}

struct Stores;

impl StoreBuilder<Types, Log, Applier, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, Log, Applier), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let log = mesarch_storage::log::open_in(&dir.path().join("log"), Fatal::default()).unwrap();
        let snapshots = SnapshotStore::open(&dir.path().join("snapshots")).unwrap();
        let applier = applier(snapshots, Fatal::default());
        Ok((dir, log, applier))
    }
}

fn applier(snapshots: SnapshotStore, fatal: Fatal) -> Applier {
    applier_of(Counter::default(), snapshots, fatal)
}

fn replicated(machine: Counter) -> Box<dyn DynMachine> {
    let pending = PendingProposals::new(Origin { node: 1, epoch: [0; 16] });
    Box::new(Replicated::new(machine, Arc::new(Proposals { queue: Queue::new(QUEUE), pending })))
}

fn applier_of(machine: Counter, snapshots: SnapshotStore, fatal: Fatal) -> Applier {
    Applier::new(replicated(machine), snapshots, watch::Sender::new(0), fatal)
}

#[tokio::test]
#[ignore = "slow"]
async fn the_openraft_test_suite_passes() {
    Suite::test_all(Stores).await.unwrap();
}

fn entry(
    index: u64,
    payload: EntryPayload<mesarch_storage::Payload, mesarch_storage::types::Membership>,
) -> Entry {
    Entry { log_id: mesarch_storage::types::log_id(1, index), payload }
}

#[tokio::test]
async fn woken_tasks_run_before_the_next_entry_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let applied = watch::Sender::new(0);
    let mut news = applied.subscribe();
    let seen = tokio::spawn(async move {
        let mut seen = Vec::new();
        while news.changed().await.is_ok() {
            seen.push(*news.borrow_and_update());
        }
        seen
    });
    tokio::task::yield_now().await;
    let snapshots = SnapshotStore::open(dir.path()).unwrap();
    let machine = replicated(Counter::default());
    let mut applier = Applier::new(machine, snapshots, applied, Fatal::default());
    let entries = (1..=3).map(|index| Ok((entry(index, EntryPayload::Blank), None)));
    applier.apply(futures::stream::iter(entries)).await.unwrap();
    drop(applier);
    assert_eq!(seen.await.unwrap(), [1, 2, 3]);
}

#[tokio::test]
async fn invalid_and_repeated_entries_stop_the_node() {
    let garbage = EntryPayload::Normal(mesarch_storage::Payload(Bytes::from_static(b"\xff")));
    for entries in
        [vec![entry(1, garbage)], vec![entry(1, EntryPayload::Blank), entry(1, EntryPayload::Blank)]]
    {
        let dir = tempfile::tempdir().unwrap();
        let fatal = Fatal::default();
        let mut applier = applier(SnapshotStore::open(dir.path()).unwrap(), fatal.clone());
        let delivered = futures::stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
        assert!(applier.apply(delivered).await.is_err());
        assert!(fatal.reason().unwrap().contains("apply entry"), "{:?}", fatal.reason());
    }
}

#[tokio::test]
async fn a_snapshot_that_cannot_be_restored_is_not_installed() {
    let sender = tempfile::tempdir().unwrap();
    let receiver = tempfile::tempdir().unwrap();
    let meta =
        SnapshotMeta { last_log_id: Some(mesarch_storage::types::log_id(1, 5)), ..SnapshotMeta::default() };
    let sent =
        SnapshotStore::open(sender.path()).unwrap().write(&meta, |out| out.write_all(b"short")).unwrap();
    let store = SnapshotStore::open(receiver.path()).unwrap();
    let mut incoming = store.receive(sent.bytes()).unwrap();
    incoming.write(&sent.read_at(0, 1 << 20).unwrap()).unwrap();
    let received = incoming.finish().unwrap();
    let fatal = Fatal::default();
    let mut applier = applier(store.clone(), fatal.clone());
    assert!(applier.install_snapshot(&meta, received).await.is_err());
    assert!(fatal.reason().is_some());
    assert!(store.newest().is_none());
    assert!(SnapshotStore::open(receiver.path()).unwrap().newest().is_none());
}

#[tokio::test]
async fn old_states_are_dropped_on_another_thread() {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    let dropped = Dropped::default();
    let mut applier = applier_of(Counter(3, dropped.clone()), store, Fatal::default());
    applier.last = Some(mesarch_storage::types::log_id(1, 7));
    // Drop a frozen copy by writing a snapshot, then replace the state by installing this snapshot.
    let snapshot = applier.get_snapshot_builder().await.build_snapshot().await.unwrap();
    applier.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    let threads = dropped.lock().clone();
    assert_eq!(threads.len(), 2, "{threads:?}");
    assert!(!threads.contains(&thread::current().id()), "dropped where entries are applied");
}
