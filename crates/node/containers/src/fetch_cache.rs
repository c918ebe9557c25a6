//! Cache for files that several tasks fetch. Like in Mesos, a file stays until the space is needed or the
//! agent restarts.
//!
//! Each user has a directory. The launchers of the user's tasks share it, and each file has a lock.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use mesarch_proto::mesos::v1::CommandInfo;
use nix::unistd::User;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use serde::{Deserialize, Serialize};

use crate::{files::fetch_caches, users};

/// Suffix of lock files.
const LOCK: &str = "lock";
/// Suffix of the file with the error of the last download.
const FAILURE: &str = "failure";

/// Reason why a file is not in the cache.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    /// The download of this task, or of the one for which it has waited, has failed.
    #[error(transparent)]
    Download(io::Error),
    /// The cache cannot be used, for example because a restarted agent has deleted it.
    #[error(transparent)]
    Unusable(#[from] io::Error),
}

/// The cache of a user.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FetchCache {
    directory: PathBuf,
    /// Maximum size of all files, in bytes.
    bytes_max: u64,
}

impl FetchCache {
    /// The cache for the files of a command. Returns `None` if the command does not use one, or if
    /// `bytes_max` is 0. Blocking.
    pub(crate) fn for_command(
        root: &Path,
        command: &CommandInfo,
        owner: Option<&User>,
        bytes_max: u64,
    ) -> Option<Self> {
        let is_used = bytes_max > 0 && command.uris.iter().any(|uri| uri.cache());
        is_used.then(|| Self::of_user(root, owner, bytes_max)).flatten()
    }

    /// Creates the directory of a user, if it does not exist. Returns `None` if this fails: files are fetched
    /// without a cache then. Blocking.
    fn of_user(root: &Path, owner: Option<&User>, bytes_max: u64) -> Option<Self> {
        let directory = root.join(owner.map_or("agent", |owner| &owner.name));
        let created = fs::create_dir_all(&directory)
            .and_then(|()| users::share(root))
            .and_then(|()| users::give(&directory, owner));
        match created {
            Ok(()) => Some(Self { directory, bytes_max }),
            Err(error) => {
                tracing::warn!(directory = %directory.display(), %error, "cannot cache fetched files");
                None
            }
        }
    }

    /// Returns the path of a cached file. If it is missing, `fetch` writes it to a path. Only one process
    /// fetches a file at a time; the others wait. The file stays in place as long as the lock exists.
    /// Blocking.
    pub(crate) fn get(
        &self,
        uri: &str,
        fetch: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(PathBuf, File), CacheError> {
        // Both hashes together make collisions unlikely, and a server cannot choose the name of a file.
        let mut hasher = DefaultHasher::new();
        uri.hash(&mut hasher);
        let name = format!("{:016x}-{:08x}", hasher.finish(), crc32c::crc32c(uri.as_bytes()));
        let path = self.directory.join(name);
        let lock = File::create(path.with_extension(LOCK))?;
        let failure = path.with_extension(FAILURE);
        let failed_at = || failure.metadata().and_then(|facts| facts.modified()).ok();
        let earlier_failure = failed_at();
        flock(&lock, FlockOperation::LockExclusive).map_err(io::Error::from)?;
        if path.exists() {
            // The oldest files are deleted first.
            File::open(&path)?.set_modified(SystemTime::now())?;
        } else if failed_at().is_some_and(|time| Some(time) != earlier_failure) {
            // Otherwise, each waiting task would add its own timeout to the wait of the others.
            return Err(CacheError::Download(io::Error::other(fs::read_to_string(&failure)?)));
        } else {
            let fresh = path.with_extension("new");
            fetch(&fresh).map_err(|error| {
                drop(fs::remove_file(&fresh));
                // If the failure cannot be recorded, the next task tries itself.
                drop(fs::write(&failure, error.to_string()));
                CacheError::Download(error)
            })?;
            shrink(&self.directory, self.bytes_max);
            fs::rename(fresh, &path)?;
        }
        Ok((path, lock))
    }
}

/// Deletes all files in the caches of an agent that nobody reads or writes. Blocking.
pub fn clear_fetch_caches(work_dir: &Path) {
    for cache in fs::read_dir(fetch_caches(work_dir)).into_iter().flatten().flatten() {
        shrink(&cache.path(), 0);
    }
}

/// Deletes files that nobody reads or writes, the oldest first, until the directory has at most `bytes_max`
/// bytes. Unfinished downloads of killed tasks count, too.
fn shrink(directory: &Path, bytes_max: u64) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries
        .filter_map(|entry| {
            entry.metadata().ok().map(|facts| (facts.modified().ok(), facts.len(), entry.path()))
        })
        .filter(|(.., path)| path.extension().is_none_or(|extension| extension != LOCK))
        .collect();
    files.sort();
    let mut total = files.iter().map(|(_, bytes, _)| *bytes).fold(0, u64::saturating_add);
    for (_, bytes, path) in files {
        if total <= bytes_max {
            return;
        }
        // The agent calls this as root, and the user of the directory can replace the lock file by a link or
        // a pipe.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(lock) = open(path.with_extension(LOCK), flags, Mode::empty()) else { continue };
        let is_unused = flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok();
        if is_unused && fs::remove_file(&path).is_ok() {
            total = total.saturating_sub(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_fetched_once_until_its_space_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        let cache = FetchCache::of_user(dir.path(), None, 10).unwrap();
        let mut fetched = Vec::new();
        for uri in ["a", "a", "b", "a", "c", "a", "b"] {
            let (path, _lock) = cache
                .get(uri, |to| {
                    fetched.push(uri);
                    fs::write(to, uri.repeat(4))
                })
                .unwrap();
            assert_eq!(fs::read_to_string(path).unwrap(), uri.repeat(4));
            // The clock of the file system advances only every few milliseconds.
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        assert_eq!(fetched, ["a", "b", "c", "b"], "the least recently used file makes room");
    }

    #[test]
    fn a_failed_fetch_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let cache = FetchCache::of_user(dir.path(), None, 10).unwrap();
        assert!(cache.get("a", |_| Err(io::Error::other("no such file"))).is_err());
        assert!(cache.get("a", |to| fs::write(to, "x")).is_ok());
    }

    #[test]
    fn tasks_that_wait_for_a_download_fail_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let cache = FetchCache::of_user(dir.path(), None, 10).unwrap();
        std::thread::scope(|scope| {
            let mut waiter = None;
            let first = cache.get("a", |_| {
                waiter = Some(scope.spawn(|| cache.get("a", |_| Err(io::Error::other("second attempt")))));
                // The kernel lists a blocked request for the lock of this process with an arrow.
                let pid = format!(" {} ", std::process::id());
                let is_blocked = |line: &str| line.contains("->") && line.contains(&pid);
                for _ in 0..2000 {
                    if fs::read_to_string("/proc/locks").unwrap().lines().any(is_blocked) {
                        break;
                    }
                    std::thread::sleep(std::time::Duration::from_millis(5));
                }
                Err(io::Error::other("no answer"))
            });
            assert!(first.is_err());
            let error = waiter.unwrap().join().unwrap().unwrap_err();
            assert!(
                matches!(&error, CacheError::Download(cause) if cause.to_string() == "no answer"),
                "{error:?}"
            );
        });
    }

    #[test]
    fn clearing_keeps_only_files_that_are_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let cache = FetchCache::of_user(&fetch_caches(dir.path()), None, 10).unwrap();
        let (unused, _) = cache.get("a", |to| fs::write(to, "x")).unwrap();
        let unfinished = unused.with_extension("new");
        fs::write(&unfinished, "x").unwrap();
        let (used, _lock) = cache.get("b", |to| fs::write(to, "x")).unwrap();
        clear_fetch_caches(dir.path());
        assert_eq!([unused, unfinished, used].map(|path| path.exists()), [false, false, true]);
    }
}
