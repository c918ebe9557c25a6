//! The marks: durable records of the volumes that instances have used on this agent.
//!
//! Each volume has a directory in `data/marks`. Tasks hold a shared lock on it, and a deletion holds the
//! exclusive one. The lock on `data/marks` itself orders the changes of the marks, which several executors
//! make.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

use mesarch_types::data::VolumeId;
use serde::{Deserialize, Serialize};

use super::{DATA, blocking_at, create_private_directory, hash, source::Source};
use crate::users::create_private;

const MARK: &str = "mark.json";
/// Number of directories from that of a mark up to the work directory. All of them may be new.
const DEPTH: usize = 4;

/// The record of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) id: VolumeId,
    /// The stack of the last user, and its role. Both are empty before the first use.
    pub(super) stack: String,
    pub(super) role: String,
    pub(super) sources: Vec<MarkedSource>,
    /// The VOLUMEs that the volume held at the last start of each user. An operator's acceptance clears them.
    pub(super) held: Vec<HeldPath>,
}

/// A container path at which a source has held a VOLUME.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldPath {
    /// The id of a slot, or the name of an image without its version. Either may change while the program
    /// stays the same.
    pub(super) user: String,
    pub(super) path: String,
    pub(super) source: Source,
}

/// The record of one source of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MarkedSource {
    pub(super) source: Source,
    pub(super) had_files: bool,
    /// Reveals a new Docker volume with the same name, if the agent cannot look into it.
    pub(super) created_at: Option<String>,
    /// True if the source had no files when an instance first used it. Other host paths are never deleted.
    pub(super) began_empty: bool,
}

impl Mark {
    /// The mark of an unused volume. It has no sources.
    fn new(id: VolumeId) -> Self {
        Self { id, stack: String::new(), role: String::new(), sources: Vec::new(), held: Vec::new() }
    }

    pub(super) fn find(&self, source: &Source) -> Option<&MarkedSource> {
        self.sources.iter().find(|marked| marked.source == *source)
    }

    /// The record of a source, which is added if it is missing.
    pub(super) fn entry(&mut self, source: Source) -> &mut MarkedSource {
        let position = self.sources.iter().position(|marked| marked.source == source);
        let position = position.unwrap_or(self.sources.len());
        if position == self.sources.len() {
            self.sources.push(MarkedSource {
                source,
                had_files: false,
                created_at: None,
                began_empty: false,
            });
        }
        &mut self.sources[position]
    }
}

/// The directory of the marks.
#[derive(Clone, Debug)]
pub(super) struct Marks(PathBuf);

impl Marks {
    pub(super) fn new(work_dir: &Path) -> Self {
        Self(work_dir.join(DATA).join("marks"))
    }

    fn directory(&self, id: &VolumeId) -> PathBuf {
        self.0.join(hash(id.as_str()))
    }

    /// The mark of a volume. That of an unused volume has no sources.
    pub(super) async fn get(&self, id: &VolumeId) -> io::Result<Mark> {
        let stored = blocking_at(&self.directory(id), read).await?;
        Ok(stored.unwrap_or_else(|| Mark::new(id.clone())))
    }

    /// The marks of all used volumes.
    pub(super) async fn all(&self) -> io::Result<Vec<Mark>> {
        blocking_at(&self.0, |all| {
            let entries = match fs::read_dir(all) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
                entries => entries?,
            };
            let mut marks = Vec::new();
            for entry in entries {
                marks.extend(read(&entry?.path())?);
            }
            Ok(marks)
        })
        .await
    }

    /// Changes a mark durably. An unchanged mark is not written, so an instance can restart on a full disk.
    pub(super) async fn update(
        &self,
        id: &VolumeId,
        change: impl FnOnce(&mut Mark) + Send + 'static,
    ) -> io::Result<()> {
        let all = self.0.clone();
        let unused = Mark::new(id.clone());
        blocking_at(&self.directory(id), move |directory| {
            create_private_directory(&all)?;
            let lock = File::open(&all)?;
            lock.lock()?;
            let old = read(directory)?.unwrap_or(unused);
            let mut new = old.clone();
            change(&mut new);
            if new == old { Ok(()) } else { write(directory, &new) }
        })
        .await
    }

    /// Removes a mark.
    pub(super) async fn remove(&self, id: &VolumeId) -> io::Result<()> {
        let all = self.0.clone();
        blocking_at(&self.directory(id), move |directory| {
            fs::remove_dir_all(directory)?;
            File::open(&all)?.sync_all()
        })
        .await
    }

    /// Locks a volume with `lock`, until the file is closed. Returns `None` if another lock is in the way.
    pub(super) async fn try_lock(
        &self,
        id: &VolumeId,
        lock: fn(&File) -> Result<(), TryLockError>,
    ) -> io::Result<Option<File>> {
        blocking_at(&self.directory(id), move |directory| {
            create_private_directory(directory)?;
            let file = File::open(directory)?;
            match lock(&file) {
                Ok(()) => Ok(Some(file)),
                Err(TryLockError::WouldBlock) => Ok(None),
                Err(TryLockError::Error(error)) => Err(error),
            }
        })
        .await
    }
}

fn read(directory: &Path) -> io::Result<Option<Mark>> {
    match fs::read(directory.join(MARK)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => Ok(Some(serde_json::from_slice(&text?)?)),
    }
}

fn write(directory: &Path, mark: &Mark) -> io::Result<()> {
    create_private_directory(directory)?;
    let fresh = directory.join("new");
    let mut file = create_private(&fresh)?;
    file.write_all(&serde_json::to_vec(mark)?)?;
    file.sync_all()?;
    fs::rename(fresh, directory.join(MARK))?;
    directory.ancestors().take(DEPTH).try_for_each(|directory| File::open(directory)?.sync_all())
}
