//! Host paths: their file systems and their creation.
//!
//! Nothing deletes a host path. An agent cannot know who else uses its files: another machine may mount the
//! same file system, and another program the same folder.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use crate::{Settings, mount_table};

/// The innermost `--shared-path` that contains a path.
pub(super) fn shared_root<'a>(settings: &'a Settings, path: &Path) -> Option<&'a PathBuf> {
    settings.shared_paths.iter().filter(|root| path.starts_with(root)).max()
}

/// Returns false for a directory that is missing, or is empty and no mount point. Blocking.
pub(super) fn is_mounted(root: &Path) -> io::Result<bool> {
    match fs::read_dir(root) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(true),
        entries => Ok(entries?.next().is_some() || mount_points()?.contains(&fs::canonicalize(root)?)),
    }
}

/// Returns true if a path is known not to exist. Docker may reach a path that the agent cannot. Blocking.
pub(super) fn is_missing(path: &Path) -> io::Result<bool> {
    match path.try_exists() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        exists => Ok(!exists?),
    }
}

/// Creates a directory for a task with this user and group. Blocking.
pub(super) fn create(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let (user, group) = owner.unzip();
    match chown(path, user, group) {
        // An NFS server may not trust root.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

/// All mount points. Device numbers would not reveal a bind mount from the same file system.
fn mount_points() -> io::Result<Vec<PathBuf>> {
    Ok(mount_table::read()?.into_iter().map(|mount| mount.path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_tell_whether_a_path_is_mounted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(is_mounted(file.path()).is_err());
    }
}
