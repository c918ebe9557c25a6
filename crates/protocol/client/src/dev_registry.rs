//! The list of the user's running development clusters, by which commands find them.
//!
//! An entry decides where commands send tasks and secrets, so two rules protect it:
//!
//! - The registry is a private directory inside one that belongs to the user. In `/tmp`, anybody could create
//!   it first.
//! - An entry counts only while `mesarch dev` holds its lock. After a crash, any program can take the ports.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::process::getuid;
use serde::{Deserialize, Serialize};

use crate::config::variable;

/// The permission bits of the group and of other users.
const OTHERS_MASK: u32 = 0o077;

/// The entry of a development cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct DevCluster {
    /// The addresses of its masters, as `host:port`.
    pub masters: Vec<String>,
    /// The directory with its data and logs.
    pub dir: PathBuf,
    /// The administrator's configuration, if the cluster has security.
    pub config: Option<PathBuf>,
}

/// A directory with one file for each development cluster.
#[derive(Clone, Debug)]
pub struct DevRegistry {
    dir: PathBuf,
}

/// Keeps a cluster in the registry until the value is dropped, or the process ends.
#[derive(Debug)]
pub struct Registration {
    path: PathBuf,
    file: File,
}

impl DevRegistry {
    /// Returns the registry in `$XDG_RUNTIME_DIR`, or else in `$HOME`. Returns `None` if neither is set.
    pub fn of_user() -> Option<Self> {
        let parent = variable("XDG_RUNTIME_DIR").or_else(|| variable("HOME"))?;
        Some(Self::inside(Path::new(&parent)))
    }

    /// The name has the user's id, because `su` and `sudo -E` keep the variables of another user.
    fn inside(parent: &Path) -> Self {
        Self { dir: parent.join(format!(".mesarch-dev-{}", getuid().as_raw())) }
    }

    /// Adds a cluster, and removes the entries of those that have crashed.
    ///
    /// # Errors
    /// Fails if the directory cannot be written, or is not private. The error names the directory.
    pub fn register(&self, cluster: &DevCluster) -> io::Result<Registration> {
        self.add_entry(cluster)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.dir.display())))
    }

    fn add_entry(&self, cluster: &DevCluster) -> io::Result<Registration> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        if !self.is_private() {
            return Err(io::Error::other("is not a directory that only this user can access"));
        }

        for (path, _) in self.entries().filter(|(path, _)| !is_locked(path)) {
            // A leftover entry is harmless.
            let _ = fs::remove_file(path);
        }

        // The lock comes before the content, so a complete entry without a lock is always a leftover.
        let path = self.dir.join(format!("{}.json", uuid::Uuid::new_v4().simple()));
        let mut registration = Registration { file: File::create_new(&path)?, path };
        registration.file.lock()?;
        registration.file.write_all(&serde_json::to_vec(cluster)?)?;
        Ok(registration)
    }

    /// Returns the clusters that run, ordered by their addresses.
    pub(crate) fn running(&self) -> Vec<DevCluster> {
        if !self.is_private() {
            return Vec::new();
        }

        let mut clusters: Vec<_> =
            self.entries().filter(|(path, _)| is_locked(path)).map(|(_, cluster)| cluster).collect();
        clusters.sort_by(|one, other| one.masters.cmp(&other.masters));
        clusters
    }

    fn is_private(&self) -> bool {
        let Ok(metadata) = fs::symlink_metadata(&self.dir) else { return false };
        metadata.is_dir() && metadata.uid() == getuid().as_raw() && metadata.mode() & OTHERS_MASK == 0
    }

    /// Reads the complete entries. The others belong to clusters that are starting or stopping.
    fn entries(&self) -> impl Iterator<Item = (PathBuf, DevCluster)> {
        fs::read_dir(&self.dir).into_iter().flatten().filter_map(|entry| {
            let path = entry.ok()?.path();
            let cluster = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
            Some((path, cluster))
        })
    }
}

fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);

        // This fails while the directory has other entries.
        if let Some(dir) = self.path.parent() {
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn cluster(master: &str) -> DevCluster {
        DevCluster { masters: vec![master.to_owned()], dir: "/data".into(), config: None }
    }

    #[test]
    fn an_entry_counts_only_while_its_cluster_holds_the_lock() {
        let home = tempfile::tempdir().unwrap();
        let registry = DevRegistry::inside(home.path());
        assert_eq!(registry.running(), []);

        let crashed = registry.register(&cluster("b:1")).unwrap();
        let running = registry.register(&cluster("a:1")).unwrap();
        assert_eq!(registry.running(), [cluster("a:1"), cluster("b:1")]);

        crashed.file.unlock().unwrap();
        assert_eq!(registry.running(), [cluster("a:1")]);

        drop(registry.register(&cluster("c:1")).unwrap());
        drop(running);
        assert!(!registry.dir.exists(), "the leftover was not removed");
    }

    #[test]
    fn a_link_or_a_directory_that_others_can_write_is_no_registry() {
        let home = tempfile::tempdir().unwrap();
        let registry = DevRegistry::inside(home.path());
        let _registration = registry.register(&cluster("a:1")).unwrap();

        let shared = tempfile::tempdir().unwrap();
        let planted = DevRegistry::inside(shared.path());
        symlink(&registry.dir, &planted.dir).unwrap();
        assert_eq!(planted.running(), []);
        assert!(planted.register(&cluster("b:1")).is_err());

        fs::set_permissions(&registry.dir, fs::Permissions::from_mode(0o702)).unwrap();
        assert_eq!(registry.running(), []);
        assert!(registry.register(&cluster("b:1")).is_err());
    }
}
