//! In-memory files of a simulated disk, and the part of them that survives a power loss. This module has no
//! I/O.
//!
//! The store behaves like ext4 and xfs. Names are journalled: a sync of any file or folder makes all earlier
//! changes of names durable. Contents become durable only for the file that is synced. Each unsynced write
//! may or may not survive, independently of the others and in any order.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
};

/// Inode number of a file or folder. Numbers are never reused.
pub(crate) type Ino = u64;
/// The root folder.
pub(crate) const ROOT: Ino = 1;
/// Free space of a disk that is not full, and maximum size of a file, in bytes. No run comes near it.
pub(crate) const CAPACITY: u64 = 16 << 30;
/// Free space of a disk that is nearly full, in bytes: half of the masters' reserve.
const LOW_SPACE: u64 = 128 << 20;
/// The bits of a mode that give the type of a file.
pub(crate) const TYPE_BITS: u32 = 0o170_000;
/// The type of a symbolic link, whose content is its target.
pub(crate) const LINK: u32 = 0o120_000;
/// The type of a Unix socket.
pub(crate) const SOCKET: u32 = 0o140_000;

/// Reason why an operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    NotFound,
    Exists,
    IsAFolder,
    IsNotAFolder,
    NotEmpty,
    TooLarge,
    Full,
    ReadOnly,
    Failed,
}

/// Fault of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    #[default]
    Sound,
    /// Less space is free than a master keeps in reserve. All changes succeed.
    Low,
    /// No space is left. Only changes that need no more space succeed.
    Full,
    /// The disk accepts no changes.
    ReadOnly,
    /// Data cannot be written. Names can still change, but no sync succeeds.
    Fails,
}

/// Metadata of a file or folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attributes {
    pub(crate) ino: Ino,
    pub(crate) is_folder: bool,
    /// Size in bytes; 0 for a folder.
    pub(crate) len: u64,
    /// The type of a file and its permissions, as in `st_mode`. Permissions are stored but not checked.
    pub(crate) mode: u32,
}

type Names = BTreeMap<Ino, BTreeMap<OsString, Ino>>;

/// An unsynced change of a file's content, with the data to undo it.
#[derive(Debug)]
enum Change {
    Written { at: usize, new: Vec<u8>, old: Vec<u8>, old_len: usize },
    Resized { to: usize, cut_off: Vec<u8>, old_len: usize },
}

impl Change {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Written { at, new, .. } => {
                let end = at + new.len();
                content.resize(content.len().max(end), 0);
                content[*at..end].copy_from_slice(new);
            }
            Self::Resized { to, .. } => content.resize(*to, 0),
        }
    }

    fn undo(&self, content: &mut Vec<u8>) {
        match self {
            Self::Written { at, old, old_len, .. } => {
                content[*at..at + old.len()].copy_from_slice(old);
                content.truncate(*old_len);
            }
            Self::Resized { cut_off, old_len, to } => {
                content.resize(*old_len, 0);
                let kept = (*to).min(*old_len);
                content[kept..].copy_from_slice(cut_off);
            }
        }
    }
}

#[derive(Debug, Default)]
struct File {
    /// The current content, including unsynced changes.
    content: Vec<u8>,
    /// Unsynced changes, oldest first.
    unsynced: Vec<Change>,
    /// Number of open handles. An open file is kept even if it has no name any more.
    open: usize,
}

/// A simulated disk.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) health: Health,
    /// Number of operations that a fault affected: refused operations, and reports of little free space.
    pub(crate) affected: u64,
    files: BTreeMap<Ino, File>,
    folders: Names,
    /// The names at the last sync; `None` if they have not changed since.
    synced: Option<Names>,
    modes: BTreeMap<Ino, u32>,
    next: Ino,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            health: Health::Sound,
            affected: 0,
            files: BTreeMap::new(),
            folders: BTreeMap::from([(ROOT, BTreeMap::new())]),
            synced: None,
            modes: BTreeMap::from([(ROOT, 0o755)]),
            next: ROOT + 1,
        }
    }

    pub(crate) fn attributes(&self, ino: Ino) -> Result<Attributes, Refusal> {
        let is_folder = self.folders.contains_key(&ino);
        let len = match self.files.get(&ino) {
            Some(file) => file.content.len() as u64,
            None if is_folder => 0,
            None => return Err(Refusal::NotFound),
        };
        let mode = self.modes.get(&ino).copied().unwrap_or_default();
        Ok(Attributes { ino, is_folder, len, mode })
    }

    pub(crate) fn lookup(&self, folder: Ino, name: &OsStr) -> Result<Attributes, Refusal> {
        let ino = self.names(folder)?.get(name).ok_or(Refusal::NotFound)?;
        self.attributes(*ino)
    }

    /// Returns the content of a folder, ordered by name.
    pub(crate) fn list(&self, folder: Ino) -> Result<Vec<(OsString, Attributes)>, Refusal> {
        let names = self.names(folder)?.iter();
        names.map(|(name, ino)| Ok((name.clone(), self.attributes(*ino)?))).collect()
    }

    /// Creates an empty file or folder.
    pub(crate) fn create(
        &mut self,
        folder: Ino,
        name: &OsStr,
        (is_folder, mode): (bool, u32),
    ) -> Result<Attributes, Refusal> {
        self.may_change(true)?;
        if self.names(folder)?.contains_key(name) {
            return Err(Refusal::Exists);
        }

        let ino = self.next;
        self.next += 1;
        self.names_mut(folder)?.insert(name.to_owned(), ino);
        if is_folder {
            self.folders.insert(ino, BTreeMap::new());
        } else {
            self.files.insert(ino, File::default());
        }
        self.modes.insert(ino, mode);
        self.attributes(ino)
    }

    /// Creates a symbolic link. Its target is as durable as its name.
    pub(crate) fn link(&mut self, folder: Ino, name: &OsStr, target: &[u8]) -> Result<Attributes, Refusal> {
        let link = self.create(folder, name, (false, LINK | 0o777))?;
        self.file_mut(link.ino)?.content = target.to_vec();
        self.attributes(link.ino)
    }

    pub(crate) fn remove(&mut self, folder: Ino, name: &OsStr, is_folder: bool) -> Result<(), Refusal> {
        self.may_change(false)?;
        let found = self.lookup(folder, name)?;
        match (found.is_folder, is_folder) {
            (true, false) => return Err(Refusal::IsAFolder),
            (false, true) => return Err(Refusal::IsNotAFolder),
            (true, true) if !self.names(found.ino)?.is_empty() => return Err(Refusal::NotEmpty),
            _ => {}
        }

        self.names_mut(folder)?.remove(name);
        if is_folder {
            self.folders.remove(&found.ino);
        }
        Ok(())
    }

    /// Renames a file or folder. An existing file or empty folder with the new name is replaced.
    pub(crate) fn rename(
        &mut self,
        (folder, name): (Ino, &OsStr),
        (to_folder, to_name): (Ino, &OsStr),
    ) -> Result<(), Refusal> {
        self.may_change(false)?;
        let moved = self.lookup(folder, name)?;
        if (folder, name) == (to_folder, to_name) {
            return Ok(());
        }

        match self.lookup(to_folder, to_name) {
            Ok(there) if there.is_folder == moved.is_folder => {
                self.remove(to_folder, to_name, there.is_folder)?;
            }
            Ok(there) if there.is_folder => return Err(Refusal::IsAFolder),
            Ok(_) => return Err(Refusal::IsNotAFolder),
            Err(Refusal::NotFound) => {}
            Err(refusal) => return Err(refusal),
        }

        self.names_mut(folder)?.remove(name);
        self.names_mut(to_folder)?.insert(to_name.to_owned(), moved.ino);
        Ok(())
    }

    pub(crate) fn set_mode(&mut self, ino: Ino, mode: u32) -> Result<(), Refusal> {
        self.may_change(false)?;
        let file_type = self.attributes(ino)?.mode & TYPE_BITS;
        self.modes.insert(ino, file_type | (mode & !TYPE_BITS));
        Ok(())
    }

    pub(crate) fn open(&mut self, ino: Ino) -> Result<(), Refusal> {
        self.file_mut(ino)?.open += 1;
        Ok(())
    }

    pub(crate) fn close(&mut self, ino: Ino) {
        // A power loss may have closed the file before.
        if let Some(file) = self.files.get_mut(&ino) {
            file.open = file.open.saturating_sub(1);
        }
    }

    /// Reads at most `len` bytes. Returns fewer at the end of the file.
    pub(crate) fn read(&self, ino: Ino, at: u64, len: usize) -> Result<&[u8], Refusal> {
        let content = &self.files.get(&ino).ok_or(Refusal::NotFound)?.content;
        let from = usize::try_from(at).map_or(content.len(), |at| at.min(content.len()));
        Ok(&content[from..content.len().min(from.saturating_add(len))])
    }

    pub(crate) fn write(&mut self, ino: Ino, at: u64, new: &[u8]) -> Result<(), Refusal> {
        let end = at.checked_add(new.len() as u64).filter(|end| *end <= CAPACITY).ok_or(Refusal::TooLarge)?;
        if self.health == Health::Fails {
            return Err(self.refuse(Refusal::Failed));
        }
        self.may_change(end > self.attributes(ino)?.len)?;

        let file = self.file_mut(ino)?;
        let at = at as usize;
        let old_len = file.content.len();
        let old = file.content[at.min(old_len)..(end as usize).min(old_len)].to_vec();
        file.change(Change::Written { at, new: new.to_vec(), old, old_len });
        Ok(())
    }

    pub(crate) fn resize(&mut self, ino: Ino, to: u64) -> Result<(), Refusal> {
        if to > CAPACITY {
            return Err(Refusal::TooLarge);
        }
        self.may_change(to > self.attributes(ino)?.len)?;

        let file = self.file_mut(ino)?;
        let to = to as usize;
        let old_len = file.content.len();
        let cut_off = file.content[to.min(old_len)..].to_vec();
        file.change(Change::Resized { to, cut_off, old_len });
        Ok(())
    }

    /// Makes all names, and the content of this file, durable.
    pub(crate) fn sync(&mut self, ino: Ino) -> Result<(), Refusal> {
        match self.health {
            Health::Sound | Health::Low | Health::Full => {}
            Health::ReadOnly => return Err(self.refuse(Refusal::ReadOnly)),
            Health::Fails => return Err(self.refuse(Refusal::Failed)),
        }

        if let Some(file) = self.files.get_mut(&ino) {
            file.unsynced.clear();
        }
        self.synced = None;
        self.forget_nameless();
        Ok(())
    }

    /// Simulates a power loss. Unsynced changes are lost unless `keeps` returns true. Returns the number of
    /// lost changes.
    ///
    /// All processes that had files open must have ended. All files and folders get new inode numbers, so
    /// that late writes of the kernel to the old ones have no effect.
    pub(crate) fn lose_power(&mut self, mut keeps: impl FnMut() -> bool) -> usize {
        let mut lost = 0;
        if let Some(names) = self.synced.take() {
            if keeps() {
                self.synced = None;
            } else {
                self.folders = names;
                lost += 1;
            }
        }

        for file in self.files.values_mut() {
            file.open = 0;

            // Return to the synced content, and then repeat the changes that survive.
            let unsynced = std::mem::take(&mut file.unsynced);
            for change in unsynced.iter().rev() {
                change.undo(&mut file.content);
            }
            for change in &unsynced {
                if keeps() {
                    change.apply(&mut file.content);
                } else {
                    lost += 1;
                }
            }
        }

        self.forget_nameless();
        self.renumber();
        lost
    }

    fn renumber(&mut self) {
        let from = self.next;
        let old = self.files.keys().chain(self.folders.keys()).copied().filter(|ino| *ino != ROOT);
        let new: BTreeMap<Ino, Ino> = old.zip(from..).chain([(ROOT, ROOT)]).collect();
        self.next = from + new.len() as Ino;

        let renumbered = |ino: Ino| new.get(&ino).copied().unwrap_or(ino);
        self.files =
            std::mem::take(&mut self.files).into_iter().map(|(ino, file)| (renumbered(ino), file)).collect();
        self.modes =
            std::mem::take(&mut self.modes).into_iter().map(|(ino, mode)| (renumbered(ino), mode)).collect();
        let names = |names: BTreeMap<OsString, Ino>| {
            names.into_iter().map(|(name, ino)| (name, renumbered(ino))).collect()
        };
        let folders = std::mem::take(&mut self.folders).into_iter();
        self.folders = folders.map(|(ino, inside)| (renumbered(ino), names(inside))).collect();
    }

    /// Free space in bytes.
    pub(crate) fn free_space(&mut self) -> u64 {
        let free_space = match self.health {
            Health::Sound | Health::ReadOnly | Health::Fails => return CAPACITY,
            Health::Low => LOW_SPACE,
            Health::Full => 0,
        };
        self.affected += 1;
        free_space
    }

    fn names(&self, folder: Ino) -> Result<&BTreeMap<OsString, Ino>, Refusal> {
        let absent = if self.files.contains_key(&folder) { Refusal::IsNotAFolder } else { Refusal::NotFound };
        self.folders.get(&folder).ok_or(absent)
    }

    /// The names of a folder for a change. The first change after a sync saves all names as of that sync.
    fn names_mut(&mut self, folder: Ino) -> Result<&mut BTreeMap<OsString, Ino>, Refusal> {
        if self.synced.is_none() {
            self.synced = Some(self.folders.clone());
        }
        self.folders.get_mut(&folder).ok_or(Refusal::NotFound)
    }

    fn file_mut(&mut self, ino: Ino) -> Result<&mut File, Refusal> {
        let absent = if self.folders.contains_key(&ino) { Refusal::IsAFolder } else { Refusal::NotFound };
        self.files.get_mut(&ino).ok_or(absent)
    }

    fn may_change(&mut self, grows: bool) -> Result<(), Refusal> {
        match self.health {
            Health::ReadOnly => Err(self.refuse(Refusal::ReadOnly)),
            Health::Full if grows => Err(self.refuse(Refusal::Full)),
            Health::Sound | Health::Low | Health::Full | Health::Fails => Ok(()),
        }
    }

    fn refuse(&mut self, refusal: Refusal) -> Refusal {
        self.affected += 1;
        refusal
    }

    /// Removes files that are not open and have no name, neither now nor after a power loss.
    fn forget_nameless(&mut self) {
        let all = self.folders.values().chain(self.synced.iter().flat_map(BTreeMap::values));
        let named: BTreeSet<Ino> = all.flat_map(BTreeMap::values).copied().collect();
        self.files.retain(|ino, file| file.open > 0 || named.contains(ino));
        self.modes.retain(|ino, _| *ino == ROOT || self.files.contains_key(ino) || named.contains(ino));
    }
}

impl File {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.content);
        self.unsynced.push(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODE: (bool, u32) = (false, 0o644);

    fn file(store: &mut Store, name: &str) -> Ino {
        store.create(ROOT, OsStr::new(name), MODE).unwrap().ino
    }

    fn content(store: &Store, name: &str) -> Option<Vec<u8>> {
        let found = store.lookup(ROOT, OsStr::new(name)).ok()?;
        Some(store.read(found.ino, 0, 100).unwrap().to_vec())
    }

    #[test]
    fn only_synced_data_survives_a_power_loss() {
        let mut store = Store::new();
        let a = file(&mut store, "a");
        let b = file(&mut store, "b");
        store.write(a, 0, b"first").unwrap();
        store.write(b, 0, b"other").unwrap();
        store.sync(a).unwrap();
        store.write(a, 3, b"second").unwrap();
        store.resize(a, 2).unwrap();
        store.write(a, 4, b"x").unwrap();
        assert_eq!(content(&store, "a").unwrap(), b"fi\0\0x");
        assert_eq!(store.lose_power(|| false), 4, "three changes of a, one of b");
        assert_eq!(content(&store, "a").unwrap(), b"first");
        assert_eq!(content(&store, "b").unwrap(), b"", "the name was there when a was synced");
        assert_eq!(store.lose_power(|| false), 0);
    }

    #[test]
    fn names_are_durable_after_the_next_sync() {
        let mut store = Store::new();
        let a = file(&mut store, "a");
        store.write(a, 0, b"old").unwrap();
        store.sync(a).unwrap();
        let new = file(&mut store, "new");
        store.write(new, 0, b"new").unwrap();
        store.rename((ROOT, OsStr::new("new")), (ROOT, OsStr::new("a"))).unwrap();
        assert_eq!(content(&store, "a").unwrap(), b"new");
        assert_eq!(store.lose_power(|| false), 2, "the names and the write");
        assert_eq!(content(&store, "a").unwrap(), b"old");
        assert_eq!(content(&store, "new"), None);
        store.remove(ROOT, OsStr::new("a"), false).unwrap();
        store.sync(ROOT).unwrap();
        store.lose_power(|| false);
        assert_eq!(content(&store, "a"), None);
    }

    #[test]
    fn each_unsynced_write_may_survive_separately() {
        let mut store = Store::new();
        let a = file(&mut store, "a");
        store.sync(ROOT).unwrap();
        store.write(a, 0, b"aa").unwrap();
        store.write(a, 2, b"bb").unwrap();
        store.write(a, 4, b"cc").unwrap();
        let mut keeps = [false, true, true].into_iter();
        assert_eq!(store.lose_power(|| keeps.next().unwrap()), 1);
        assert_eq!(content(&store, "a").unwrap(), b"\0\0bbcc");
    }

    #[test]
    fn a_deleted_file_exists_while_it_is_open() {
        let mut store = Store::new();
        let a = file(&mut store, "a");
        store.open(a).unwrap();
        store.write(a, 0, b"text").unwrap();
        store.remove(ROOT, OsStr::new("a"), false).unwrap();
        store.sync(ROOT).unwrap();
        assert_eq!(store.read(a, 1, 2).unwrap(), b"ex");
        store.close(a);
        store.sync(ROOT).unwrap();
        assert_eq!(store.read(a, 0, 1), Err(Refusal::NotFound));
    }

    #[test]
    fn a_disk_fault_rejects_and_counts_operations() {
        let mut store = Store::new();
        let a = file(&mut store, "a");
        store.write(a, 0, b"text").unwrap();
        store.health = Health::Full;
        assert_eq!(store.write(a, 3, b"xy"), Err(Refusal::Full));
        assert_eq!(store.create(ROOT, OsStr::new("b"), MODE), Err(Refusal::Full));
        store.write(a, 2, b"xy").unwrap();
        store.sync(a).unwrap();
        store.health = Health::ReadOnly;
        assert_eq!(store.write(a, 0, b"x"), Err(Refusal::ReadOnly));
        assert_eq!(store.sync(a), Err(Refusal::ReadOnly));
        store.health = Health::Fails;
        assert_eq!(store.write(a, 0, b"z"), Err(Refusal::Failed));
        assert_eq!(store.sync(a), Err(Refusal::Failed));
        assert_eq!((store.free_space(), store.affected), (CAPACITY, 6));
        store.health = Health::Full;
        assert_eq!((store.free_space(), store.affected), (0, 7));
        store.lose_power(|| false);
        assert_eq!(content(&store, "a").unwrap(), b"texy");
    }

    #[test]
    fn directories_contain_their_entries() {
        let mut store = Store::new();
        let folder = store.create(ROOT, OsStr::new("f"), (true, 0o755)).unwrap().ino;
        store.create(folder, OsStr::new("a"), MODE).unwrap();
        assert_eq!(store.remove(ROOT, OsStr::new("f"), true), Err(Refusal::NotEmpty));
        assert_eq!(store.remove(ROOT, OsStr::new("f"), false), Err(Refusal::IsAFolder));
        assert_eq!(store.create(folder, OsStr::new("a"), MODE), Err(Refusal::Exists));
        assert_eq!(store.list(folder).unwrap().len(), 1);
        store.remove(folder, OsStr::new("a"), false).unwrap();
        store.remove(ROOT, OsStr::new("f"), true).unwrap();
        assert_eq!(store.list(folder), Err(Refusal::NotFound));
    }
}
