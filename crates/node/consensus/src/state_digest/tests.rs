use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::thread::{self, ThreadId};

use bytes::Bytes;
use futures::FutureExt;

use super::*;
use crate::erased::Frozen;
use crate::machine::{Corrupt, EntryContext, LogPosition, Machine};

/// A frozen state that reports the thread on which it is dropped.
struct Copy(u128, std::sync::mpsc::Sender<ThreadId>);

impl Drop for Copy {
    fn drop(&mut self) {
        let _ = self.1.send(thread::current().id());
    }
}

struct Nothing;

impl Machine for Nothing {
    type Outcome = ();
    type Frozen = Copy;

    async fn apply(&mut self, _: EntryContext, _: Vec<Bytes>) -> Result<Vec<()>, Corrupt> {
        Ok(Vec::new())
    }
    fn freeze(&self) -> Copy {
        Copy(0, std::sync::mpsc::channel().0)
    }
    fn is_checkpoint(&self) -> bool {
        true
    }
    fn digest(frozen: Copy) -> u128 {
        frozen.0
    }
    fn encode(_: Copy, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    fn restore(&mut self, _: &mut dyn Read, _: LogPosition) -> Result<(), Corrupt> {
        Ok(())
    }
}

fn copy() -> Box<dyn DynFrozen> {
    Box::new(Frozen::<Nothing>(Nothing.freeze()))
}

fn voters() -> Voters {
    vec![BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)])]
}

struct Fixture {
    digests: DigestExchange,
    dir: Arc<DataDir>,
    fatal: Fatal,
    _folder: tempfile::TempDir,
}

/// Creates the digests of node 1 with an empty data directory.
fn fixture() -> Fixture {
    let folder = tempfile::tempdir().unwrap();
    let dir = Arc::new(DataDir::open(folder.path(), NodeId(1)).unwrap());
    let fatal = Fatal::default();
    Fixture { digests: DigestExchange::new(dir.clone(), fatal.clone()), dir, fatal, _folder: folder }
}

fn said(index: u64, digest: u128) -> [Checkpoint; 1] {
    [Checkpoint { index, digest }]
}

fn stops(digests: &DigestExchange) -> bool {
    digests.stop_if_damaged(async {}).now_or_never().is_some()
}

#[tokio::test]
async fn the_frozen_state_is_dropped_on_another_thread() {
    let (sender, dropped) = std::sync::mpsc::channel();
    let Fixture { digests, _folder, .. } = fixture();
    let frozen = Box::new(Frozen::<Nothing>(Copy(7, sender)));
    digest(FrozenState { index: 5, frozen, voters: voters() }, &digests).await;
    assert_ne!(dropped.recv().unwrap(), thread::current().id());
    assert_eq!(digests.checkpoints(), said(5, 7));
}

#[test]
fn checkpoints_are_skipped_when_busy_or_without_peers() {
    let (checkpoints, mut taken) = Checkpoints::new(NodeId(1));
    checkpoints.take(1, vec![BTreeSet::from([NodeId(1)])], || panic!("there is nobody to compare with"));
    assert!(taken.try_recv().is_err());
    checkpoints.take(2, voters(), copy);
    checkpoints.take(3, voters(), || panic!("there is no place for it"));
    assert_eq!(taken.try_recv().unwrap().index, 2);
    checkpoints.take(4, voters(), copy);
    assert_eq!(taken.try_recv().unwrap().index, 4);
}

#[test]
fn a_majority_with_another_digest_stops_the_node() {
    let Fixture { digests, fatal, dir, _folder } = fixture();
    digests.computed(Checkpoint { index: 5, digest: 0xa }, voters());
    assert_eq!(digests.exchange(NodeId(2), &said(5, 0xb)), said(5, 0xa));
    assert!(!stops(&digests), "one against one");
    digests.exchange(NodeId(3), &said(5, 0xb));
    assert!(stops(&digests));
    let reason = fatal.reason().unwrap();
    let zeros = "0".repeat(31);
    for part in ["log entry 5", &format!("{zeros}a here"), &format!("{zeros}b on a majority")] {
        assert!(reason.contains(part), "{reason}");
    }
    let damage = Some(DivergenceMarker { agreed: None, differs: 5, again: false });
    assert_eq!(dir.damage().unwrap(), damage);
    digests.computed(Checkpoint { index: 6, digest: 0xa }, voters());
    digests.exchange(NodeId(2), &said(6, 0xb));
    digests.exchange(NodeId(3), &said(6, 0xb));
    assert_eq!(dir.damage().unwrap(), damage, "the same process finds the same damage");
}

#[tokio::test]
async fn the_slowest_node_sends_its_digest_before_it_stops() {
    let Fixture { digests, fatal, dir, _folder } = fixture();
    digests.exchange(NodeId(2), &said(5, 0xb));
    digests.exchange(NodeId(3), &said(5, 0xb));
    digests.computed(Checkpoint { index: 5, digest: 0xa }, voters());
    let mut sent = None;
    digests.stop_if_damaged(async { sent = Some((fatal.reason(), dir.damage().unwrap().is_some())) }).await;
    assert_eq!(sent, Some((None, true)), "first the marker, then the digests");
    assert!(fatal.reason().is_some());
}

#[test]
fn a_late_agreement_keeps_the_marker_of_this_process() {
    let Fixture { digests, dir, _folder, .. } = fixture();
    digests.computed(Checkpoint { index: 5, digest: 0xa }, voters());
    digests.computed(Checkpoint { index: 6, digest: 0xa }, voters());
    digests.exchange(NodeId(2), &said(6, 0xb));
    digests.exchange(NodeId(3), &said(6, 0xb));
    digests.exchange(NodeId(2), &said(5, 0xa));
    assert!(dir.damage().unwrap().is_some());
}

#[test]
fn a_divergence_is_stored_with_the_last_agreed_entry() {
    let Fixture { digests, dir, _folder, .. } = fixture();
    for (index, here, there) in [(5, 0xa, 0xa), (6, 0xa, 0xa), (7, 0xa, 0xb)] {
        assert_eq!((stops(&digests), dir.damage().unwrap()), (false, None));
        digests.computed(Checkpoint { index, digest: here }, voters());
        digests.exchange(NodeId(2), &said(index, there));
        digests.exchange(NodeId(3), &said(index, there));
    }
    assert!(stops(&digests));
    assert_eq!(dir.damage().unwrap(), Some(DivergenceMarker { agreed: Some(6), differs: 7, again: false }));
}

fn snapshot_of(dir: &DataDir, covered: u64) -> SnapshotStore {
    let store = SnapshotStore::open(&dir.snapshot_folder()).unwrap();
    let last_log_id = Some(mesarch_storage::types::log_id(1, covered));
    let meta = mesarch_storage::types::SnapshotMeta { last_log_id, ..Default::default() };
    store.write(&meta, |_| Ok(())).unwrap();
    store
}

#[test]
fn only_snapshots_after_the_divergence_prevent_a_start() {
    let damage = DivergenceMarker { agreed: Some(6), differs: 9, again: false };
    for (covered, refused) in [(5, false), (6, false), (7, true), (12, true)] {
        let Fixture { dir, _folder, .. } = fixture();
        let snapshots = snapshot_of(&dir, covered);
        refuse_damage(&dir, &snapshots).expect("nothing was found out");
        dir.record_damage(&damage).unwrap();
        match refuse_damage(&dir, &snapshots) {
            Ok(()) => assert_eq!((refused, dir.damage().unwrap()), (false, Some(damage)), "{covered}"),
            Err(error) => {
                assert!(refused, "{covered}: {error}");
                assert!(error.to_string().contains(&format!("up to entry {covered}")), "{error}");
                assert_eq!(dir.damage().unwrap(), Some(damage), "the next start is refused as well");
            }
        }
    }
}

#[test]
fn a_start_without_a_snapshot_replays_the_whole_log() {
    let Fixture { dir, _folder, .. } = fixture();
    let damage = DivergenceMarker { agreed: None, differs: 9, again: false };
    dir.record_damage(&damage).unwrap();
    let snapshots = SnapshotStore::open(&dir.snapshot_folder()).unwrap();
    refuse_damage(&dir, &snapshots).unwrap();
    dir.record_damage(&DivergenceMarker { again: true, ..damage }).unwrap();
    assert!(refuse_damage(&dir, &snapshots).is_err(), "that did not heal it");
}

#[test]
fn the_divergence_marker_is_removed_after_a_majority_agrees() {
    for (here, expect) in
        [(0xb, None), (0xa, Some(DivergenceMarker { agreed: None, differs: 5, again: true }))]
    {
        let Fixture { digests, dir, _folder, .. } = fixture();
        dir.record_damage(&DivergenceMarker { agreed: Some(1), differs: 2, again: false }).unwrap();
        digests.computed(Checkpoint { index: 5, digest: here }, voters());
        digests.exchange(NodeId(2), &said(5, 0xb));
        digests.exchange(NodeId(3), &said(5, 0xb));
        assert_eq!(dir.damage().unwrap(), expect);
    }
}
