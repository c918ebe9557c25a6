//! The marks: durable records of the volumes that instances have used on this agent.
//!
//! Each volume has a directory in `data/marks`. Tasks hold a shared lock on it, and a deletion holds the
//! exclusive one. The lock on `data/marks` itself orders the changes of the marks, which several executors
//! make.
//!
//! Executors outlive upgrades. An older one would drop the fields that it does not know, so it leaves a mark
//! with a higher version alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

use mesarch_types::data::{DataUse, VolumeId};
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::{
    DATA, blocking_at, create_private_directory,
    folder_id::FolderId,
    hash,
    source::{Content, Source},
    with_path,
};
use crate::{
    process::{ProcessId, ProcessState},
    users::create_private,
};

const MARK: &str = "mark.json";
/// Version of the format. Raise it with every new field that an older program must not drop, also in a nested
/// type.
const VERSION: u32 = 1;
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
    /// Version 0.1 requires this list. It is always empty.
    #[serde(skip_deserializing)]
    held: [(); 0],
    /// For a slot, all VOLUMEs and anonymous volumes at its last start.
    pub(super) volume_paths: BTreeSet<String>,
    /// For each slot that has started with this volume, its `volume_paths` at that start. They outlast the
    /// deletion of the slot's own mark. Version 0.1 has recorded only some of these paths, and has also used
    /// the names of images as keys.
    #[serde(rename = "nested_paths")]
    paths_by_slot: BTreeMap<String, BTreeSet<String>>,
    /// False while only a slot that may leave the volume behind has used it.
    pub(super) was_bound: bool,
    /// The mounts at the last start of each slot that has used the volume, oldest first.
    pub(super) uses: Vec<DataUse>,
    /// True if an operator has removed this host path, and its files have stayed. A start or an acceptance
    /// clears it. Version 0.1 drops the field only in these two cases.
    #[serde(default)]
    pub(super) is_forgotten: bool,
}

/// The record of one source of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MarkedSource {
    pub(super) source: Source,
    /// The folder that is the data.
    pub(super) folder: Option<FolderId>,
    /// True if the source had files at the last end of an instance, or at a later start.
    pub(super) had_files: bool,
    /// The executors whose tasks have started on the folder, and whose end is not recorded.
    pub(super) executors: Vec<ProcessId>,
    /// Reveals a new Docker volume with the same name, if the agent cannot look into it.
    pub(super) created_at: Option<String>,
    /// Version 0.1 requires this field. It is always false, so that version deletes no files in a host path.
    #[serde(skip_deserializing)]
    began_empty: bool,
}

/// The reason why the content of a source is not its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// There are no files, and the folder is gone or was never identified.
    Missing,
    /// Another folder with files has taken the place of the data.
    Replaced,
    /// The folder has lost its files while no instance used it.
    Emptied,
}

/// A moment at which an executor looks at the sources of its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskEvent {
    Started,
    Ended,
}

impl MarkedSource {
    /// Returns the reason why this content is not the data, if any.
    pub(super) fn loss(&self, content: &Content) -> Option<Loss> {
        if self.is_replaced(content) {
            return Some(if content.has_files { Loss::Replaced } else { Loss::Missing });
        }
        if content.has_files || !self.had_files {
            return None;
        }

        if self.folder.is_none() {
            Some(Loss::Missing)
        } else if self.executors.is_empty() {
            Some(Loss::Emptied)
        } else {
            None
        }
    }

    /// Returns true if the source is known to lead to something else than before, or to nothing.
    pub(super) fn is_replaced(&self, content: &Content) -> bool {
        let is_opaque = content.exists && content.path.is_none();
        if is_opaque || content.is_shared {
            let times = self.created_at.as_ref().zip(content.created_at.as_ref());
            return self.had_files && times.is_some_and(|(earlier, now)| earlier != now);
        }

        let Some(folder) = self.folder else { return false };
        content.folder.is_none_or(|present| !folder.matches(&present))
    }

    /// Returns true if the data has files, or if an instance may have written some since the last look.
    pub(super) fn may_have_files(&self) -> bool {
        self.had_files || !self.executors.is_empty()
    }

    /// Returns true if the source should have files, whether or not this content has them.
    pub(super) fn expects_files(&self, content: &Content) -> bool {
        self.may_have_files() && (content.has_files || self.loss(content).is_some())
    }

    /// Takes this content for the data, and forgets the earlier one. Blocking.
    pub(super) fn accept(&mut self, content: Content) {
        self.folder = None;
        self.had_files = false;
        self.forget_lost_executors();
        self.record_content(content);
    }

    /// Records the content on which a task may start.
    pub(super) fn record_content(&mut self, content: Content) {
        if let Some(present) = content.local_folder() {
            let is_new = match self.folder {
                // A seed may still replace an empty folder, so that is identified after the start.
                None => content.has_files,
                // A copy takes over. A new tag alone is not written, because the disk may be full.
                Some(folder) => folder.matches(&present) && !folder.has_inode_of(&present),
            };
            if is_new {
                self.folder = Some(present);
            }
        }
        self.had_files |= content.has_files;
        self.created_at = content.created_at;
    }

    /// Records the start or the end of an executor's task. `renewed` is the new id of the folder. Blocking.
    pub(super) fn record_event(
        &mut self,
        event: TaskEvent,
        executor: ProcessId,
        has_files: bool,
        renewed: Option<FolderId>,
    ) {
        // Only in a folder that is recognized is it certain that the program has removed the files.
        if event == TaskEvent::Ended && self.folder.is_some() {
            self.had_files = has_files;
        } else {
            self.had_files |= has_files;
        }
        self.folder = renewed.or(self.folder);

        self.forget_lost_executors();
        if event == TaskEvent::Started {
            self.executors.push(executor);
        } else if let Some(position) = self.executors.iter().position(|other| *other == executor) {
            self.executors.remove(position);
        }
    }

    fn forget_lost_executors(&mut self) {
        self.executors.retain(|executor| matches!(executor.read_state(), Ok(ProcessState::Runs) | Err(_)));
    }
}

impl Mark {
    /// The mark of an unused volume. It has no sources.
    pub(super) fn new(id: VolumeId) -> Self {
        Self {
            id,
            stack: String::new(),
            role: String::new(),
            sources: Vec::new(),
            held: [],
            volume_paths: BTreeSet::new(),
            paths_by_slot: BTreeMap::new(),
            was_bound: false,
            uses: Vec::new(),
            is_forgotten: false,
        }
    }

    /// Drops everything except the fact that the files of this host path are no longer the data.
    pub(super) fn forget(&mut self) {
        *self = Self { is_forgotten: true, ..Self::new(self.id.clone()) };
    }

    /// Returns true if this copy cannot compete with one on another agent: no instance has depended on it, or
    /// none has left files in it.
    pub(super) fn is_leftover(&self) -> bool {
        !self.was_bound || !self.sources.iter().any(MarkedSource::may_have_files)
    }

    /// The VOLUMEs and anonymous volumes of a slot at its last start with this volume; `None` before the
    /// first such start.
    pub(super) fn paths_of(&self, slot: &VolumeId) -> Option<&BTreeSet<String>> {
        if self.id != *slot {
            return self.paths_by_slot.get(slot.as_str());
        }
        if self.volume_paths.is_empty() { None } else { Some(&self.volume_paths) }
    }

    /// Sets the result of [`Self::paths_of`].
    pub(super) fn record_paths(&mut self, slot: &VolumeId, paths: BTreeSet<String>) {
        if self.id == *slot {
            self.volume_paths = paths;
        } else {
            self.paths_by_slot.insert(slot.to_string(), paths);
        }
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
                folder: None,
                had_files: false,
                executors: Vec::new(),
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
        self.read_each().await?.into_iter().collect()
    }

    /// Like [`Self::all`], with a result for each mark.
    pub(super) async fn read_each(&self) -> io::Result<Vec<io::Result<Mark>>> {
        blocking_at(&self.0, |all| {
            let entries = match fs::read_dir(all) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
                entries => entries?,
            };
            let mut marks = Vec::new();
            for entry in entries {
                let directory = entry?.path();
                marks.extend(read(&directory).map_err(|error| with_path(&directory, &error)).transpose());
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

/// The content of a mark's file.
#[derive(Serialize, Deserialize)]
struct MarkFile<M> {
    version: u32,
    mark: M,
}

fn read(directory: &Path) -> io::Result<Option<Mark>> {
    let text = match fs::read(directory.join(MARK)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text?,
    };

    let version = serde_json::from_slice::<MarkFile<IgnoredAny>>(&text)?.version;
    if version > VERSION {
        return Err(io::Error::other(format!(
            "the mark has version {version}, and this program knows only {VERSION}; use the newer release"
        )));
    }
    Ok(Some(serde_json::from_slice::<MarkFile<Mark>>(&text)?.mark))
}

fn write(directory: &Path, mark: &Mark) -> io::Result<()> {
    create_private_directory(directory)?;
    let fresh = directory.join("new");
    let mut file = create_private(&fresh)?;
    file.write_all(&serde_json::to_vec(&MarkFile { version: VERSION, mark })?)?;
    file.sync_all()?;
    fs::rename(fresh, directory.join(MARK))?;
    directory.ancestors().take(DEPTH).try_for_each(|directory| File::open(directory)?.sync_all())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[tokio::test]
    async fn a_mark_of_a_newer_version_is_not_overwritten() {
        let work_dir = tempfile::tempdir().unwrap();
        let marks = Marks::new(work_dir.path());
        let id = VolumeId::from("shop_data");
        marks.update(&id, |mark| mark.was_bound = true).await.unwrap();

        let path = marks.directory(&id).join(MARK);
        let mut newer: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        newer["version"] = json!(VERSION + 1);
        newer["mark"]["snapshots"] = json!(["monday"]);
        fs::write(&path, newer.to_string()).unwrap();

        let error = marks.update(&id, |mark| mark.was_bound = false).await.unwrap_err();
        assert!(error.to_string().contains("newer release"), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), newer.to_string());
    }
}
