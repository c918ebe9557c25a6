//! Detects whether a work directory, or the disk that contains it, is a copy.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use mesarch_containers::{process::boot, users::create_private};

/// File in the work directory with its [`Origin`] when a leader last accepted the agent. One value per line.
const RECORD: &str = "meta/machine";
/// File with the boot id of the machine when the agent started last, as in Mesos.
const BOOT: &str = "meta/boot_id";
/// Directory in the work directory whose creation time is part of the [`Origin`]. The agent creates it once.
const META: &str = "meta";

/// Files that identify a machine.
///
/// A hypervisor assigns a new product UUID to a copied virtual machine, but only root can read that UUID, and
/// a container sees the one of its host. Two machines are therefore compared by the first identity that is
/// known for both.
const IDENTITIES: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"];

/// Contents of the files in [`IDENTITIES`], followed by the creation time of the directory [`META`]. Unknown
/// values are empty.
///
/// Each copy of a directory has its own creation time. An inode number is less reliable: a copy on another
/// disk can have the same one, and some file systems change it when they are mounted.
pub(crate) type Origin = [String; IDENTITIES.len() + 1];

/// Identifies this machine and the work directory.
pub(crate) fn origin(work_dir: &Path) -> Origin {
    let [uuid, id] = IDENTITIES.map(|path| fs::read_to_string(path).unwrap_or_default().trim().to_owned());
    [uuid, id, created(&work_dir.join(META)).unwrap_or_default()]
}

/// The creation time of a directory in nanoseconds, if the file system stores it.
fn created(path: &Path) -> Option<String> {
    let time = fs::metadata(path).and_then(|found| found.created()).ok()?;
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_nanos().to_string())
}

/// Records the current boot id. Returns true if the machine may have booted since the agent started last.
pub(crate) fn has_rebooted(work_dir: &Path) -> bool {
    let record = work_dir.join(BOOT);
    let recorded = fs::read_to_string(&record).unwrap_or_default();
    let current = boot().unwrap_or_default();
    if recorded == current && !current.is_empty() {
        return false;
    }

    if let Err(error) = write(&record, &current) {
        tracing::warn!(path = %record.display(), %error, "cannot record the boot id");
    }
    true
}

/// The recorded origin of a work directory, and the current one.
#[derive(Debug)]
pub(crate) struct WorkDirOrigin {
    record: PathBuf,
    recorded: Origin,
    current: Origin,
}

impl WorkDirOrigin {
    /// Reads the record in `work_dir`. `current` is the result of [`origin`].
    pub(crate) fn new(work_dir: &Path, current: Origin) -> Self {
        let record = work_dir.join(RECORD);
        let text = fs::read_to_string(&record).unwrap_or_default();
        let mut lines = text.lines().map(str::to_owned);
        let recorded = [(); IDENTITIES.len() + 1].map(|()| lines.next().unwrap_or_default());
        Self { record, recorded, current }
    }

    /// Returns true if the work directory is a copy, or if another machine used it last. Returns false if
    /// this is unknown.
    pub(crate) fn has_moved(&self) -> bool {
        let both: Vec<_> = self.recorded.iter().zip(&self.current).collect();
        let (machine, created) = both.split_at(IDENTITIES.len());
        [machine, created].into_iter().any(|pairs| {
            let known = pairs.iter().find(|(recorded, current)| !recorded.is_empty() && !current.is_empty());
            known.is_some_and(|(recorded, current)| recorded != current)
        })
    }

    /// Records that the agent belongs to this work directory on the current machine.
    pub(crate) fn store(&mut self) {
        if self.recorded == self.current {
            return;
        }
        match write(&self.record, &self.current.join("\n")) {
            Ok(()) => self.recorded.clone_from(&self.current),
            Err(error) => {
                tracing::warn!(path = %self.record.display(), %error, "cannot record the host of the work directory");
            }
        }
    }
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    let fresh = path.with_extension("new");
    create_private(&fresh)?.write_all(text.as_bytes())?;
    fs::rename(fresh, path)
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::Duration};

    use super::*;

    #[test]
    fn a_work_directory_belongs_to_the_host_that_attached_last() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("meta")).unwrap();
        let on = |uuid: &str, id: &str| WorkDirOrigin::new(dir.path(), [uuid, id, ""].map(str::to_owned));
        assert!(!on("a", "1").has_moved(), "a first start, or one after an upgrade");
        on("a", "1").store();
        for (uuid, id, has_moved) in [
            ("a", "1", false),
            ("a", "2", false),
            ("", "1", false),
            ("", "", false),
            ("b", "1", true),
            ("", "2", true),
        ] {
            assert_eq!(on(uuid, id).has_moved(), has_moved, "{uuid:?} {id:?}");
        }
        on("b", "1").store();
        assert!(on("a", "1").has_moved() && !on("b", "1").has_moved());
    }

    #[test]
    fn a_boot_is_detected_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("meta")).unwrap();
        assert!(has_rebooted(dir.path()), "the first start");
        assert!(!has_rebooted(dir.path()));
        fs::write(dir.path().join(BOOT), "another boot").unwrap();
        assert!(has_rebooted(dir.path()) && !has_rebooted(dir.path()));
    }

    #[test]
    fn a_copy_on_the_same_machine_has_moved_until_a_leader_accepts_it() {
        let dir = tempfile::tempdir().unwrap();
        let [original, copy, renamed] = ["original", "copy", "renamed"].map(|name| dir.path().join(name));
        let origin = |dir: &Path| WorkDirOrigin::new(dir, origin(dir));
        fs::create_dir_all(original.join(META)).unwrap();
        origin(&original).store();
        // The clock for creation times advances only every few milliseconds.
        std::thread::sleep(Duration::from_millis(50));
        assert!(Command::new("cp").arg("-a").args([&original, &copy]).status().unwrap().success());
        fs::rename(&original, &renamed).unwrap();
        assert!(origin(&copy).has_moved() && !origin(&renamed).has_moved());
        origin(&copy).store();
        assert!(!origin(&copy).has_moved());
    }
}
