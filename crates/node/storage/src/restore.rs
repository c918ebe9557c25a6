//! Creates the data directory of a restored cluster, from a backup or from the state that one surviving
//! master has left.
//!
//! The new directory has a snapshot of the state and an empty log that starts after the snapshot. The only
//! voter is the node that owns the directory. The identity is written last, so a master does not start in an
//! incomplete directory. A restore that was interrupted can be repeated.
//!
//! The restored cluster has a higher incarnation, and continues with higher terms and log indexes than the
//! old one can have used. No launch id and no other id is therefore used twice.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use mesarch_types::{ClusterId, NodeId};

use crate::backend::{LogBackend, MetaKey};
use crate::codec::{encode_log_id, encode_vote};
use crate::data_dir::{FOLDERS, LOST_AND_FOUND, write_identity};
use crate::disk::{cannot, create_dir, exists, remove_folder, sync_dir};
use crate::listen_addresses::{ADDRESSES_FILE, ListenAddresses};
use crate::types::{LogId, Membership, SnapshotMeta, StoredMembership, log_id, vote};
use crate::{DiskError, Identity, NodeInfo, SledLog, SnapshotStore, unique_bytes};

/// File that marks an incomplete directory. The process that writes the directory locks it.
const MARKER: &str = "restoring";

/// Log indexes reserved for each millisecond since [`NUMBERING_BEGAN_MS`], see [`first_index`]. This allows a
/// million entries per second, 100 times more than a cluster writes.
const INDEXES_PER_MS: u64 = 1 << 10;
/// Start of the index numbering: 2026-01-01T00:00:00Z, in milliseconds since 1970. Log indexes stay below
/// 2^52 until the year 2165, so that the position of each command fits into 64 bits.
const NUMBERING_BEGAN_MS: u64 = 1_767_225_600_000;
/// Fallback if the clock cannot be used: the new cluster starts a random multiple of this number after the
/// last known index. The multiplier is between 1 and [`RANDOM_STEPS`].
const STEP: u64 = 1 << 32;
const RANDOM_STEPS: u64 = 1 << 12;

/// Returns the first log index of a restored cluster. `last` is the last entry of the backup or of the
/// surviving master.
///
/// Launch ids are log indexes, and agents remember the launches of the old cluster. Therefore no index may be
/// used twice: neither an index that the old cluster used after the backup, nor one of another restore of the
/// same backup. The index is derived from the current time, which grows with each restore.
///
/// If the clock is wrong, now or at an earlier restore, the indexes of its time may be used already. In that
/// case `random` makes a repetition unlikely.
fn first_index(last: u64, now_ms: u64, random: u64) -> u64 {
    let by_time = now_ms.saturating_sub(NUMBERING_BEGAN_MS).saturating_mul(INDEXES_PER_MS);
    if by_time > last { by_time } else { last + STEP * (1 + random % RANDOM_STEPS) }
}

/// Returns a node id above all that the old cluster can have assigned. `highest` is the highest id in the
/// backup.
///
/// The backup lacks the masters that joined later, and those of other restores. The id is therefore the
/// number of seconds since 2026, which grows faster than masters join.
pub fn first_node_id(highest: u64, now_ms: u64) -> u64 {
    /// Fallback if the clock is behind the ids. No cluster admits more masters.
    const NODE_IDS_SKIPPED: u64 = 10_000;

    let by_time = now_ms.saturating_sub(NUMBERING_BEGAN_MS) / 1000;
    if by_time > highest { by_time } else { highest.saturating_add(NODE_IDS_SKIPPED) }
}

/// Distance between the last known term of the old cluster and the first term of the new one.
///
/// The old cluster may have held elections after the backup, and its remaining nodes may hold more. Agents
/// and frameworks follow the highest term that they know, so the new cluster must stay ahead. 2^32 terms are
/// one election per second for 136 years.
pub const TERMS_SKIPPED: u64 = 1 << 32;

/// Reasons why a data directory was not created.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// The directory is not empty.
    #[error("{}: not empty; use an empty directory, or one that does not exist yet", path.display())]
    NotEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// Writing a file failed. The restore can be repeated.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Raft rejects the membership.
    #[error("Raft rejects the member: {0}")]
    Member(String),
}

/// Initial data of a restored cluster.
#[derive(Clone, Debug)]
pub struct RestoreImage {
    /// The only voter.
    pub node: NodeId,
    /// The voter's addresses.
    pub info: NodeInfo,
    /// The cluster id. It stays the same, because agents belong to the cluster.
    pub cluster: ClusterId,
    /// The new incarnation. It must be higher than all earlier ones, so that agents and frameworks ignore
    /// remaining nodes of the old cluster.
    pub incarnation: u64,
    /// Term and index of the last entry that the state includes.
    pub last: LogId,
}

impl RestoreImage {
    /// Returns the addresses on which the voter listens by default, or `None` if it has a host name.
    pub fn listen_addresses(&self) -> Option<ListenAddresses> {
        Some(ListenAddresses { client: self.info.client.parse().ok()?, raft: self.info.raft.parse().ok()? })
    }
}

/// Creates the data directory for the first master of a restored cluster. `encode` writes the state. Returns
/// the log index of the new snapshot. Blocks.
///
/// # Errors
/// Fails if the directory is not empty or cannot be written.
pub fn write(
    path: &Path,
    seed: &RestoreImage,
    encode: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<u64, SeedError> {
    create_dir(path)?;
    let _marker = claim(path)?;
    for folder in FOLDERS {
        create_dir(&path.join(folder))?;
    }

    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let random = u64::from_le_bytes(*unique_bytes().first_chunk().expect("16 bytes hold 8"));
    let index = first_index(seed.last.index, now, random);
    let last = log_id(seed.last.leader_id.term + TERMS_SKIPPED, index);

    let nodes = BTreeMap::from([(seed.node.0, seed.info.clone())]);
    let members = Membership::new(vec![BTreeSet::from([seed.node.0])], nodes);
    let members = members.map_err(|error| SeedError::Member(error.to_string()))?;
    let meta =
        SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), members) };
    SnapshotStore::open(&path.join("snapshots"))?.write(&meta, encode)?;
    write_log(&path.join("log"), seed.node, &last)?;

    if let Some(addresses) = seed.listen_addresses() {
        addresses.store(path)?;
    }

    let mut identity = Identity::blank(seed.node);
    identity.cluster = Some(seed.cluster);
    identity.incarnation = seed.incarnation;
    write_identity(path, &identity)?;

    let marker = path.join(MARKER);
    fs::remove_file(&marker).map_err(cannot("remove", &marker))?;
    sync_dir(path)?;
    Ok(last.index)
}

/// Marks an empty directory, or removes the data of an interrupted restore from it. Returns the locked
/// marker.
fn claim(path: &Path) -> Result<File, SeedError> {
    let not_empty = || SeedError::NotEmpty { path: path.to_path_buf() };
    let marker_path = path.join(MARKER);
    let was_interrupted = exists(&marker_path)?;

    for entry in fs::read_dir(path).map_err(cannot("list", path))? {
        let name = entry.map_err(cannot("list", path))?.file_name();
        let is_ours = [MARKER, "identity.tmp", ADDRESSES_FILE, "addresses.tmp"]
            .iter()
            .chain(&FOLDERS)
            .any(|ours| name == **ours);
        if name != LOST_AND_FOUND && !(was_interrupted && is_ours) {
            return Err(not_empty());
        }
    }

    let marker = File::create(&marker_path).map_err(cannot("create", &marker_path))?;
    marker.try_lock().map_err(io::Error::from).map_err(cannot("lock", &marker_path))?;

    // Another restore may have finished meanwhile.
    if exists(&path.join("identity"))? {
        return Err(not_empty());
    }

    sync_dir(path)?;
    FOLDERS.iter().try_for_each(|folder| remove_folder(&path.join(folder)))?;
    Ok(marker)
}

/// Writes a log whose entries up to `last` are purged, and a vote for its term.
fn write_log(path: &Path, node: NodeId, last: &LogId) -> Result<(), DiskError> {
    let mut log = SledLog::open(path)?;
    log.load()?;

    let seen = vote(last.leader_id.term, node.0, false);
    log.put_meta(MetaKey::Vote, &encode_vote(&seen))?;
    log.put_meta(MetaKey::Committed, &encode_log_id(last))?;
    log.put_meta(MetaKey::Purged, &encode_log_id(last))?;
    log.purge(last.index)?;
    log.sync()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::data_dir::DataDir;
    use crate::log::open_in;
    use crate::{Fatal, OfflineDataDir};

    fn seed() -> RestoreImage {
        let info = NodeInfo { raft: "m4:5052".into(), client: "m4:5050".into() };
        let cluster = ClusterId([7; 16]);
        let last = log_id(5, 100);
        RestoreImage { node: NodeId(4), info, cluster, incarnation: 3, last }
    }

    #[tokio::test]
    async fn a_restored_directory_has_the_state_and_one_voter() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new");
        let index = write(&path, &seed(), |out| out.write_all(b"state")).unwrap();
        assert!(index > 100 + INDEXES_PER_MS);
        let dir = DataDir::open(&path, NodeId(4)).unwrap();
        let identity = dir.identity();
        assert_eq!((identity.cluster, identity.incarnation), (Some(ClusterId([7; 16])), 3));
        assert_eq!(identity.bootstrap, None);
        let newest = SnapshotStore::open(&dir.snapshot_folder()).unwrap().newest().unwrap();
        let mut state = String::new();
        newest.state().unwrap().read_to_string(&mut state).unwrap();
        assert_eq!(state, "state");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(newest.path())), (0o700, 0o600), "only its owner reads it");
        let members = newest.meta().last_membership.membership();
        assert_eq!(members.voter_ids().collect::<Vec<_>>(), [4]);
        let log = open_in(&dir.log_folder(), Fatal::default()).unwrap();
        assert_eq!(log.purged(), Some(log_id(5 + TERMS_SKIPPED, index)));
        assert!(!log.is_blank());
        log.close().await.unwrap();
        dir.release();
        assert_eq!(OfflineDataDir::open(&path).unwrap().snapshots().unwrap().len(), 1);
    }

    #[test]
    fn two_restores_of_one_backup_use_different_log_indexes() {
        let folder = tempfile::tempdir().unwrap();
        let restore =
            |name| write(&folder.path().join(name), &seed(), |out| out.write_all(b"state")).unwrap();
        let first = restore("first");
        let second = restore("second");
        assert!(second >= first + INDEXES_PER_MS, "{first} {second}");
    }

    #[test]
    fn a_restore_uses_log_indexes_after_the_backup() {
        let day = 24 * 3600 * 1000;
        let year = NUMBERING_BEGAN_MS + 365 * day;
        let first = first_index(5000, year, 0);
        assert_eq!(first_index(5000, year + 1, 0), first + INDEXES_PER_MS);
        // The clock is one day behind the time of the earlier restore.
        let behind = |random| first_index(first + 70, year - day, random);
        assert!(behind(0) > first + 70 && behind(0) != behind(1));
        assert!(first_index(5000, 0, 9) > 5000, "the clock was never set");
        // The position of a command is its index times 4096 and must fit into 64 bits.
        let century = 36_525 * day;
        assert!(first_index(5000, NUMBERING_BEGAN_MS + century, 0) < 1 << 52);
    }

    #[test]
    fn a_restore_accepts_the_root_of_a_new_file_system() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("lost+found")).unwrap();
        write(folder.path(), &seed(), |_| Ok(())).unwrap();
    }

    #[test]
    fn a_restore_does_not_overwrite_files() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("letter"), "other data").unwrap();
        let refused = write(folder.path(), &seed(), |_| Ok(())).unwrap_err();
        assert!(matches!(refused, SeedError::NotEmpty { .. }), "{refused}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_restore_deletes_only_the_files_of_an_interrupted_restore() {
        for names in [&["log/entries"][..], &[MARKER, "letter"]] {
            let folder = tempfile::tempdir().unwrap();
            fs::create_dir(folder.path().join("log")).unwrap();
            for name in names {
                fs::write(folder.path().join(name), "data").unwrap();
            }

            assert!(matches!(claim(folder.path()), Err(SeedError::NotEmpty { .. })), "{names:?}");
            assert!(folder.path().join("log").exists());
        }
    }

    #[test]
    fn an_incomplete_restore_is_not_a_data_directory() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &seed(), |_| Err(io::Error::other("the disk is gone"))).unwrap_err();
        assert!(DataDir::open(folder.path(), NodeId(4)).is_err());
        write(folder.path(), &seed(), |_| Ok(())).expect("it can be repeated");
        assert!(matches!(write(folder.path(), &seed(), |_| Ok(())), Err(SeedError::NotEmpty { .. })));
    }

    #[test]
    fn a_restore_skips_the_node_ids_that_its_backup_cannot_know() {
        let now = NUMBERING_BEGAN_MS + 86_400_000;
        assert_eq!(first_node_id(5, now), 86_400);
        assert_eq!(first_node_id(5, now + 60_000), 86_460, "the same backup, a minute later");
        assert_eq!(first_node_id(90_000, now), 100_000);
        assert_eq!(first_node_id(5, 0), 10_005);
    }
}
