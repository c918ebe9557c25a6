//! Keeps the leader's last list of the images that no stack needs.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

const FILE: &str = "obsolete-images";

/// The file with the names of obsolete images. Executors read it when a pull needs room, and the agent when
/// no leader answers.
#[derive(Clone, Debug)]
pub struct ObsoleteRecord {
    directory: PathBuf,
}

impl ObsoleteRecord {
    /// Returns the record of an agent.
    pub fn of(work_dir: &Path) -> Self {
        Self { directory: work_dir.join("meta") }
    }

    /// Returns the names, or none if the file cannot be read. Blocking.
    pub fn read(&self) -> BTreeSet<String> {
        let text = fs::read_to_string(self.directory.join(FILE)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Stores and returns an answer of the leader. Without one, returns the last answer. Blocking.
    pub fn update(&self, answer: Option<BTreeSet<String>>) -> BTreeSet<String> {
        let last = self.read();
        let Some(names) = answer else { return last };

        // A full disk must not prevent deletions.
        if names != last
            && let Err(error) = self.write(&names)
        {
            tracing::debug!(%error, "cannot record the obsolete images");
        }
        names
    }

    fn write(&self, names: &BTreeSet<String>) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let mut file = NamedTempFile::new_in(&self.directory)?;
        for name in names {
            writeln!(file, "{name}")?;
        }
        file.persist(self.directory.join(FILE))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_leader_its_last_answer_counts() {
        let dir = tempfile::tempdir().unwrap();
        let record = ObsoleteRecord::of(dir.path());
        assert!(record.update(None).is_empty());

        for names in [BTreeSet::from(["app:1".to_owned(), "app:2".to_owned()]), BTreeSet::new()] {
            assert_eq!(record.update(Some(names.clone())), names);
            assert_eq!(record.update(None), names);
        }
    }
}
