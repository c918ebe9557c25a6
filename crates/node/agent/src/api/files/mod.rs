//! Access to files in sandboxes: the endpoints `/files/*` and the calls LIST_FILES and READ_FILE.
//!
//! All sandboxes in the work directory can be read, including those of previous agents. A sandbox can be
//! named by its path on disk, or as `/frameworks/F/executors/E/runs/C`, where `latest` is the newest run. The
//! persistent volumes of running tasks and executors appear in their sandboxes. No other file can be read.

pub(crate) mod listing;
mod tree;
mod volumes;

use std::{collections::BTreeMap, fs::File, io, sync::Arc};

use mesarch_proto::mesos::v1::FileInfo;

use self::{listing::Kind, volumes::Volume};
use super::context::HandlerContext;
use crate::{
    model::snapshot::{AgentSnapshot, StartupInfo},
    work_dir::sandbox::SandboxPaths,
};

/// Reason why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("Expecting 'path' to be present")]
    NoPath,
    #[error("{0} is not a non-negative integer")]
    BadNumber(&'static str),
    #[error("no such file")]
    NotFound,
    #[error("permission denied")]
    Forbidden,
    #[error("the path is a directory")]
    IsFolder,
    #[error("the path is neither a directory nor a regular file")]
    NoFile,
    #[error("the directory has more than {} entries", listing::ENTRIES_MAX)]
    TooMany,
    #[error("not implemented: files on a kernel without openat2")]
    NoKernel,
    #[error("cannot read the file")]
    Failed(#[source] io::Error),
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        use rustix::io::Errno;
        match Errno::from_io_error(&error) {
            Some(
                Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG | Errno::NXIO,
            ) => Self::NotFound,
            Some(Errno::ACCESS | Errno::PERM) => Self::Forbidden,
            Some(Errno::NOSYS) => Self::NoKernel,
            _ => Self::Failed(error),
        }
    }
}

/// A path that a client has named, with the volumes of its sandbox.
pub(crate) struct SandboxFile {
    startup_info: Arc<StartupInfo>,
    path: String,
    location: tree::SandboxPath,
    volumes: Vec<Volume>,
}

impl SandboxFile {
    pub(crate) async fn find(context: &HandlerContext, path: String) -> Result<Self, FileError> {
        let location = sandbox_of(&context.startup_info, &path).ok_or(FileError::NotFound)?;

        // The output of tasks is read often, and must be readable while the main loop waits for a disk.
        let name = location.rest().file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let stem = name.trim_start_matches('.').split('.').next().unwrap_or_default();
        let is_output = location.rest().components().count() == 1 && ["stdout", "stderr"].contains(&stem);
        let snapshot = if is_output { None } else { context.snapshot().await.ok() };
        let volumes = snapshot.map(|snapshot| volumes::of_sandbox(&snapshot, &location)).unwrap_or_default();
        Ok(Self { startup_info: context.startup_info.clone(), path, location, volumes })
    }

    /// Lists the entries of a directory. Blocking.
    pub(crate) fn list(&self) -> Result<Vec<FileInfo>, FileError> {
        let folder = self.open()?;
        let mut entries = match listing::kind(&folder)? {
            Kind::Folder => listing::list(&folder, &self.path)?.ok_or(FileError::TooMany)?,
            Kind::File(_) | Kind::Other => return Err(FileError::NotFound),
        };

        for entry in &mut entries {
            let path = self.location.rest().join(entry.path.rsplit('/').next().unwrap_or_default());
            if self.volumes.iter().any(|volume| volume.inside == path) {
                entry.mode = Some(volumes::DIRECTORY_MODE);
            }
        }
        Ok(entries)
    }

    /// Reads a part of a file, at most 64 KiB. Also returns the size of the file. Blocking.
    pub(crate) fn read(&self, offset: u64, length: Option<u64>) -> Result<(u64, Vec<u8>), FileError> {
        let (file, _) = self.open_file()?;
        Ok(listing::part(&file, offset, length)?)
    }

    /// Opens a regular file, and returns its size too. Blocking.
    pub(crate) fn open_file(&self) -> Result<(File, u64), FileError> {
        let file = self.open()?;
        match listing::kind(&file)? {
            Kind::File(bytes) => Ok((file, bytes)),
            Kind::Folder => Err(FileError::IsFolder),
            Kind::Other => Err(FileError::NoFile),
        }
    }

    fn open(&self) -> io::Result<File> {
        let below = |volume: &Volume| self.location.rest().strip_prefix(&volume.inside).ok();
        match self.volumes.iter().find_map(|volume| Some((volume, below(volume)?))) {
            Some((volume, path)) => tree::open_in_volume(&volume.directory, path),
            None => tree::open(&self.startup_info.work_dir, &self.location),
        }
    }
}

/// Returns the sandbox that a path is in.
pub(crate) fn sandbox_of(facts: &StartupInfo, path: &str) -> Option<tree::SandboxPath> {
    tree::find(&facts.work_dir, facts.id().as_ref(), path)
}

/// Handles `/files/debug`: maps the virtual paths of all known runs to paths on disk.
pub(crate) fn names(snapshot: &AgentSnapshot) -> BTreeMap<String, String> {
    let durable = snapshot.core.durable();
    let running = durable.runs.iter().map(|(key, facts)| key.run(&facts.container));
    let ended = snapshot.history.ended().map(|past| past.run.clone());
    let Some(agent) = snapshot.core.id() else { return BTreeMap::new() };

    let mut names = BTreeMap::new();
    for run in running.chain(ended) {
        let real =
            SandboxPaths::new(&snapshot.startup_info.work_dir, agent, &run).sandbox.display().to_string();
        let virtual_path =
            format!("/frameworks/{}/executors/{}/runs/{}", run.framework, run.executor, run.container);
        names.insert(virtual_path, real.clone());
        names.insert(real.clone(), real);
    }
    names
}
