//! Access to files in sandboxes: the endpoints `/files/*` and the calls LIST_FILES and READ_FILE.
//!
//! All sandboxes in the work directory can be read, including those of previous agents. A sandbox can be named by its
//! path on disk, or as `/frameworks/F/executors/E/runs/C`, where `latest` is the newest run. No other file can be read.

pub(crate) mod listing;
mod tree;

use std::{collections::BTreeMap, fs::File, io};

use mesarch_proto::mesos::v1::FileInfo;

use self::listing::Kind;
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

/// Lists the entries of a directory. Blocking.
pub(crate) fn list(facts: &StartupInfo, path: &str) -> Result<Vec<FileInfo>, FileError> {
    let folder = open(facts, path)?;
    match listing::kind(&folder)? {
        Kind::Folder => listing::list(&folder, path)?.ok_or(FileError::TooMany),
        Kind::File(_) | Kind::Other => Err(FileError::NotFound),
    }
}

/// Reads a part of a file, at most 64 KiB. Also returns the size of the file. Blocking.
pub(crate) fn read(
    facts: &StartupInfo,
    path: &str,
    offset: u64,
    length: Option<u64>,
) -> Result<(u64, Vec<u8>), FileError> {
    let (file, _) = open_file(facts, path)?;
    Ok(listing::part(&file, offset, length)?)
}

/// Returns the sandbox that a path is in.
pub(crate) fn sandbox_of(facts: &StartupInfo, path: &str) -> Option<tree::SandboxPath> {
    tree::find(&facts.work_dir, facts.id().as_ref(), path)
}

fn open(facts: &StartupInfo, path: &str) -> Result<File, FileError> {
    let location = sandbox_of(facts, path).ok_or(FileError::NotFound)?;
    Ok(tree::open(&facts.work_dir, &location)?)
}

pub(crate) fn open_file(facts: &StartupInfo, path: &str) -> Result<(File, u64), FileError> {
    let file = open(facts, path)?;
    match listing::kind(&file)? {
        Kind::File(bytes) => Ok((file, bytes)),
        Kind::Folder => Err(FileError::IsFolder),
        Kind::Other => Err(FileError::NoFile),
    }
}

/// Handles `/files/debug`: maps the virtual paths of all known runs to paths on disk.
pub(crate) fn names(snapshot: &AgentSnapshot) -> BTreeMap<String, String> {
    let durable = snapshot.core.durable();
    let running = durable.runs.iter().map(|(key, facts)| key.run(&facts.container));
    let ended = snapshot.history.ended().map(|past| past.run.clone());
    let Some(agent) = snapshot.core.id() else { return BTreeMap::new() };
    let mut names = BTreeMap::new();
    for run in running.chain(ended) {
        let real = SandboxPaths::new(&snapshot.facts.work_dir, agent, &run).sandbox.display().to_string();
        let virtual_path =
            format!("/frameworks/{}/executors/{}/runs/{}", run.framework, run.executor, run.container);
        names.insert(virtual_path, real.clone());
        names.insert(real.clone(), real);
    }
    names
}
