//! Flipped bits in sled's files must be detected, wherever they are, and an incomplete last write must be
//! removed.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;

use mesarch_storage::backend::{Loaded, MetaKey, Record};
use mesarch_storage::{DiskError, LogBackend, SledLog};
use tempfile::TempDir;

fn record(index: u64, length: usize) -> Record {
    Record { index, bytes: vec![index as u8; length].into() }
}

fn copy_of(path: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(path).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
    }
    copy
}

fn reopened(path: &Path) -> Loaded {
    SledLog::open(path).unwrap().load().unwrap()
}

/// Flips one bit in the file `name` of a copy, then opens and loads the log.
fn with_a_flipped_bit(path: &Path, name: &str, at: usize) -> Result<Loaded, DiskError> {
    let copy = copy_of(path);
    let mut damaged = fs::read(path.join(name)).unwrap();
    damaged[at] ^= 1;
    fs::write(copy.path().join(name), damaged).unwrap();
    SledLog::open(copy.path()).and_then(|mut log| log.load())
}

#[test]
fn a_bit_flip_never_shortens_the_log_silently() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = SledLog::open(dir.path()).unwrap();
    log.put_meta(MetaKey::Vote, b"vote").unwrap();
    for index in 0..40 {
        log.append(&[record(index, 300)]).unwrap();
        log.sync().unwrap();
    }
    let whole = log.load().unwrap();
    drop(log);
    let mut refused = 0;
    for name in ["db", "witness"] {
        let length = fs::metadata(dir.path().join(name)).unwrap().len() as usize;
        for at in (0..length).step_by(length.div_ceil(40)) {
            match with_a_flipped_bit(dir.path(), name, at) {
                Ok(loaded) => assert_eq!(loaded, whole, "byte {at} of {name}"),
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 40, "{refused} refused");
}

#[test]
fn an_incomplete_last_write_loses_no_synced_entries() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = SledLog::open(dir.path()).unwrap();
    let records: Vec<Record> = (0..20).map(|index| record(index, 5_000)).collect();
    for record in &records[..10] {
        log.append(std::slice::from_ref(record)).unwrap();
        log.sync().unwrap();
    }
    let crashed = copy_of(dir.path());
    log.append(&records[10..]).unwrap();
    log.sync().unwrap();
    let mut torn = fs::read(crashed.path().join("db")).unwrap();
    let whole = fs::read(dir.path().join("db")).unwrap();
    torn.resize(whole.len(), 0);
    let changed: Vec<usize> = (0..whole.len()).filter(|at| torn[*at] != whole[*at]).collect();
    let mut lost = 0;
    // The power fails after each fiftieth part of the write.
    for written in changed.chunks(changed.len().div_ceil(50)) {
        let copy = copy_of(crashed.path());
        fs::write(copy.path().join("db"), &torn).unwrap();
        let found = reopened(copy.path()).records;
        assert!(found.len() >= 10 && records.starts_with(&found), "{} entries", found.len());
        lost += usize::from(found.len() < records.len());
        for at in written {
            torn[*at] = whole[*at];
        }
    }
    assert!(lost > 10, "{lost} of the writes were incomplete");
}

/// If the page tree of a log has grown between two syncs, sled can find references to pages that were never
/// written, and panics.
#[test]
#[ignore = "slow"]
fn panics_on_damaged_files_become_errors() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = SledLog::open(dir.path()).unwrap();
    for group in 0..30 {
        let records: Vec<Record> = (0..20).map(|number| record(group * 20 + number, 7000)).collect();
        log.append(&records).unwrap();
        log.sync().unwrap();
    }
    let whole = log.load().unwrap();
    drop(log);
    let length = fs::metadata(dir.path().join("db")).unwrap().len() as usize;
    let mut panicked = 0;
    for at in (0..length).step_by(length.div_ceil(100)) {
        match with_a_flipped_bit(dir.path(), "db", at) {
            Ok(loaded) => assert!(loaded == whole, "byte {at}: it is another log"),
            Err(DiskError::Corrupt { what, .. }) => panicked += usize::from(what.contains("panicked")),
            Err(other) => panic!("byte {at}: {other}"),
        }
    }
    assert!(panicked > 0, "sled panicked at nothing, so this shows nothing");
}

#[test]
fn a_log_without_a_sync_marker_can_be_opened() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = SledLog::open(dir.path()).unwrap();
    log.append(&[record(0, 10)]).unwrap();
    log.sync().unwrap();
    drop(log);
    let sync_marker = dir.path().join("witness");
    for content in [None, Some(&[][..]), Some(&[0; 24][..])] {
        fs::remove_file(&sync_marker).unwrap();
        if let Some(content) = content {
            fs::write(&sync_marker, content).unwrap();
        }
        assert_eq!(reopened(dir.path()).records, [record(0, 10)]);
    }
}
