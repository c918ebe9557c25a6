//! Reads data directories that released versions have written. Fails if a file format changes, or an openraft
//! type that is stored.
//!
//! `cargo run -p mesarch-storage --example golden_dir` writes the files in the current formats.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use mesarch_storage::codec::from_bytes;
use mesarch_storage::log::open_in;
use mesarch_storage::types::log_id;
use mesarch_storage::{DataDir, Fatal, Identity, SnapshotStore};
use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;

use crate::support::{
    DAMAGE, NEWEST, NODE, PEER, REMOVAL, STATE, archive, committed, entries, given_vote, nodes, purged,
    snapshot_meta,
};

fn unpack(archive: &Path, into: &Path) {
    let packed = fs::read(archive).unwrap();
    let files: BTreeMap<PathBuf, Vec<u8>> =
        from_bytes(&zstd::decode_all(&packed[..]).unwrap(), "archive").unwrap();
    for (path, bytes) in files {
        let path = into.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

fn check_identity(dir: &DataDir) {
    let found = dir.identity();
    // These two ids were generated when the directory was written.
    let disk = found.disk;
    let cluster = found.cluster;
    let stored = fs::read(dir.path().join("identity")).unwrap();
    for drawn in [disk.0, cluster.unwrap().0] {
        assert!(stored.windows(drawn.len()).any(|bytes| bytes == drawn), "{found:?}");
    }
    let peers = BTreeMap::from([(PEER.0.0, PEER.1)]);
    let bootstrap = Some(nodes());
    assert_eq!(found, Identity { node: NODE, disk, cluster, incarnation: 1, bootstrap, peers });
}

async fn check_log(dir: &DataDir) {
    let mut log = open_in(&dir.log_folder(), Fatal::default()).unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(given_vote()));
    assert_eq!(log.read_committed().await.unwrap(), Some(committed()));
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(purged()), Some(log_id(2, 7))));
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries()[2..]);
    log.close().await.unwrap();
}

fn check_snapshot(dir: &DataDir) {
    let snapshot = SnapshotStore::open(&dir.snapshot_folder()).unwrap().newest().unwrap();
    assert_eq!(snapshot.meta(), &snapshot_meta());
    let mut state = Vec::new();
    snapshot.state().unwrap().read_to_end(&mut state).unwrap();
    assert_eq!(state, STATE);
}

#[tokio::test]
async fn data_directories_of_all_released_versions_can_be_read() {
    for version in 1..=NEWEST {
        let folder = tempfile::tempdir().unwrap();
        unpack(&archive(version), folder.path());
        let dir = DataDir::open(folder.path(), NODE).unwrap();
        check_identity(&dir);
        check_log(&dir).await;
        check_snapshot(&dir);
        assert_eq!((dir.damage().unwrap(), dir.removal().unwrap()), (Some(DAMAGE), Some(REMOVAL)));
    }
}
