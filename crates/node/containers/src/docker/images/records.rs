//! The files that say which images this agent has pulled. Executors and the agent use them at the same time.
//! All functions block.
//!
//! `pulled/ID` lists the names that pulls have given to an image, and its time of change is the last use.
//! `pulls/` has a locked file for each pull in progress. If the executor dies after the daemon has finished,
//! the agent completes the record from it. `readers/ID` lists the owners that have proved that they may read
//! an image.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

/// The tags and digests of an image, as the daemon spells them.
pub(super) type Names = BTreeSet<String>;

/// The directory of the records.
#[derive(Clone, Debug)]
pub(super) struct Records(PathBuf);

/// An image that this agent has pulled.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) id: String,
    pub(super) names: Names,
    pub(super) last_use: SystemTime,
}

/// A pull that has begun.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pull {
    pub(super) name: String,
    /// All images of the daemon before the pull, by id.
    pub(super) before: BTreeMap<String, Names>,
}

impl Records {
    pub(super) fn of(work_dir: &Path) -> Self {
        Self(work_dir.join("meta").join("docker-images"))
    }

    fn pulled(&self) -> PathBuf {
        self.0.join("pulled")
    }

    fn pulls(&self) -> PathBuf {
        self.0.join("pulls")
    }

    fn readers_file(&self, id: &str) -> PathBuf {
        self.0.join("readers").join(id)
    }

    pub(super) fn readers(&self, id: &str) -> io::Result<Vec<String>> {
        Ok(fs::read_to_string(self.readers_file(id))?.lines().map(str::to_owned).collect())
    }

    /// The file is not synced, because the next start replaces a lost line.
    pub(super) fn add_reader(&self, id: &str, reader: &str) -> io::Result<()> {
        fs::create_dir_all(self.0.join("readers"))?;
        let mut file = File::options().create(true).append(true).open(self.readers_file(id))?;
        file.write_all(format!("{reader}\n").as_bytes())
    }

    /// Records a pull until the result is dropped.
    pub(super) fn begin(&self, pull: &Pull) -> io::Result<NamedTempFile> {
        fs::create_dir_all(self.pulls())?;
        let mut file = NamedTempFile::new_in(self.pulls())?;
        flock(file.as_file(), FlockOperation::LockExclusive)?;
        file.write_all(&serde_json::to_vec(pull)?)?;
        file.as_file().sync_all()?;
        File::open(self.pulls())?.sync_all()?;
        Ok(file)
    }

    /// Returns the pulls whose executors have died, each with its file. An incomplete file has no pull.
    pub(super) fn abandoned(&self) -> Vec<(PathBuf, Option<Pull>)> {
        files(&self.pulls()).into_iter().filter_map(read_abandoned_pull).collect()
    }

    /// Records the names that a pull has added to an image, unless the image belongs to somebody else.
    pub(super) fn complete(&self, pull: &Pull, id: &str, names: &Names) -> io::Result<()> {
        let path = self.pulled().join(id);
        let before = pull.before.get(id);
        if before.is_some() && !path.exists() {
            return Ok(());
        }

        let added = names.iter().filter(|name| before.is_none_or(|before| !before.contains(*name)));
        let lines: String = added.map(|name| format!("{name}\n")).collect();

        fs::create_dir_all(self.pulled())?;
        let mut file = File::options().create(true).append(true).open(path)?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()?;
        File::open(self.pulled())?.sync_all()
    }

    /// Returns all records, the least recently used first.
    pub(super) fn all(&self) -> Vec<Record> {
        let mut records: Vec<Record> =
            files(&self.pulled()).iter().filter_map(|path| read_record(path)).collect();
        records.sort_by_key(|record| record.last_use);
        records
    }

    /// Records a use of an image, and prevents its deletion while the result is open. Waits for a deletion in
    /// progress.
    pub(super) fn lock_for_use(&self, id: &str) -> io::Result<File> {
        let file = File::open(self.pulled().join(id))?;
        flock(&file, FlockOperation::LockShared)?;
        file.set_modified(SystemTime::now())?;
        Ok(file)
    }

    /// Delays all uses of an image while the result is open. Returns `None` if the image is locked, or was
    /// used since `record` was read.
    pub(super) fn lock_for_deletion(&self, record: &Record) -> Option<File> {
        let file = File::open(self.pulled().join(&record.id)).ok()?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
        let last_use = file.metadata().ok()?.modified().ok()?;
        if last_use == record.last_use { Some(file) } else { None }
    }

    pub(super) fn forget(&self, id: &str) -> io::Result<()> {
        // Only the images of teams have this file.
        let _ = fs::remove_file(self.readers_file(id));
        fs::remove_file(self.pulled().join(id))
    }
}

/// Reads a file of `pulls/`. Returns `None` while its executor holds the lock.
fn read_abandoned_pull(path: PathBuf) -> Option<(PathBuf, Option<Pull>)> {
    let file = File::open(&path).ok()?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
    let pull = serde_json::from_slice(&fs::read(&path).ok()?).ok();
    Some((path, pull))
}

fn read_record(path: &Path) -> Option<Record> {
    Some(Record {
        id: path.file_name()?.to_str()?.to_owned(),
        names: fs::read_to_string(path).ok()?.lines().map(str::to_owned).collect(),
        last_use: path.metadata().ok()?.modified().ok()?,
    })
}

fn files(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Names {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn pull(before: &[(&str, &[&str])]) -> Pull {
        let before = before.iter().map(|(id, known)| ((*id).to_owned(), names(known))).collect();
        Pull { name: "app".to_owned(), before }
    }

    #[test]
    fn a_pull_claims_only_what_it_has_added() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::of(dir.path());
        records.complete(&pull(&[("old", &["app:0"])]), "old", &names(&["app:0", "app:1"])).unwrap();
        assert!(records.all().is_empty());
        records.complete(&pull(&[]), "new", &names(&["app:2"])).unwrap();
        let second = pull(&[("new", &["app:2", "app:keep"])]);
        records.complete(&second, "new", &names(&["app:2", "app:keep", "app:3"])).unwrap();
        assert_eq!(records.all()[0].names, names(&["app:2", "app:3"]));
    }

    #[test]
    fn only_the_pull_of_a_dead_executor_is_abandoned() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::of(dir.path());
        drop(records.begin(&pull(&[])).unwrap());
        let running = records.begin(&pull(&[])).unwrap();
        assert!(records.abandoned().is_empty());
        let (file, _) = running.keep().unwrap();
        flock(&file, FlockOperation::Unlock).unwrap();
        assert_eq!(records.abandoned()[0].1.as_ref().unwrap().name, "app");
    }

    #[test]
    fn a_start_prevents_the_deletion_of_its_image() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::of(dir.path());
        records.complete(&pull(&[]), "id", &names(&["app:1"])).unwrap();
        File::open(records.pulled().join("id")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let earlier = records.all().remove(0);
        let lock = records.lock_for_use("id").unwrap();
        assert!(records.lock_for_deletion(&records.all()[0]).is_none());
        flock(&lock, FlockOperation::Unlock).unwrap();
        assert!(records.lock_for_deletion(&earlier).is_none());
        assert!(records.lock_for_deletion(&records.all()[0]).is_some());
    }
}
