//! Volumes without Docker. Each has a directory of the agent, whose subdirectory `content` the containers
//! mount.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, chown},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::{
    fs::{Mode, OFlags, ResolveFlags, openat2},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{DATA, create_private_directory};
use crate::{Settings, environment::PATH, files::delete_tree};

/// The directory of a named volume.
pub(crate) fn of_volume(settings: &Settings, name: &str) -> PathBuf {
    settings.work_dir.join(DATA).join("volumes").join(name)
}

/// The path that containers mount.
pub(crate) fn content(directory: &Path) -> PathBuf {
    directory.join("content")
}

/// Creates an empty volume, unless it exists. Blocking.
pub(crate) fn create(directory: &Path) -> io::Result<()> {
    create_private_directory(directory)?;
    fs::create_dir_all(content(directory))
}

/// The initialization of an empty volume from an image, as in Docker. The launcher does it, because only it
/// sees the image's files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct VolumeInit {
    /// The directory of the volume.
    pub(crate) directory: PathBuf,
    /// The path of the volume in the container.
    pub(crate) target: String,
    /// The user and group of the task. They get the volume if the image has no directory at its path.
    pub(crate) owner: Option<(u32, u32)>,
}

impl VolumeInit {
    /// Gives the volume the files, owner and mode of the directory in the image at `root`, unless the volume
    /// has entries. Blocking.
    pub(crate) fn run(&self, root: &Path) -> io::Result<()> {
        let lock = File::open(&self.directory)?;
        lock.lock()?;
        let content = content(&self.directory);
        if fs::read_dir(&content)?.next().is_some() {
            return Ok(());
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let original = match openat2(File::open(root)?, self.target.as_str(), flags, Mode::empty(), inside) {
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let (user, group) = self.owner.unzip();
                return chown(&content, user, group);
            }
            original => original?,
        };
        // An interrupted copy must not look like data. The volume itself is not replaced, because other
        // containers may mount it.
        let copy = self.directory.join("copy");
        delete_tree(&copy)?;
        copy_tree(&fs::read_link(format!("/proc/self/fd/{}", original.as_raw_fd()))?, &copy)?;
        let metadata = fs::metadata(&copy)?;
        chown(&content, Some(metadata.uid()), Some(metadata.gid()))?;
        fs::set_permissions(&content, metadata.permissions())?;
        for entry in fs::read_dir(&copy)?.collect::<io::Result<Vec<_>>>()? {
            fs::rename(entry.path(), content.join(entry.file_name()))?;
        }
        fs::remove_dir(copy)
    }
}

/// Copies a directory with its owners and modes. Links stay links.
fn copy_tree(original: &Path, copy: &Path) -> io::Result<()> {
    let mut cp = Command::new("cp");
    cp.args(["--archive", "--no-target-directory", "--"]).arg(original).arg(copy);
    let output = cp.env_clear().env("PATH", PATH).stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("cp has failed")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn an_empty_volume_gets_the_files_of_the_image_and_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("seed")).unwrap();
        fs::set_permissions(root.join("seed"), fs::Permissions::from_mode(0o750)).unwrap();
        fs::write(root.join("seed/file"), "image").unwrap();
        symlink("/seed", root.join("inside")).unwrap();
        symlink(dir.path(), root.join("outside")).unwrap();
        let initialize = |target: &str| {
            let directory = dir.path().join("volume");
            create(&directory).unwrap();
            VolumeInit { directory: directory.clone(), target: target.into(), owner: None }
                .run(&root)
                .unwrap();
            content(&directory)
        };
        assert_eq!(fs::read_dir(initialize("/outside")).unwrap().count(), 0);
        let volume = initialize("/inside");
        assert_eq!(fs::read_to_string(volume.join("file")).unwrap(), "image");
        assert_eq!(volume.metadata().unwrap().mode() & 0o777, 0o750);
        fs::write(volume.join("file"), "data").unwrap();
        assert_eq!(fs::read_to_string(initialize("/inside").join("file")).unwrap(), "data");
    }
}
