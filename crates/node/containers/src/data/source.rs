//! The sources that hold the content of volumes, and a look at this content.

use std::{
    collections::HashMap,
    fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use mesarch_types::data::{Storage, is_volume_name};
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use super::{blocking_at, directory, folder_id::FolderId, host_path, mark::Marks};
use crate::{Settings, docker::volumes::DockerVolumes};

/// A directory that every new ext4 file system has.
const LOST_AND_FOUND: &str = "lost+found";

/// Number of directories without files from which a source counts as having data.
const DIRECTORIES_READ_MAX: usize = 1000;

/// The storage of a runtime's named volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Store {
    Docker,
    WorkDir,
}

/// The thing that a container mounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Source {
    Named(Store, String),
    HostPath(PathBuf),
}

/// The content of a source at one moment. The default is a missing source.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub(super) exists: bool,
    /// Also true if the agent cannot look into the source.
    pub(super) has_files: bool,
    pub(super) is_shared: bool,
    /// The path at which the agent sees the files, if it can.
    pub(super) path: Option<PathBuf>,
    /// Set for a directory that the agent can read. Editors replace a single file whenever they save it.
    pub(super) folder: Option<FolderId>,
    /// Differs between the directories of one machine. Empty if unknown.
    pub(super) identity: String,
    /// The time at which Docker has created the volume.
    pub(super) created_at: Option<String>,
    /// The options of a Docker volume with the local driver.
    pub(super) options: Option<HashMap<String, String>>,
}

impl Content {
    /// Looks at a directory or file.
    pub(super) async fn at(path: &Path) -> io::Result<Self> {
        blocking_at(path, Self::read).await
    }

    /// An existing source into which the agent cannot look.
    pub(super) fn opaque() -> Self {
        Self { exists: true, has_files: true, ..Self::default() }
    }

    /// The id of the folder, unless other machines reach it too.
    pub(super) fn local_folder(&self) -> Option<FolderId> {
        if self.is_shared { None } else { self.folder }
    }

    fn read(path: &Path) -> io::Result<Self> {
        let missing = Self { path: Some(path.to_owned()), ..Self::default() };
        let metadata = match fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(missing),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(Self::opaque()),
            metadata => metadata?,
        };
        let identity = format!("{}:{}", metadata.dev(), metadata.ino());
        if !metadata.is_dir() {
            return Ok(Self { exists: true, has_files: metadata.is_file(), identity, ..missing });
        }

        match has_files(path).and_then(|has_files| Ok((has_files, FolderId::read(path)?))) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Ok(Self { identity, ..Self::opaque() })
            }
            Err(error) => Err(error),
            Ok((has_files, folder)) => {
                Ok(Self { exists: true, has_files, folder: Some(folder), identity, ..missing })
            }
        }
    }
}

/// Returns true if there is a regular file below a directory. Sockets and lock files are no data, because
/// programs delete them when they stop. Neither are empty directories, because runtimes create them for other
/// mounts.
fn has_files(directory: &Path) -> io::Result<bool> {
    let mut unread = vec![directory.to_owned()];
    for _ in 0..DIRECTORIES_READ_MAX {
        let Some(directory) = unread.pop() else { return Ok(false) };
        let entries = match fs::read_dir(directory) {
            // A running program has removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let kind = entry.file_type()?;
            let is_lock =
                entry.path().extension().is_some_and(|extension| extension == "lock" || extension == "pid");
            if (kind.is_file() && !is_lock) || unread.len() > DIRECTORIES_READ_MAX {
                return Ok(true);
            }
            if kind.is_dir() && entry.file_name() != LOST_AND_FOUND {
                unread.push(entry.path());
            }
        }
    }
    Ok(true)
}

/// Returns true if the data directory of a Docker Engine has a volume. With `userns-remap`, the engine keeps
/// everything in a subdirectory. Blocking.
fn has_volume(root: &Path, name: &str) -> bool {
    let Ok(entries) = fs::read_dir(root) else { return false };
    let mut roots = entries.filter_map(Result::ok).map(|entry| entry.path()).chain([root.to_owned()]);
    roots.any(|root| root.join("volumes").join(name).exists())
}

/// Access to the volumes of this agent, for one start or one request.
pub struct AgentVolumes {
    pub(super) settings: Arc<Settings>,
    pub(super) marks: Marks,
    docker: OnceCell<Option<DockerVolumes>>,
}

impl AgentVolumes {
    /// Creates the access without touching the disk or Docker.
    pub fn new(settings: Arc<Settings>) -> Self {
        Self { marks: Marks::new(&settings.work_dir), settings, docker: OnceCell::new() }
    }

    /// The connection to Docker; `None` if this agent has never had one.
    pub(super) async fn docker(&self) -> io::Result<Option<&DockerVolumes>> {
        let connect = || DockerVolumes::connect(&self.settings.docker_socket);
        let docker = self.docker.get_or_try_init(connect).await?.as_ref();

        // A stopped engine removes its socket, but keeps its volumes.
        let engine_file = self.settings.work_dir.join(super::ENGINE_FILE);
        if docker.is_none() && blocking_at(&engine_file, Path::try_exists).await? {
            return Err(self.unreachable_engine());
        }
        Ok(docker)
    }

    /// The connection to Docker, for a change.
    pub(super) async fn required_docker(&self) -> io::Result<&DockerVolumes> {
        self.docker().await?.ok_or_else(|| self.unreachable_engine())
    }

    fn unreachable_engine(&self) -> io::Error {
        let socket = self.settings.docker_socket.display();
        io::Error::other(format!("cannot reach the Docker Engine of this agent at {socket}"))
    }

    /// Fails if Docker's default directory has a volume. Its engine may have been stopped since before the
    /// first start of this agent.
    async fn check_no_trace(&self, name: &str) -> io::Result<()> {
        if !self.settings.docker_socket.ends_with("run/docker.sock") {
            return Ok(());
        }

        let name = name.to_owned();
        if blocking_at(Path::new("/var/lib/docker"), move |root| Ok(has_volume(root, &name))).await? {
            return Err(self.unreachable_engine());
        }
        Ok(())
    }

    /// Looks at a source.
    pub(super) async fn content(&self, source: &Source) -> io::Result<Content> {
        match source {
            Source::Named(_, name) if !is_volume_name(name) => {
                Err(io::Error::other(format!("{name:?} is not the name of a volume")))
            }
            Source::Named(Store::Docker, name) => self.docker_content(name).await,
            Source::Named(Store::WorkDir, name) => {
                Content::at(&directory::content(&directory::of_volume(&self.settings, name))).await
            }
            Source::HostPath(path) => {
                let is_shared = host_path::shared_root(&self.settings, path).is_some();
                Ok(Content { is_shared, ..Content::at(path).await? })
            }
        }
    }

    async fn docker_content(&self, name: &str) -> io::Result<Content> {
        let Some(docker) = self.docker().await? else {
            self.check_no_trace(name).await?;
            return Ok(Content::default());
        };
        let Some(volume) = docker.find(name).await? else { return Ok(Content::default()) };
        let mut content = Content::opaque();
        // The paths of a remote daemon do not exist here.
        if let Some(directory) = &volume.directory
            && Content::at(Path::new(&volume.mountpoint)).await?.exists
        {
            content = Content::at(directory).await?;
        }
        if content.path.is_none() {
            content.identity =
                format!("{}:{}", volume.mountpoint, volume.created_at.as_deref().unwrap_or(name));
        }
        Ok(Content {
            exists: true,
            has_files: content.has_files && volume.storage != Storage::Memory,
            is_shared: volume.storage == Storage::Shared,
            created_at: volume.created_at,
            options: volume.options,
            ..content
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volumes_of_a_stopped_engine_are_found_with_and_without_remapped_users() {
        let root = tempfile::tempdir().unwrap();
        for path in ["volumes/plain", "100000.100000/volumes/remapped"] {
            fs::create_dir_all(root.path().join(path)).unwrap();
        }

        let found = ["plain", "remapped", "new"].map(|name| has_volume(root.path(), name));
        assert_eq!(found, [true, true, false]);
    }

    #[test]
    fn lock_files_and_recovered_fragments_are_no_data() {
        for (name, is_data) in
            [("a/rows.db", true), ("a.lock", false), ("a.pid", false), ("lost+found/1", false)]
        {
            let folder = tempfile::tempdir().unwrap();
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "1").unwrap();

            assert_eq!(has_files(folder.path()).unwrap(), is_data, "{name}");
        }
    }

    #[test]
    fn a_removed_folder_has_no_files_and_other_errors_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("db");
        assert!(!has_files(&path).unwrap());

        fs::write(&path, "1").unwrap();
        assert_eq!(has_files(&path).unwrap_err().kind(), ErrorKind::NotADirectory);
    }
}
