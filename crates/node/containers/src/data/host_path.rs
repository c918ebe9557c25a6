//! Host paths: their file systems, their creation and their deletion.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use super::source::LOST_AND_FOUND;
use crate::{Settings, files::delete_tree, mount_table};

/// Directories without which the machine does not work. A stack may mount them, but they are never deleted as
/// its data.
const VITAL_PATHS: [&str; 10] =
    ["/bin", "/boot", "/etc", "/home", "/lib", "/root", "/sbin", "/usr", "/var/lib/docker", "/var/log"];

/// The innermost `--shared-path` that contains a path.
pub(super) fn shared_root<'a>(settings: &'a Settings, path: &Path) -> Option<&'a PathBuf> {
    settings.shared_paths.iter().filter(|root| path.starts_with(root)).max()
}

/// Returns true if one path contains the other.
pub(super) fn overlaps(path: &Path, other: &Path) -> bool {
    path.starts_with(other) || other.starts_with(path)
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

/// The reason why the agent must not delete an existing path, if any. `others` are the paths of all other
/// volumes. Blocking.
pub(super) fn deletion_refusal(
    settings: &Settings,
    path: &Path,
    others: &[PathBuf],
) -> io::Result<Option<String>> {
    if fs::canonicalize(path)? != path {
        return Ok(Some("it is reached through a symbolic link".to_owned()));
    }
    let resolve = |path: &PathBuf| fs::canonicalize(path).unwrap_or_else(|_| path.clone());
    if let Some(other) = others.iter().find(|other| overlaps(path, other) || overlaps(path, &resolve(other)))
    {
        return Ok(Some(format!("it overlaps {}, which another volume uses", other.display())));
    }
    let mut kept = mount_points()?;
    kept.retain(|mount_point| mount_point != path);
    kept.push(resolve(&settings.work_dir));
    kept.extend(settings.shared_paths.iter().cloned().chain(VITAL_PATHS.map(PathBuf::from)));
    let inner = kept.iter().find(|inner| inner.starts_with(path));
    Ok(inner
        .map(|inner| format!("it contains {}, which is mounted or belongs to the machine", inner.display())))
}

/// Deletes a directory or file. Of a mount point, only the content is deleted. Blocking.
pub(super) fn delete(path: &Path) -> io::Result<()> {
    if !mount_points()?.iter().any(|mount_point| mount_point == path) {
        return delete_tree(path);
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name() != LOST_AND_FOUND {
            delete_tree(&entry.path())?;
        }
    }
    Ok(())
}

/// All mount points. Device numbers would not reveal a bind mount from the same file system.
fn mount_points() -> io::Result<Vec<PathBuf>> {
    Ok(mount_table::read()?.into_iter().map(|mount| mount.path).collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_path_is_not_deleted_if_another_volume_links_to_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().canonicalize().unwrap().join("db");
        let link = folder.path().join("link");
        fs::create_dir(&path).unwrap();
        symlink(&path, &link).unwrap();

        assert_eq!(
            deletion_refusal(&Settings::default(), &path, &[path.with_file_name("db2")]).unwrap(),
            None
        );
        let refusal = deletion_refusal(&Settings::default(), &path, &[link]).unwrap().unwrap();
        assert!(refusal.contains("overlaps"), "{refusal}");
    }

    #[test]
    fn a_path_is_not_deleted_if_it_contains_another_mount_point() {
        let inner = mount_points().unwrap().into_iter().find(|path| path != Path::new("/")).unwrap();
        let refusal = deletion_refusal(&Settings::default(), Path::new("/"), &[]).unwrap().unwrap();
        assert!(refusal.starts_with(&format!("it contains {},", inner.display())), "{refusal}");
    }

    #[test]
    fn an_error_does_not_tell_whether_a_path_is_mounted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(is_mounted(file.path()).is_err());
    }
}
