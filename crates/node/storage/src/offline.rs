//! Read-only access to the data directory of a stopped master, for debugging.
//!
//! While the directory is open, a shared lock prevents that a master starts in it. Snapshots are read in
//! place. sled cannot open a database without writing to it, so its files are copied first. Nothing is
//! repaired: damaged data is reported as an error, and all other data is returned.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use crate::backend::{MetaKey, Record};
use crate::codec::{CodecError, decode_entry, decode_log_id};
use crate::data_dir::{read_damage, read_identity, read_removal};
use crate::disk::cannot;
use crate::types::{Entry, LogId};
use crate::{DiskError, DivergenceMarker, Identity, RemovalMarker, SledLog, SnapshotFile, sled_log};

/// Reasons why a data directory cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum StoppedDirError {
    /// The directory has no `identity` file.
    #[error("{}: not the data directory of a master: no file \"identity\" in it", path.display())]
    Foreign {
        /// The directory.
        path: PathBuf,
    },
    /// A running master uses the directory.
    #[error("{}: a master uses this data directory; stop that master first (the others continue without it)", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// Reading a file in the directory failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The data directory of a stopped master.
#[derive(Debug)]
pub struct OfflineDataDir {
    path: PathBuf,
    identity: Identity,
    /// The shared lock. `None` if the directory has no lock file, for example in a copy.
    _lock: Option<File>,
}

impl OfflineDataDir {
    /// Opens the directory for reading. Blocks.
    ///
    /// # Errors
    /// Fails if `path` is not a data directory, a master uses it, or its identity is damaged.
    pub fn open(path: &Path) -> Result<Self, StoppedDirError> {
        let lock = lock_for_reading(path)?;
        let identity = read_identity(path)?;
        let identity = identity.ok_or_else(|| StoppedDirError::Foreign { path: path.to_path_buf() })?;
        Ok(Self { path: path.to_path_buf(), identity, _lock: lock })
    }

    /// The node, cluster and disk id of the directory.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Reads the recorded divergence from the majority's state, if there is one. Blocks.
    pub fn damage(&self) -> Result<Option<DivergenceMarker>, DiskError> {
        read_damage(&self.path)
    }

    /// Reads the record of the node's removal from its cluster. Returns `None` if the node was not removed.
    /// Blocks.
    pub fn removal(&self) -> Result<Option<RemovalMarker>, DiskError> {
        read_removal(&self.path)
    }

    /// Reads the log entries from index `from` on. Blocks, and so does each step of the returned iterator.
    ///
    /// `scratch` must be an empty directory. It receives a copy of the log's files, and must exist as long as
    /// the returned log.
    ///
    /// # Errors
    /// Fails if the log cannot be opened at all. Damaged entries are returned as items of the iterator.
    pub fn log(&self, from: u64, scratch: &Path) -> Result<StoredLog, DiskError> {
        let folder = self.path.join("log");
        copy_files(&sled_log::valid_files(&folder)?, scratch)?;
        let opened = SledLog::open(scratch).map_err(|error| error.moved(scratch, &folder))?;
        StoredLog::new(&folder, from, sled_log::Scan::new(opened, &folder, from)?)
    }

    /// Opens all snapshot files, oldest first, and checks their complete content. A damaged file is returned
    /// as an error. Blocks.
    pub fn snapshots(&self) -> Result<Vec<Result<SnapshotFile, DiskError>>, DiskError> {
        let folder = self.path.join("snapshots");
        let mut paths = Vec::new();
        for entry in fs::read_dir(&folder).map_err(cannot("list", &folder))? {
            let path = entry.map_err(cannot("list", &folder))?.path();
            if path.extension().is_some_and(|extension| extension == "snapshot") {
                paths.push(path);
            }
        }

        paths.sort();
        Ok(paths.iter().map(|path| SnapshotFile::read(path)).collect())
    }
}

/// Iterates over the log entries of a stopped master, in order. Damaged or missing entries give an error. The
/// iteration continues with the next entry that can be read.
pub struct StoredLog {
    path: PathBuf,
    purged: Option<LogId>,
    committed: Option<LogId>,
    /// The next expected index, if it is known.
    expected: Option<u64>,
    /// An entry that was read after a gap. It is returned after the error about the missing entries.
    ready: Option<Entry>,
    records: sled_log::Scan,
}

impl StoredLog {
    fn new(path: &Path, from: u64, records: sled_log::Scan) -> Result<Self, DiskError> {
        let wrong = |error: CodecError| DiskError::corrupt(path, error.to_string());
        let read =
            |key| records.meta().get(&key).map_or(Ok(None), |value| decode_log_id(value)).map_err(wrong);
        let purged = read(MetaKey::Purged)?;
        let committed = read(MetaKey::Committed)?;

        let first = purged.map_or(0, |purged| purged.index + 1);
        let expected = Some(first.max(from));
        Ok(Self { path: path.to_path_buf(), purged, committed, expected, ready: None, records })
    }

    /// Log id of the newest purged entry, or `None` if nothing was purged. A snapshot covers the purged
    /// entries.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The newest entry that this master knew to be committed. Later entries may be committed, or may have
    /// been replaced by the next leader.
    pub fn committed(&self) -> Option<LogId> {
        self.committed
    }

    fn corrupt(&self, what: String) -> DiskError {
        DiskError::corrupt(&self.path, what)
    }

    fn take(&mut self, record: &Record) -> Result<Option<Entry>, DiskError> {
        let expected = self.expected.unwrap_or(record.index);
        if record.index < expected {
            // The entry is purged but not yet deleted, or its index is below the requested one.
            return Ok(None);
        }

        self.expected = Some(record.index + 1);
        let entry = decode_entry(&record.bytes)
            .map_err(|error| self.corrupt(format!("entry {}: {error}", record.index)))?;
        let index = entry.log_id.index;

        if index != record.index {
            return Err(self.corrupt(format!("found entry {index} in place of entry {}", record.index)));
        }

        if index > expected {
            self.ready = Some(entry);
            return Err(self.corrupt(format!("entries {expected} to {} are missing", index - 1)));
        }

        Ok(Some(entry))
    }
}

impl Iterator for StoredLog {
    type Item = Result<Entry, DiskError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(entry) = self.ready.take() {
            return Some(Ok(entry));
        }

        loop {
            match self.records.next()?.and_then(|record| self.take(&record)) {
                Ok(Some(entry)) => return Some(Ok(entry)),
                Ok(None) => {}
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

/// Takes a shared lock on the directory, so that several readers can work at the same time. The lock file is
/// opened read-only, so that a directory on a read-only file system can be read.
fn lock_for_reading(path: &Path) -> Result<Option<File>, StoppedDirError> {
    let lock_path = path.join("lock");
    let file = match File::open(&lock_path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DiskError::io(&lock_path, "open", error).into()),
    };

    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(StoppedDirError::InUse { path: path.to_path_buf() }),
        Err(TryLockError::Error(source)) => Err(DiskError::io(&lock_path, "lock", source).into()),
    }
}

fn copy_files(from: &Path, to: &Path) -> Result<(), DiskError> {
    for entry in fs::read_dir(from).map_err(cannot("list", from))? {
        let entry = entry.map_err(cannot("list", from))?;
        let source = entry.path();
        let target = to.join(entry.file_name());

        if entry.file_type().map_err(cannot("inspect", &source))?.is_dir() {
            fs::create_dir(&target).map_err(cannot("create the directory", &target))?;
            copy_files(&source, &target)?;
        } else {
            fs::copy(&source, &target).map(drop).map_err(cannot("copy", &source))?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests;
