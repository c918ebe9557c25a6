use std::collections::BTreeMap;

use bytes::Bytes;
use mesarch_types::NodeId;
use openraft::EntryPayload;

use super::*;
use crate::DataDir;
use crate::backend::LogBackend;
use crate::codec::{encode_entry, encode_log_id};
use crate::types::{Payload, log_id};

fn record(index: u64, length: usize) -> Record {
    let data = Bytes::from(vec![index as u8; length]);
    let entry = Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(Payload(data)) };
    Record { index, bytes: encode_entry(&entry).into() }
}

/// Creates a data directory whose log has small and large entries, a truncated and rewritten end, and a
/// purged beginning.
fn written() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path(), NodeId(1)).unwrap();
    let mut log = SledLog::open(&data.log_folder()).unwrap();
    log.load().unwrap();
    for index in 0..40 {
        log.append(&[record(index, if index % 7 == 0 { 30_000 } else { 50 })]).unwrap();
    }
    log.truncate(35).unwrap();
    log.append(&[record(35, 9), record(36, 9)]).unwrap();
    log.put_meta(MetaKey::Purged, &encode_log_id(&log_id(1, 4))).unwrap();
    log.put_meta(MetaKey::Committed, &encode_log_id(&log_id(1, 36))).unwrap();
    log.purge(4).unwrap();
    log.sync().unwrap();
    dir
}

fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let below = entries.flat_map(|path| {
        if path.is_dir() { files(&path) } else { BTreeMap::from([(path.clone(), fs::read(&path).unwrap())]) }
    });
    below.collect()
}

/// Reads the log from index `from` on. Returns the indexes of all entries and the texts of all errors.
fn read(dir: &Path, from: u64) -> (Vec<u64>, Vec<String>) {
    let scratch = tempfile::tempdir().unwrap();
    let mut indexes = Vec::new();
    let mut errors = Vec::new();
    for item in OfflineDataDir::open(dir).unwrap().log(from, scratch.path()).unwrap() {
        match item {
            Ok(entry) => indexes.push(entry.log_id.index),
            Err(error) => errors.push(error.to_string()),
        }
    }
    (indexes, errors)
}

#[test]
fn offline_reads_start_anywhere_and_change_nothing() {
    let dir = written();
    let before = files(dir.path());
    for from in [0, 5, 6, 7, 8, 13, 14, 15, 34, 36, 37, 100] {
        let expect: Vec<u64> = (from.max(5)..37).collect();
        assert_eq!(read(dir.path(), from), (expect, vec![]), "from {from}");
    }
    let scratch = tempfile::tempdir().unwrap();
    let log = OfflineDataDir::open(dir.path()).unwrap().log(0, scratch.path()).unwrap();
    assert_eq!((log.purged(), log.committed()), (Some(log_id(1, 4)), Some(log_id(1, 36))));
    let cut: Vec<usize> = log
        .filter_map(Result::ok)
        .skip(30)
        .map(|entry| match entry.payload {
            EntryPayload::Normal(Payload(bytes)) => bytes.len(),
            _ => 0,
        })
        .collect();
    assert_eq!(cut, [9, 9], "what was written in place of the cut end");
    assert!(files(dir.path()) == before, "a file has changed");
}

#[test]
fn offline_reads_and_a_running_node_exclude_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let foreign = OfflineDataDir::open(dir.path()).unwrap_err();
    assert!(matches!(foreign, StoppedDirError::Foreign { .. }), "{foreign}");
    let data = DataDir::open(dir.path(), NodeId(1)).unwrap();
    let used = OfflineDataDir::open(dir.path()).unwrap_err().to_string();
    assert!(used.contains("stop that master") && used.starts_with(&*dir.path().to_string_lossy()), "{used}");
    drop(data);
    let first = OfflineDataDir::open(dir.path()).unwrap();
    let second = OfflineDataDir::open(dir.path()).unwrap();
    let refused = DataDir::open(dir.path(), NodeId(1)).unwrap_err();
    assert!(matches!(refused, crate::DataDirError::Locked { .. }), "{refused}");
    drop((first, second));
    DataDir::open(dir.path(), NodeId(1)).unwrap();
    fs::remove_file(dir.path().join("lock")).unwrap();
    OfflineDataDir::open(dir.path()).unwrap();
}

#[test]
fn damaged_entries_are_reported_between_the_intact_ones() {
    let dir = written();
    let log = dir.path().join("log");
    // The threads of sled release the lock of a closed database late.
    let open =
        |_| sled::open(&log).inspect_err(|_| std::thread::sleep(std::time::Duration::from_millis(10))).ok();
    let db = (0..1000).find_map(open).unwrap();
    let tree = db.open_tree("log").unwrap();
    let key = [&20u64.to_be_bytes()[..], &[0; 4]].concat();
    let mut value = tree.get(&key).unwrap().unwrap().to_vec();
    *value.last_mut().unwrap() ^= 1;
    tree.insert(&key, value).unwrap();
    drop((tree, db));
    let (indexes, errors) = read(dir.path(), 0);
    assert_eq!(indexes, (5..37).filter(|index| *index != 20).collect::<Vec<_>>());
    assert!(errors.len() == 2 && errors[0].contains("checksum of entry 20"), "{errors:?}");
    assert!(errors[0].starts_with(&*log.to_string_lossy()), "{errors:?}");
    assert!(errors[1].contains("entries 20 to 20 are missing"), "{errors:?}");
}

#[test]
fn missing_entries_are_reported_with_their_range() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path(), NodeId(1)).unwrap();
    let mut log = SledLog::open(&data.log_folder()).unwrap();
    log.load().unwrap();
    log.append(&[record(0, 9), record(1, 9)]).unwrap();
    log.append(&[record(5, 9)]).unwrap();
    log.sync().unwrap();
    drop((log, data));
    let (indexes, errors) = read(dir.path(), 0);
    assert_eq!(indexes, [0, 1, 5]);
    assert!(errors.len() == 1 && errors[0].contains("entries 2 to 4 are missing"), "{errors:?}");
}
