//! The files of a task: volumes with the source SECRET.
//!
//! Their content is never in the sandbox, which the agent's API serves, other tasks can change, and the agent
//! keeps for a week. It is below [`RunContainers::meta`](crate::RunContainers::meta), so the agent also
//! deletes it after a crash of the executor. A container with an image gets read-only mounts. A plain command
//! gets links in its sandbox, which need no root.
//!
//! A file can be an [`archive`]. The task then gets its content, which may be a folder.

use std::{
    fs::{DirBuilder, File, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use mesarch_mesos_api::secrets::files;
use mesarch_proto::instructions::FileOptions;
use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_types::archive::{self, Entry, Kind, UNPACKED_BYTES_MAX};
use mesarch_types::file_targets;
use nix::unistd::User;

use crate::{Container, properties, users, volumes::Sandbox};

/// The default mode, as in Compose.
const READABLE: u32 = 0o444;
/// The permissions that a file can have: to read and to execute.
const MODE_MAX: u32 = 0o555;

/// A file that is written, and that the task does not see yet.
#[derive(Clone, Debug)]
pub(crate) struct SecretFile {
    /// The path on the machine.
    pub(crate) source: PathBuf,
    /// The path for the task.
    pub(crate) target: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileAccess {
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) mode: u32,
}

impl FileAccess {
    fn requested(options: &FileOptions) -> Self {
        Self { uid: options.uid, gid: options.gid, mode: options.mode.unwrap_or(READABLE) & MODE_MAX }
    }
}

/// Reason why a task cannot have its files, if any.
pub(crate) fn refusal(task: &TaskInfo) -> Option<String> {
    let has_image = properties(task.container.as_ref()).has_image;
    let targets = || files(task).map(|(target, _)| target);
    let refusal = targets().find_map(|target| {
        let reason = file_targets::refusal(target, has_image, true)?;
        Some(format!("the file {target:?} {reason}"))
    });
    Some(format!("container.volumes: {}", refusal.or_else(|| file_targets::conflict(targets()))?))
}

/// Writes the files of a container with an image. `ids` are its user and group, unless the image chooses
/// them. Blocking.
pub(crate) fn write_for_mounts(
    container: &Container,
    ids: Option<(u32, u32)>,
) -> io::Result<Vec<SecretFile>> {
    let (uid, gid) = ids.unzip();
    // No process outside of the container can enter the directory.
    write(container, 0o700, |requested| {
        if !users::can_switch() {
            FileAccess { uid: None, gid: None, mode: requested.mode | READABLE }
        } else if container.is_of_team() && ids.is_some() {
            // A team cannot choose the user of its container either.
            FileAccess { uid, gid, ..requested }
        } else {
            FileAccess { uid: requested.uid.or(uid), gid: requested.gid.or(gid), ..requested }
        }
    })
}

/// Writes the files of a container with a user namespace, whose root has these ids on the machine. Blocking.
pub(crate) fn write_remapped(container: &Container, user: u32, group: u32) -> io::Result<Vec<SecretFile>> {
    write(container, 0o700, |requested| FileAccess {
        uid: Some(user.saturating_add(requested.uid.unwrap_or(0))),
        gid: Some(group.saturating_add(requested.gid.unwrap_or(0))),
        ..requested
    })
}

/// Writes the files of a plain command, and links them into its sandbox. Blocking.
pub(crate) fn write_and_link(container: &Container, owner: Option<&User>) -> io::Result<()> {
    let (uid, gid) = owner.map(users::ids).unzip();
    // All users of the machine can enter the directory, so only the owner has permissions for a file.
    let written =
        write(container, 0o711, |requested| FileAccess { uid, gid, mode: 0o400 | (requested.mode & 0o100) })?;
    let sandbox = Sandbox { directory: &container.directory(), parent: None, owner, link_targets: &[] };
    written.iter().try_for_each(|file| {
        sandbox
            .create_link(Path::new(&file.target), &file.source)
            .map_err(|error| failed(&file.target, &error))
    })
}

/// Deletes the files of an ended task.
pub(crate) async fn remove(container: &Container) {
    if files(&container.task).next().is_some() {
        // If this fails, the agent deletes them after the run.
        let _ = tokio::fs::remove_dir_all(directory(container)).await;
    }
}

fn write(
    container: &Container,
    directory_mode: u32,
    grant: impl Fn(FileAccess) -> FileAccess,
) -> io::Result<Vec<SecretFile>> {
    let directory = directory(container);
    let mut written = Vec::new();
    let mut free_bytes = UNPACKED_BYTES_MAX;
    for (number, (target, secret)) in files(&container.task).enumerate() {
        let options = container.instructions.file_options.get(target).cloned().unwrap_or_default();
        if options.seed_of.is_some() {
            continue;
        }

        let access = grant(FileAccess::requested(&options));
        // The agent has replaced references by their values.
        let data =
            &secret.value.as_ref().ok_or_else(|| failed(target, &io::ErrorKind::InvalidInput.into()))?.data;
        let entries = if options.is_archive {
            archive::unpack(data, &mut free_bytes)
                .map_err(|reason| failed(target, &io::Error::other(reason)))?
        } else {
            vec![Entry { path: String::new(), kind: Kind::File, data: data.to_vec() }]
        };
        let access_of = |kind: Kind| match kind {
            // A plain command must not be able to add files.
            Kind::Folder => FileAccess { uid: None, gid: None, mode: 0o755 },
            Kind::File => access,
            Kind::Program => FileAccess { mode: access.mode | ((access.mode & READABLE) >> 2), ..access },
        };
        let source = directory.join(number.to_string());
        let created = DirBuilder::new().recursive(true).mode(directory_mode).create(&directory);
        created
            .and_then(|()| write_entries(&source, &entries, false, access_of))
            .map_err(|error| failed(target, &error))?;
        written.push(SecretFile { source, target: target.to_owned() });
    }
    Ok(written)
}

/// Creates the entries of an archive at `root`, which must not exist. Blocking.
///
/// The folders get their access last, and `root` at the very end. No other user can therefore add a link
/// meanwhile.
pub(crate) fn write_entries(
    root: &Path,
    entries: &[Entry],
    is_durable: bool,
    access_of: impl Fn(Kind) -> FileAccess,
) -> io::Result<()> {
    let path_of =
        |entry: &Entry| if entry.path.is_empty() { root.to_owned() } else { root.join(&entry.path) };
    let finish = |file: &File, kind: Kind| -> io::Result<()> {
        let access = access_of(kind);
        file.set_permissions(Permissions::from_mode(access.mode))?;
        fchown(file, access.uid, access.gid)?;
        if is_durable { file.sync_all() } else { Ok(()) }
    };
    for entry in entries {
        if entry.kind == Kind::Folder {
            DirBuilder::new().mode(0o700).create(path_of(entry))?;
            continue;
        }
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path_of(entry))?;
        file.write_all(&entry.data)?;
        finish(&file, entry.kind)?;
    }
    for folder in entries.iter().rev().filter(|entry| entry.kind == Kind::Folder) {
        finish(&File::open(path_of(folder))?, Kind::Folder)?;
    }
    Ok(())
}

fn directory(container: &Container) -> PathBuf {
    container.run.meta().join(format!("files-{}", container.name()))
}

fn failed(target: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot create the file {target:?}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::MetadataExt, sync::Arc};

    use serde_json::json;

    use super::*;
    use crate::{ContainerKind, RunContainers, Settings};

    fn task(kind: &str, paths: &[&str]) -> TaskInfo {
        let source = json!({ "type": "SECRET", "secret": { "type": "VALUE", "value": { "data": "/wA=" } } });
        let volumes: Vec<_> = paths
            .iter()
            .map(|path| json!({ "mode": "RO", "container_path": path, "source": source }))
            .collect();
        let task = json!({ "name": "t", "task_id": { "value": "t" }, "agent_id": { "value": "a" },
            "command": { "value": "true" },
            "container": { "type": kind, "docker": { "image": "box" }, "volumes": volumes } });
        serde_json::from_value(task).unwrap()
    }

    fn container(work_dir: &Path, task: TaskInfo) -> Container {
        let settings = Arc::new(Settings { work_dir: work_dir.into(), ..Settings::default() });
        Container {
            run: RunContainers { settings, id: "run".into(), group: None },
            kind: ContainerKind::Task,
            task,
            instructions: Default::default(),
            sandbox: work_dir.into(),
            persistent_volumes: Vec::new(),
            default_user: None,
            executor_variables: Default::default(),
            process: None,
        }
    }

    #[test]
    fn paths_are_checked() {
        let refusal = |kind, paths: &[&str]| crate::refusal(&task(kind, paths), &Default::default());
        assert_eq!(refusal("DOCKER", &["/run/a", "/run/ab", "/device"]), None);
        assert_eq!(refusal("MESOS", &["secrets/a"]), None);
        for path in ["", "/", "a", "/a/../b", "//proc/a", "/sys/a", "/./dev/null", "/mnt/mesos/sandbox/a"] {
            assert!(refusal("DOCKER", &[path]).is_some(), "{path}");
        }
        for paths in [&["/a"][..], &["."], &["../a"], &["a", "a"]] {
            assert!(refusal("MESOS", paths).is_some(), "{paths:?}");
        }
    }

    #[test]
    fn an_archive_becomes_a_folder_and_a_seed_is_not_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let program = Entry { path: "bin/run".to_owned(), kind: Kind::Program, data: "true".into() };
        let archive = archive::pack(&[Entry::folder(""), Entry::folder("bin"), program]);
        let mut task = task("DOCKER", &["/site", "/.seed/v"]);
        for secret in mesarch_mesos_api::secrets::secrets_mut(&mut task) {
            secret.value.as_mut().unwrap().data = archive.clone().into();
        }
        let mut container = container(dir.path(), task);
        for (path, seed_of) in [("/site", None), ("/.seed/v", Some("/data".to_owned()))] {
            let options = FileOptions { is_archive: true, seed_of, ..FileOptions::default() };
            container.instructions.file_options.insert(path.to_owned(), options);
        }
        let files = write_for_mounts(&container, None).unwrap();
        let [site] = &files[..] else { panic!("{files:?}") };
        assert_eq!(fs::read_to_string(site.source.join("bin/run")).unwrap(), "true");
        let modes = ["", "bin/run"].map(|path| site.source.join(path).metadata().unwrap().mode() & 0o7777);
        assert_eq!(modes, [0o755, 0o555]);
    }

    #[test]
    #[ignore = "system: needs root"]
    fn a_mode_gives_no_special_permissions_and_a_team_no_other_owner() {
        for (is_of_team, uid) in [(false, 5), (true, 7)] {
            let dir = tempfile::tempdir().unwrap();
            let mut task = task("DOCKER", &["/a", "/b"]);
            if is_of_team {
                mesarch_mesos_api::team::mark(task.command.as_mut().unwrap(), "shop");
            }
            let mut container = container(dir.path(), task);
            let options = FileOptions { uid: Some(5), mode: Some(0o7770), ..FileOptions::default() };
            container.instructions.file_options.insert("/a".to_owned(), options);
            let files = write_for_mounts(&container, Some((7, 8))).unwrap();
            let access = |path: &Path| {
                path.metadata().map(|found| (found.uid(), found.gid(), found.mode() & 0o7777)).unwrap()
            };
            assert_eq!(access(&files[0].source), (uid, 8, 0o550));
            assert_eq!(access(&files[1].source), (7, 8, 0o444));
            assert_eq!(access(&directory(&container)), (0, 0, 0o700));
        }
    }

    #[test]
    #[ignore = "system: needs root"]
    fn a_link_in_the_sandbox_does_not_lead_a_file_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(outside.path(), dir.path().join("link")).unwrap();
        let link = |path| {
            let container = container(dir.path(), task("MESOS", &[path]));
            let _ = fs::remove_dir_all(directory(&container));
            write_and_link(&container, None)
        };
        assert!(link("link/a").is_err() && link("link").is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
        link("new/a").unwrap();
        assert_eq!(fs::read(dir.path().join("new/a")).unwrap(), [255, 0]);
    }
}
