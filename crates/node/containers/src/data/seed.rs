//! Fills a new named volume with the files of a relative folder, once.
//!
//! The agent writes the files into a directory beside the content of the volume, which no container reaches.
//! One `rename` then replaces the content. The kernel refuses that unless the content is empty, so no data is
//! overwritten, and a crash leaves all files or none.
//!
//! A file beside the content records that the volume was filled. The content is therefore never replaced
//! under a container that has mounted it, and a program may delete its first files. The record ends with the
//! volume.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use mesarch_mesos_api::secrets::files;
use mesarch_types::archive::{self, Entry, Kind, UNPACKED_BYTES_MAX};

use super::{
    blocking_at, named_volume, needs_docker,
    source::{AgentVolumes, Source, Store},
};
use crate::{
    Container,
    files::delete_tree,
    secret_files::{FileAccess, write_entries},
    users,
};

const STAGING: &str = "mesarch-seed";
const FILLED: &str = "mesarch-filled";

/// The owner of the files in a filled volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SeedOwner {
    /// The user and the group on the machine.
    ids: (u32, u32),
    /// False if only the image knows the ids of its user. Every user may then write the files.
    is_known: bool,
}

impl SeedOwner {
    /// Parses the user of a Docker container, whose root has the ids `root` on the machine.
    pub(crate) fn of_docker(user: &str, root: (u32, u32)) -> Self {
        let (user, group) = user.split_once(':').unwrap_or((user, ""));
        // A user namespace has no higher ids.
        let number =
            |text: &str| if matches!(text, "" | "root") { Some(0) } else { text.parse::<u16>().ok() };
        let on_machine = |first: u32, text: &str| first.saturating_add(number(text).unwrap_or(0).into());
        Self { ids: (on_machine(root.0, user), on_machine(root.1, group)), is_known: number(user).is_some() }
    }

    /// Folders are open to all users, because programs that start as root often change to another user. Files
    /// are not, because some programs ignore such a configuration.
    fn access(self, kind: Kind) -> FileAccess {
        let (uid, gid) = users::can_switch().then_some(self.ids).unzip();
        let of_others = if self.is_known { 0 } else { 0o022 };
        let mode = match kind {
            Kind::Folder => 0o777,
            Kind::File => 0o644 | of_others,
            Kind::Program => 0o755 | of_others,
        };
        FileAccess { uid, gid, mode }
    }
}

/// Fills each volume of a task that has a seed and is new. Creates the missing ones, so it must follow
/// [`super::prepare`]. Cancel-safe.
pub(crate) async fn fill(container: &Container, owner: SeedOwner) -> io::Result<()> {
    let volumes = AgentVolumes::new(container.run.settings.clone());
    let mut free_bytes = UNPACKED_BYTES_MAX;
    for (path, secret) in files(&container.task).collect::<Vec<_>>() {
        let options = container.instructions.file_options.get(path);
        let Some(target) = options.and_then(|options| options.seed_of.as_deref()) else { continue };
        let failed =
            |reason: String| io::Error::other(format!("cannot fill the volume at {target:?}: {reason}"));
        let mount = container
            .task
            .container
            .iter()
            .flat_map(|info| &info.volumes)
            .find(|mount| mount.container_path == target);
        let Some(volume) = mount.and_then(named_volume).filter(|volume| !needs_docker(volume)) else {
            return Err(failed("it is not a named volume without a driver and options".to_owned()));
        };
        let data = secret.value.as_ref().map(|value| &value.data[..]).unwrap_or_default();
        let entries = archive::unpack(data, &mut free_bytes).map_err(failed)?;
        if entries.first().is_none_or(|root| root.kind != Kind::Folder) {
            return Err(failed("its seed is not a folder".to_owned()));
        }
        let source = Source::Named(Store::Docker, volume.name.clone());
        let mut content = volumes.content(&source).await?;
        if !content.exists {
            volumes.required_docker().await?.create(volume, None).await?;
            content = volumes.content(&source).await?;
        }
        // With options, the content is a directory of the machine, whose parent is not part of the volume.
        let is_plain = content.options.iter().all(|options| options.is_empty());
        match content.path.filter(|_| is_plain) {
            Some(path) => blocking_at(&path, move |path| fill_once(path, &entries, owner)).await?,
            None if entries.len() == 1 => {}
            None => {
                let reason = "the agent cannot write to it; run the agent as root beside Docker, or mount the folder with :ro";
                return Err(failed(reason.to_owned()));
            }
        }
    }
    Ok(())
}

/// Blocking.
fn fill_once(content: &Path, entries: &[Entry], owner: SeedOwner) -> io::Result<()> {
    let volume = content.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let lock = File::open(volume)?;
    lock.lock()?;
    if volume.join(FILLED).try_exists()? {
        return Ok(());
    }
    if fs::read_dir(content)?.next().is_none() {
        let staging = volume.join(STAGING);
        delete_tree(&staging)?;
        write_entries(&staging, entries, true, |kind| owner.access(kind))?;
        fs::rename(&staging, content)?;
        lock.sync_all()?;
    }
    users::create_private(&volume.join(FILLED))?;
    lock.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};
    use std::path::PathBuf;

    use super::*;

    fn new_volume() -> (tempfile::TempDir, PathBuf) {
        let volume = tempfile::tempdir().unwrap();
        let content = volume.path().join("content");
        fs::create_dir(&content).unwrap();
        (volume, content)
    }

    fn fill_with(content: &Path, text: &str) {
        let program = Entry { path: "bin/run".to_owned(), kind: Kind::Program, data: text.into() };
        fill_once(
            content,
            &[Entry::folder(""), Entry::folder("bin"), program],
            SeedOwner { ids: (0, 0), is_known: true },
        )
        .unwrap();
    }

    #[test]
    fn a_volume_is_filled_once_even_after_a_crash() {
        let (volume, content) = new_volume();
        fs::create_dir_all(volume.path().join(STAGING).join("half")).unwrap();
        fill_with(&content, "first");
        fill_with(&content, "second");
        assert_eq!(fs::read_to_string(content.join("bin/run")).unwrap(), "first");
        let modes = ["", "bin", "bin/run"].map(|path| content.join(path).metadata().unwrap().mode() & 0o7777);
        assert_eq!(modes, [0o777, 0o777, 0o755]);
        fs::remove_dir_all(content.join("bin")).unwrap();
        fill_with(&content, "third");
        assert_eq!(fs::read_dir(&content).unwrap().count(), 0);
    }

    #[test]
    fn a_volume_with_any_entry_stays_as_it_is() {
        let (_volume, content) = new_volume();
        let outside = tempfile::tempdir().unwrap();
        symlink(outside.path(), content.join("bin")).unwrap();
        fill_with(&content, "seed");
        assert!(content.join("bin").is_symlink());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_owner_is_the_user_of_the_container_inside_its_namespace() {
        for (user, ids, file_mode) in [
            ("", (100, 200), 0o644),
            ("root", (100, 200), 0o644),
            ("5:7", (105, 207), 0o644),
            ("node", (100, 200), 0o666),
            ("65536", (100, 200), 0o666),
        ] {
            let owner = SeedOwner::of_docker(user, (100, 200));
            assert_eq!((owner.ids, owner.access(Kind::File).mode), (ids, file_mode), "{user}");
        }
    }
}
