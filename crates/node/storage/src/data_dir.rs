//! The data directory of a master. It belongs to one node of one cluster, and one process at a time can use
//! it.
//!
//! ```text
//! identity    node, cluster and disk id (see Identity)
//! addresses   the addresses to listen on (see ListenAddresses)
//! damage      exists only if the node's state differed from the majority's (see Damage)
//! removed     exists only if the node was removed from its cluster (see Removal)
//! rolled-back exists only if the node has lost log entries that it had confirmed
//! kept        exists only while the node has committed log entries that its leader lacks
//! lock        locked by the process that uses the directory
//! log/        the Raft log and vote
//! snapshots/  snapshot files
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use mesarch_types::{ClusterId, NodeId};
use parking_lot::Mutex;

use crate::disk::{cannot, create_dir, drop_page_cache, exists, replace, sync_dir};
use crate::divergence_marker::DivergenceMarker;
use crate::identity::{DiskId, Identity, unique_bytes};
use crate::removal_marker::RemovalMarker;
use crate::{DiskError, NodeInfo};

/// Reasons why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The directory has other files and no `identity` file.
    #[error("{}: contains other files but no identity file; use an empty directory", path.display())]
    Foreign {
        /// The directory.
        path: PathBuf,
    },
    /// Another process uses the directory.
    #[error("{}: another process uses this data directory", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to another node.
    #[error("{}: belongs to node {found}, not to node {wanted}", path.display())]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// The node in the `identity` file.
        found: NodeId,
        /// The node that was started.
        wanted: NodeId,
    },
    /// Reading or writing a file in the directory failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Maximum number of peers whose disk id is stored. Further peers are accepted without a check of their disk
/// id. Masters are replaced rarely, so the limit is not reached in practice.
const PEERS_MAX: usize = 1024;

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Mutex<Identity>,
    /// The lock file. The lock is held until `release` or until the file is closed.
    lock: File,
}

impl DataDir {
    /// Opens the data directory of `node`, or creates it. Blocks.
    pub fn open(path: &Path, node: NodeId) -> Result<Self, DataDirError> {
        create_dir(path)?;

        // Check first: a foreign directory, or one that another process uses, must not be changed.
        refuse_foreign(path)?;
        let lock = lock(path)?;
        remove_unfinished(path)?;

        // An earlier process may have had a failed write, see `drop_page_cache`.
        for folder in FOLDERS.map(|folder| path.join(folder)) {
            if exists(&folder)? {
                drop_page_cache(&folder)?;
            }
        }

        let identity = match read_identity(path)? {
            Some(identity) => {
                require_folder(&path.join("log"))?;
                identity
            }
            None => create(path, node)?,
        };

        let path = path.to_path_buf();
        if identity.node != node {
            return Err(DataDirError::OtherNode { path, found: identity.node, wanted: node });
        }

        Ok(Self { path, identity: Mutex::new(identity), lock })
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Releases the lock, so that the next process can use the directory. Call this only after the last
    /// write.
    pub fn release(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(path = %self.path.display(), %error, "cannot unlock the data directory");
        }
    }

    /// Folder of the Raft log.
    pub fn log_folder(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Folder of the snapshots.
    pub fn snapshot_folder(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// The node's identity.
    pub fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Starts the bootstrap of a cluster with `members`, unless the node already belongs to a cluster.
    /// Blocks. Returns the id of the node's cluster.
    ///
    /// Generates the cluster id and stores it with the members before the log is written. If the process
    /// crashes in between, the next start finishes the bootstrap.
    pub fn begin_bootstrap(&self, members: &BTreeMap<u64, NodeInfo>) -> Result<ClusterId, DiskError> {
        let mut identity = self.identity.lock();
        if let Some(cluster) = identity.cluster {
            return Ok(cluster);
        }

        let cluster = ClusterId(unique_bytes());
        self.change(&mut identity, |identity| {
            identity.cluster = Some(cluster);
            identity.incarnation = 1;
            identity.bootstrap = Some(members.clone());
        })?;

        Ok(cluster)
    }

    /// Records that the bootstrap is in the log and therefore finished. Blocks.
    pub fn finish_bootstrap(&self) -> Result<(), DiskError> {
        self.change(&mut self.identity.lock(), |identity| identity.bootstrap = None)
    }

    /// Joins `cluster`, unless the node has already joined one. Blocks.
    ///
    /// Returns the cluster and incarnation to which the node belongs now. They differ from the arguments if
    /// the node had joined before.
    pub fn adopt(&self, cluster: ClusterId, incarnation: u64) -> Result<(ClusterId, u64), DiskError> {
        let mut identity = self.identity.lock();
        if let Some(cluster) = identity.cluster {
            return Ok((cluster, identity.incarnation));
        }

        self.change(&mut identity, |identity| {
            identity.cluster = Some(cluster);
            identity.incarnation = incarnation;
        })?;

        Ok((cluster, incarnation))
    }

    /// Stores the disk id of `peer` when the peer is seen for the first time. Blocks only then.
    ///
    /// Returns the stored disk id. It differs from `disk` if the peer came back with an empty disk.
    pub fn know_peer(&self, peer: NodeId, disk: DiskId) -> Result<DiskId, DiskError> {
        let mut identity = self.identity.lock();
        if let Some(known) = identity.peers.get(&peer.0) {
            return Ok(*known);
        }

        if identity.peers.len() >= PEERS_MAX {
            return Ok(disk);
        }

        self.change(&mut identity, |identity| {
            identity.peers.insert(peer.0, disk);
        })?;

        Ok(disk)
    }

    /// Stores that this node's state differs from the majority's, for the next start. Blocks.
    pub fn record_damage(&self, damage: &DivergenceMarker) -> Result<(), DiskError> {
        replace(&damage_file(&self.path), &damage.encode())
    }

    /// Reads the divergence that an earlier process has recorded. Blocks.
    pub fn damage(&self) -> Result<Option<DivergenceMarker>, DiskError> {
        read_damage(&self.path)
    }

    /// Deletes the divergence record, because the data on disk does not contain the wrong state. Blocks.
    pub fn clear_damage(&self) -> Result<(), DiskError> {
        let path = damage_file(&self.path);
        fs::remove_file(&path).map_err(cannot("remove", &path))?;
        sync_dir(&self.path)
    }

    /// Stores that the node was removed from its cluster, for the next start. Blocks.
    pub fn record_removal(&self, removal: RemovalMarker) -> Result<(), DiskError> {
        replace(&removal_file(&self.path), &removal.encode())
    }

    /// Reads the record of the node's removal from its cluster. Returns `None` if the node was not removed.
    /// Blocks.
    pub fn removal(&self) -> Result<Option<RemovalMarker>, DiskError> {
        read_removal(&self.path)
    }

    /// Stores that the node has lost log entries that it had confirmed, for the next start. `evidence` is for
    /// the operator. Blocks.
    pub fn record_rollback(&self, evidence: &str) -> Result<(), DiskError> {
        replace(&rollback_file(&self.path), evidence.as_bytes())
    }

    /// Returns true if [`DataDir::record_rollback`] was ever called for this directory. Blocks.
    pub fn is_rolled_back(&self) -> Result<bool, DiskError> {
        exists(&rollback_file(&self.path))
    }

    /// Stores that the cluster has lost committed entries, which this node has up to `index`. Blocks.
    pub fn record_kept_history(&self, index: u64) -> Result<(), DiskError> {
        replace(&kept_history_file(&self.path), format!("{index}\n").as_bytes())
    }

    /// Reads the index of [`DataDir::record_kept_history`], if there is one. Blocks.
    pub fn kept_history(&self) -> Result<Option<u64>, DiskError> {
        let path = kept_history_file(&self.path);
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let index = String::from_utf8_lossy(&bytes).trim().parse();
        index.map(Some).map_err(|_| DiskError::corrupt(&path, "expected the index of a log entry"))
    }

    /// Deletes the record of [`DataDir::record_kept_history`]. Blocks.
    pub fn clear_kept_history(&self) -> Result<(), DiskError> {
        let path = kept_history_file(&self.path);
        fs::remove_file(&path).map_err(cannot("remove", &path))?;
        sync_dir(&self.path)
    }

    /// Stores the operator's list of new addresses, after the cluster has committed them. Blocks.
    pub fn record_committed_moves(&self, list: &str) -> Result<(), DiskError> {
        replace(&self.path.join("moved"), list.as_bytes())
    }

    /// Reads the list of [`DataDir::record_committed_moves`], which is empty at first. Blocks.
    pub fn committed_moves(&self) -> Result<String, DiskError> {
        Ok(String::from_utf8_lossy(&read(&self.path.join("moved"))?.unwrap_or_default()).into_owned())
    }

    /// Changes the identity on disk first, then in memory.
    fn change(&self, identity: &mut Identity, change: impl FnOnce(&mut Identity)) -> Result<(), DiskError> {
        let mut changed = identity.clone();
        change(&mut changed);
        replace(&self.path.join("identity"), &changed.encode())?;
        *identity = changed;
        Ok(())
    }
}

/// Fails if a directory without an identity has other files, so that a wrong path is never taken as a data
/// directory.
fn refuse_foreign(path: &Path) -> Result<(), DataDirError> {
    if path.join("identity").try_exists().map_err(cannot("inspect", path))? {
        return Ok(());
    }

    for entry in fs::read_dir(path).map_err(cannot("list", path))? {
        let entry = entry.map_err(cannot("list", path))?;
        let name = entry.file_name();
        let file =
            name == "lock" || name == "identity.tmp" || name == SECURITY_FOLDER || name == LOST_AND_FOUND;
        // Our folders are empty as long as there is no identity.
        let is_folder = FOLDERS.iter().any(|folder| name == **folder) && is_empty_folder(&entry.path())?;
        if !file && !is_folder {
            return Err(DataDirError::Foreign { path: path.to_path_buf() });
        }
    }

    Ok(())
}

/// Returns true if the directory exists and belongs to a cluster. Changes nothing.
///
/// # Errors
/// Fails if the directory is not a data directory, or cannot be read.
pub fn belongs_to_cluster(path: &Path) -> Result<bool, DataDirError> {
    if !path.try_exists().map_err(cannot("inspect", path))? {
        return Ok(false);
    }

    refuse_foreign(path)?;
    Ok(read_identity(path)?.is_some_and(|identity| identity.cluster.is_some()))
}

/// Returns the node that owns the directory, or `None` if the directory is new. Changes nothing.
pub fn stored_node(path: &Path) -> Result<Option<NodeId>, DiskError> {
    Ok(read_identity(path)?.map(|identity| identity.node))
}

fn is_empty_folder(path: &Path) -> Result<bool, DiskError> {
    match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(false),
        listed => Ok(listed.map_err(cannot("list", path))?.next().is_none()),
    }
}

/// Removes the empty folders that an interrupted `create` has left, so that they can be created again.
///
/// Only an empty folder can be removed. This repeats the check of `refuse_foreign`, now under the lock.
fn remove_unfinished(path: &Path) -> Result<(), DataDirError> {
    if path.join("identity").try_exists().map_err(cannot("inspect", path))? {
        return Ok(());
    }

    for folder in FOLDERS {
        match fs::remove_dir(path.join(folder)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::NotADirectory
                ) =>
            {
                return Err(DataDirError::Foreign { path: path.to_path_buf() });
            }
            Err(error) => return Err(DiskError::io(&path.join(folder), "remove", error).into()),
        }
    }

    Ok(())
}

/// Folder for the keys and certificates of the master. It may exist before the rest of the data directory.
pub const SECURITY_FOLDER: &str = "security";

/// A folder that the root of a new file system has. It stays unchanged.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

pub(crate) const FOLDERS: [&str; 2] = ["log", "snapshots"];

/// Creates a new data directory: first the folders, then the identity. Therefore an identity without a log
/// folder means that the log was lost.
fn create(path: &Path, node: NodeId) -> Result<Identity, DiskError> {
    for folder in FOLDERS {
        create_dir(&path.join(folder))?;
    }

    let identity = Identity::blank(node);
    write_identity(path, &identity)?;
    Ok(identity)
}

pub(crate) fn write_identity(path: &Path, identity: &Identity) -> Result<(), DiskError> {
    replace(&path.join("identity"), &identity.encode())
}

/// Fails if the log folder is missing. A node that has lost its vote and log must not continue under its old
/// id.
fn require_folder(path: &Path) -> Result<(), DiskError> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(DiskError::corrupt(path, "it is not a folder")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(DiskError::corrupt(path, "the log is missing; give the node a new id and an empty directory"))
        }
        Err(error) => Err(DiskError::io(path, "inspect", error)),
    }
}

fn lock(path: &Path) -> Result<File, DataDirError> {
    let lock_path = path.join("lock");
    let file = File::create(&lock_path).map_err(cannot("create", &lock_path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::Locked { path: path.to_path_buf() }),
        Err(TryLockError::Error(source)) => Err(DiskError::io(&lock_path, "lock", source).into()),
    }
}

pub(crate) fn read_identity(path: &Path) -> Result<Option<Identity>, DiskError> {
    let path = path.join("identity");
    read(&path)?.map(|bytes| Identity::decode(&path, &bytes)).transpose()
}

fn damage_file(dir: &Path) -> PathBuf {
    dir.join("damage")
}

pub(crate) fn read_damage(dir: &Path) -> Result<Option<DivergenceMarker>, DiskError> {
    let path = damage_file(dir);
    read(&path)?.map(|bytes| DivergenceMarker::decode(&path, &bytes)).transpose()
}

fn removal_file(dir: &Path) -> PathBuf {
    dir.join("removed")
}

pub(crate) fn read_removal(dir: &Path) -> Result<Option<RemovalMarker>, DiskError> {
    let path = removal_file(dir);
    read(&path)?.map(|bytes| RemovalMarker::decode(&path, &bytes)).transpose()
}

fn rollback_file(dir: &Path) -> PathBuf {
    dir.join("rolled-back")
}

fn kept_history_file(dir: &Path) -> PathBuf {
    dir.join("kept")
}

/// Reads a file. Returns `None` if the file does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, DiskError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DiskError::io(path, "read", error)),
    }
}

#[cfg(test)]
mod tests;
