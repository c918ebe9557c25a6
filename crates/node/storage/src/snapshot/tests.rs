use super::*;
use crate::types::{SnapshotMeta, log_id};

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(log_id(1, index)), ..SnapshotMeta::default() }
}

fn state_of(snapshot: &SnapshotFile) -> Vec<u8> {
    let mut state = Vec::new();
    snapshot.state().unwrap().read_to_end(&mut state).unwrap();
    state
}

fn write(store: &SnapshotStore, index: u64, state: &[u8]) -> SnapshotFile {
    store.write(&meta(index), |out| out.write_all(state)).unwrap()
}

fn files(folder: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn the_last_two_snapshots_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    assert!(store.newest().is_none());
    let old = write(&store, 3, b"old");
    write(&store, 5, b"former");
    let placed = write(&store, 9, &[7; 500_000]);
    store.adopt(&placed).unwrap();
    assert_eq!(state_of(&old), b"old", "a handle outlives its file");
    assert_eq!(files(dir.path()), [file_name(&meta(5)), file_name(&meta(9))]);
    let newest = SnapshotStore::open(dir.path()).unwrap().newest().unwrap();
    assert_eq!(newest.meta(), &meta(9));
    assert_eq!(state_of(&newest), [7; 500_000]);
    assert!(newest.bytes() < 1_000, "it is compressed");
}

#[test]
fn a_slow_build_does_not_replace_a_newer_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    write(&store, 9, b"installed");
    write(&store, 5, b"built late");
    assert_eq!(state_of(&store.newest().unwrap()), b"installed");
    assert_eq!(files(dir.path()).len(), 1);
}

#[test]
fn a_received_snapshot_is_used_only_after_installation() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sent = write(&SnapshotStore::open(from.path()).unwrap(), 3, b"state");
    let store = SnapshotStore::open(to.path()).unwrap();
    let receive = || {
        let mut incoming = store.receive(sent.bytes()).unwrap();
        incoming.write(&sent.read_at(0, 20).unwrap()).unwrap();
        incoming.write(&sent.read_at(20, 1 << 20).unwrap()).unwrap();
        incoming.finish().unwrap()
    };
    drop(receive());
    assert_eq!(files(to.path()), [""; 0]);
    let received = receive();
    assert!(SnapshotStore::open(from.path()).unwrap().newest().is_some());
    assert!(store.newest().is_none());
    let adopted = store.adopt(&received).unwrap();
    assert_eq!(state_of(&store.newest().unwrap()), b"state");
    let again = store.adopt(&adopted).unwrap();
    assert_eq!(state_of(&again), b"state");
    assert_eq!(files(to.path()).len(), 1);
}

#[test]
fn transfers_with_wrong_size_or_checksum_are_rejected() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sent = write(&SnapshotStore::open(from.path()).unwrap(), 3, b"state");
    let store = SnapshotStore::open(to.path()).unwrap();
    let bytes = sent.read_at(0, 1 << 20).unwrap();
    let mut short = store.receive(sent.bytes()).unwrap();
    short.write(&bytes[1..]).unwrap();
    assert!(short.finish().is_err());
    assert!(store.receive(sent.bytes() - 1).unwrap().write(&bytes).is_err());
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let mut incoming = store.receive(sent.bytes()).unwrap();
        incoming.write(&damaged).unwrap();
        assert!(incoming.finish().is_err(), "bit {bit}");
    }
    assert_eq!(files(to.path()), [""; 0]);
}

#[test]
fn a_start_uses_the_newest_valid_snapshot_and_removes_partial_ones() {
    let dir = tempfile::tempdir().unwrap();
    let older = write(&SnapshotStore::open(dir.path()).unwrap(), 5, b"valid");
    let mut damaged = older.read_at(0, 1 << 20).unwrap();
    damaged[30] ^= 1;
    fs::write(dir.path().join(file_name(&meta(9))), damaged).unwrap();
    fs::write(dir.path().join("0.unfinished"), b"half").unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    assert_eq!(store.newest().unwrap().meta(), &meta(5));
    assert!(!dir.path().join("0.unfinished").exists());
}

#[test]
fn only_an_intact_newer_version_is_reported_as_newer() {
    let dir = tempfile::tempdir().unwrap();
    let written = write(&SnapshotStore::open(dir.path()).unwrap(), 5, b"state");
    let mut bytes = written.read_at(0, 1 << 20).unwrap();
    bytes[8] = 9;
    fs::write(written.path(), &bytes).unwrap();
    assert!(SnapshotStore::open(dir.path()).unwrap().newest().is_none());
    let content = bytes.len() - TRAILER_BYTES as usize;
    let sum = crc32c::crc32c(&bytes[..content]);
    bytes[content + 8..content + 12].copy_from_slice(&sum.to_le_bytes());
    fs::write(written.path(), &bytes).unwrap();
    let refused = SnapshotStore::open(dir.path());
    assert!(matches!(refused, Err(DiskError::Version { found: 9, known: VERSION, .. })));
}

#[test]
fn a_failed_snapshot_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    let failed = store.write(&meta(1), |_| Err(io::ErrorKind::StorageFull.into()));
    assert!(matches!(failed, Err(DiskError::Full { .. })));
    assert_eq!(files(dir.path()), [""; 0]);
}

#[test]
fn the_compressor_is_reused_without_the_data_of_a_failed_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    let failed = store.write(&meta(1), |out| {
        out.write_all(b"first half")?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert!(failed.is_err());
    assert!(store.0.compressor.lock().sizeof() > CCtx::create().sizeof(), "its buffers stay");
    assert_eq!(state_of(&write(&store, 2, b"whole")), b"whole");
}

#[test]
fn large_files_are_synced_in_steps() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let mut file = IncrementalSyncFile::new(File::create(&path).unwrap());
    for _ in 0..5 {
        file.write_all(&[7; SYNC_EVERY_BYTES * 2 / 3]).unwrap();
        assert!(file.unsynced < SYNC_EVERY_BYTES, "{} bytes wait", file.unsynced);
    }
    file.finish().unwrap();
    assert_eq!(fs::metadata(&path).unwrap().len(), 5 * (SYNC_EVERY_BYTES as u64 * 2 / 3));
}
