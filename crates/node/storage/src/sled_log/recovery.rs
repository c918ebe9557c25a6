//! Keeps a copy of sled's files until sled has read them completely.
//!
//! When sled opens a database, it takes a failed read for the end of its log, and overwrites the rest with
//! zeros. It reports no error. So the files are copied first, and the copy is deleted only after the whole
//! log was loaded and checked. After a failure or a crash, the copy replaces the files. This also discards a
//! database whose creation was interrupted.
//!
//! A nearly full disk must not prevent a start. The copy is then kept in memory, where it does not survive a
//! crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use super::{LOCK_PAUSE, LOCK_WAIT, SledLog};
use crate::DiskError;
use crate::disk::{cannot, create_dir, exists, remove_folder, sync_dir};

/// Folder with the complete copy. While it exists, the files beside it are not valid.
const COPY: &str = "intact";
/// Folder with a copy that is being written or deleted.
const PARTIAL_COPY: &str = "intact.tmp";
/// sled's only subfolder.
const BLOBS: &str = "blobs";
/// Space that must remain beside a copy on disk, for sled's own writes, in bytes.
const HEADROOM_BYTES: u64 = 16 << 20;

impl SledLog {
    /// Opens or creates the database in the directory `path`, and checks the whole log. A failure leaves the
    /// log as it was. The next call must be [`load`](crate::LogBackend::load).
    pub fn recover(path: &Path) -> Result<Self, DiskError> {
        create_dir(path)?;
        let space = rustix::fs::statvfs(path).map_err(io::Error::from).map_err(cannot("inspect", path))?;
        recover(path, space.f_bavail.saturating_mul(space.f_frsize), Self::open)
    }
}

fn recover(
    path: &Path,
    free_bytes: u64,
    open: impl FnMut(&Path) -> Result<SledLog, DiskError>,
) -> Result<SledLog, DiskError> {
    let backup = Backup::create(path, free_bytes)?;
    let loaded = load_completely(&backup, open);

    if loaded.is_err() {
        backup.restore()?;
    }

    backup.discard()?;
    loaded
}

/// Loads the log, and loads it a second time if a failed read can explain the first result.
fn load_completely(
    backup: &Backup<'_>,
    mut open: impl FnMut(&Path) -> Result<SledLog, DiskError>,
) -> Result<SledLog, DiskError> {
    let mut load = || {
        let mut log = open(backup.path)?;
        log.recovered = Some(log.guarded(SledLog::load_all)?);
        Ok(log)
    };

    let syncs_found = match load() {
        Ok(log) if backup.is_empty || log.sync_marker.confirms_log() => return Ok(log),
        Ok(log) => log.sync_marker.newest(),
        Err(error @ DiskError::Corrupt { .. }) => {
            tracing::warn!(%error, "reading the log again, because a failed read looks like damage");
            0
        }
        Err(error) => return Err(error),
    };

    backup.restore()?;
    let log = load()?;
    if log.sync_marker.newest() < syncs_found {
        return Err(DiskError::io(backup.path, "read", io::Error::other("two reads gave different logs")));
    }

    Ok(log)
}

/// Returns the folder with the valid files of the database in `path`.
pub(crate) fn valid_files(path: &Path) -> Result<PathBuf, DiskError> {
    let copy = path.join(COPY);
    Ok(if exists(&copy)? { copy } else { path.to_path_buf() })
}

/// The files of the database in `path`, as they were before sled opened them.
struct Backup<'a> {
    path: &'a Path,
    is_empty: bool,
    /// Names and contents of the files. `None` if they are in the folder [`COPY`].
    in_memory: Option<Vec<(PathBuf, Vec<u8>)>>,
}

impl<'a> Backup<'a> {
    /// Copies the files, or restores them from the copy that an earlier process has left.
    fn create(path: &'a Path, free_bytes: u64) -> Result<Self, DiskError> {
        let copy = path.join(COPY);
        let partial = path.join(PARTIAL_COPY);
        remove_folder(&partial)?;

        if exists(&copy)? {
            tracing::warn!(copy = %copy.display(), "restoring the log from the copy of an interrupted start");
            let backup = Self { path, is_empty: file_names(&copy)?.is_empty(), in_memory: None };
            sync_dir(path)?;
            return backup.restore().map(|()| backup);
        }

        let names = file_names(path)?;
        let size = |name: &PathBuf| Ok(fs::metadata(path.join(name)).map_err(cannot("inspect", path))?.len());
        let bytes = names.iter().map(size).sum::<Result<u64, DiskError>>()?;
        let is_empty = names.is_empty();

        if !is_empty && free_bytes < bytes + HEADROOM_BYTES {
            let read = |name: PathBuf| {
                let file = path.join(&name);
                Ok((name, fs::read(&file).map_err(cannot("read", &file))?))
            };
            let files = names.into_iter().map(read).collect::<Result<_, DiskError>>()?;
            return Ok(Self { path, is_empty, in_memory: Some(files) });
        }

        copy_files(path, &partial)?;
        fs::rename(&partial, &copy).map_err(cannot("rename into place", &copy))?;
        sync_dir(path)?;

        Ok(Self { path, is_empty, in_memory: None })
    }

    /// Undoes all changes of sled.
    fn restore(&self) -> Result<(), DiskError> {
        let Some(files) = &self.in_memory else {
            // New files are out of reach for an earlier instance of sled that is still closing.
            remove_files(self.path, |_| true)?;
            return copy_files(&self.path.join(COPY), self.path);
        };

        wait_until_closed(self.path);
        for (name, bytes) in files {
            let file = self.path.join(name);
            overwrite(&file, bytes).map_err(cannot("write", &file))?;
        }

        remove_files(self.path, |found| files.iter().all(|(name, _)| name != found))?;
        sync_dir(self.path)
    }

    /// Deletes the copy. Must be durable before the log changes, because the next start would return to the
    /// copy.
    fn discard(self) -> Result<(), DiskError> {
        if self.in_memory.is_some() {
            return Ok(());
        }

        let copy = self.path.join(COPY);
        let partial = self.path.join(PARTIAL_COPY);
        fs::rename(&copy, &partial).map_err(cannot("rename", &copy))?;
        sync_dir(self.path)?;
        remove_folder(&partial)
    }
}

/// Returns the paths of sled's files, relative to `folder`.
fn file_names(folder: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let mut names = Vec::new();
    for below in ["", BLOBS] {
        let listed = folder.join(below);
        if !exists(&listed)? {
            continue;
        }

        for entry in fs::read_dir(&listed).map_err(cannot("list", &listed))? {
            let entry = entry.map_err(cannot("list", &listed))?;
            if !entry.file_type().map_err(cannot("inspect", &listed))?.is_dir() {
                names.push(Path::new(below).join(entry.file_name()));
            }
        }
    }

    Ok(names)
}

/// Copies sled's files durably.
fn copy_files(from: &Path, to: &Path) -> Result<(), DiskError> {
    let blobs = to.join(BLOBS);
    fs::create_dir_all(&blobs).map_err(cannot("create the directory", &blobs))?;

    let names = file_names(from)?;
    for name in &names {
        let source = from.join(name);
        let target = to.join(name);
        fs::copy(&source, &target).map_err(cannot("copy", &source))?;
        File::open(&target).and_then(|file| file.sync_all()).map_err(cannot("sync", &target))?;
    }

    if names.iter().any(|name| name.starts_with(BLOBS)) {
        sync_dir(&blobs)?;
    }
    sync_dir(to)
}

fn remove_files(folder: &Path, is_unwanted: impl Fn(&PathBuf) -> bool) -> Result<(), DiskError> {
    for name in file_names(folder)?.into_iter().filter(is_unwanted) {
        let file = folder.join(name);
        fs::remove_file(&file).map_err(cannot("remove", &file))?;
    }
    Ok(())
}

/// Replaces the content of a file in its present blocks, which needs no free space.
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

/// Waits up to [`LOCK_WAIT`] for the background jobs of a dropped database. A database that keeps its lock
/// for longer was leaked, and writes nothing.
fn wait_until_closed(path: &Path) {
    let deadline = Instant::now() + LOCK_WAIT;
    let is_locked = || File::open(path.join("db")).is_ok_and(|file| file.try_lock().is_err());
    while is_locked() && Instant::now() < deadline {
        thread::sleep(LOCK_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use tempfile::TempDir;

    use super::*;
    use crate::LogBackend;
    use crate::backend::Record;

    const ENTRIES: usize = 20;
    /// Free bytes with which the copy is on disk, and in memory.
    const SPACES: [u64; 2] = [u64::MAX, 0];

    fn written_log() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let mut log = SledLog::open(dir.path()).unwrap();
        for index in 0..ENTRIES as u64 {
            log.append(&[Record { index, bytes: vec![7; 1000].into() }]).unwrap();
            log.sync().unwrap();
        }
        drop(log);
        wait_until_closed(dir.path());
        dir
    }

    /// Has the effect of a failed read in the middle of the log.
    fn cut_and_open(path: &Path) -> Result<SledLog, DiskError> {
        let file = OpenOptions::new().write(true).open(path.join("db")).unwrap();
        file.write_all_at(&[0; 4096], 12_000).unwrap();
        SledLog::open(path)
    }

    /// Recovers the log. The n-th attempt has a failed read if `fails[n]` is true. Returns the number of
    /// entries.
    fn entries(path: &Path, free_bytes: u64, fails: [bool; 2]) -> Result<usize, DiskError> {
        let mut fails = fails.into_iter();
        let open = |path: &Path| if fails.next().unwrap() { cut_and_open(path) } else { SledLog::open(path) };
        Ok(recover(path, free_bytes, open)?.load()?.records.len())
    }

    #[test]
    fn failed_reads_lose_no_entries() {
        for free_bytes in SPACES {
            let dir = written_log();
            let before = fs::read(dir.path().join("db")).unwrap();
            entries(dir.path(), free_bytes, [true, true]).unwrap_err();
            assert!(fs::read(dir.path().join("db")).unwrap() == before, "the file has changed");
            assert_eq!(entries(dir.path(), free_bytes, [true, false]).unwrap(), ENTRIES);
            assert!(!dir.path().join(COPY).exists() && !dir.path().join(PARTIAL_COPY).exists());
        }
    }

    #[test]
    fn a_failed_read_is_noticed_after_a_power_loss_has_reset_the_sync_marker() {
        for free_bytes in SPACES {
            let dir = written_log();
            fs::write(dir.path().join("witness"), "").unwrap();
            entries(dir.path(), free_bytes, [false, true]).unwrap_err();
            assert_eq!(entries(dir.path(), free_bytes, [true, false]).unwrap(), ENTRIES);
        }
    }

    #[test]
    fn a_crash_after_a_failed_read_loses_no_entries() {
        let dir = written_log();
        Backup::create(dir.path(), u64::MAX).unwrap();
        drop(cut_and_open(dir.path()));
        assert_eq!(valid_files(dir.path()).unwrap(), dir.path().join(COPY));
        assert_eq!(SledLog::recover(dir.path()).unwrap().load().unwrap().records.len(), ENTRIES);
    }
}
