//! Names the backups in a directory, and deletes old ones.
//!
//! The name of a backup contains its [`Origin`], and a backup displaces only those of the same origin.
//! Neither a cluster that was created by mistake nor old masters that return after a restore may delete the
//! backups of the real cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use jiff::{Timestamp, fmt::strtime::BrokenDownTime};
use mesarch_types::ClusterId;

/// Beginning of the name of a backup. The alphabetical order is that of the times.
const NAME: &str = "mesarch-%Y%m%dT%H%M%S%.3fZ";
/// End of the name of a backup that is being written.
pub(super) const UNFINISHED: &str = ".unfinished";
/// Time without a change after which the command that wrote an unfinished backup has certainly ended.
const ABANDONED_AFTER: Duration = Duration::from_secs(60 * 60);

/// The cluster from which a backup was saved.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) cluster: ClusterId,
    pub(super) incarnation: u64,
}

/// The path for a backup that is saved now.
pub(super) fn new_path(directory: &Path, origin: Origin) -> PathBuf {
    directory.join(format!("{}{}", Timestamp::now().strftime(NAME), suffix(origin)))
}

fn suffix(Origin { cluster, incarnation }: Origin) -> String {
    format!("-{cluster}-{incarnation}.snapshot")
}

/// The backups of `origin` in a directory, oldest first. Omits those with a time in the future: a wrong clock
/// has named them, and they would displace newer ones.
pub(super) fn list(directory: &Path, origin: Origin) -> Result<Vec<PathBuf>> {
    let mut backups = files(directory, |rest| rest == suffix(origin))?;
    let now = new_path(directory, origin);
    backups.retain(|backup| *backup <= now);
    backups.sort();
    Ok(backups)
}

/// Deletes all but the last `keep` of these backups.
pub(super) fn delete_oldest(backups: &[PathBuf], keep: usize) -> Result<()> {
    for path in backups.iter().rev().skip(keep) {
        delete(path)?;
    }
    Ok(())
}

/// Deletes the files of commands that were killed.
pub(super) fn delete_abandoned(directory: &Path) -> Result<()> {
    let age = |path: &Path| path.metadata().ok()?.modified().ok()?.elapsed().ok();
    let unfinished = files(directory, |rest| rest.ends_with(UNFINISHED))?;
    for path in &unfinished {
        if age(path) > Some(ABANDONED_AFTER) {
            delete(path)?;
        }
    }
    Ok(())
}

/// The files whose names begin like [`NAME`], and continue with a text that `is_wanted` accepts.
fn files(directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("cannot list the directory {}", directory.display()))?;
    let matching = entries.flatten().filter(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Ok((time, length)) = BrokenDownTime::parse_prefix(NAME, &name) else { return false };
        time.to_datetime().is_ok() && name.get(length..).is_some_and(&is_wanted)
    });
    Ok(matching.map(|entry| entry.path()).collect())
}

fn delete(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        // Another command was faster.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        deleted => deleted.with_context(|| format!("cannot delete {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn only_old_backups_and_abandoned_files_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let ours = Origin { cluster: ClusterId([1; 16]), incarnation: 1 };
        let theirs = Origin { cluster: ClusterId([2; 16]), ..ours };
        let restored = Origin { incarnation: 2, ..ours };
        let name = |day: &str, origin, end: &str| format!("mesarch-{day}T000000.000Z{}{end}", suffix(origin));
        let now = SystemTime::now();
        let long_ago = SystemTime::UNIX_EPOCH;
        let table = [
            (new_path(directory.path(), ours).display().to_string(), now, true),
            (name("29990101", ours, ""), now, true),
            (name("20200101", ours, ""), long_ago, false),
            (name("20200101", theirs, ""), long_ago, true),
            (name("20200101", restored, ""), long_ago, true),
            (name("20200101", ours, ".gz"), long_ago, true),
            ("mesarch-before-upgrade.snapshot".to_owned(), long_ago, true),
            (name("20200101", ours, "Ab3.unfinished"), long_ago, false),
            (name("20200102", ours, "Ab3.unfinished"), now, true),
        ];
        for (name, modified, _) in &table {
            fs::File::create(directory.path().join(name)).unwrap().set_modified(*modified).unwrap();
        }
        delete_abandoned(directory.path()).unwrap();
        delete_oldest(&list(directory.path(), ours).unwrap(), 1).unwrap();
        for (name, _, stays) in table {
            assert_eq!(directory.path().join(&name).exists(), stays, "{name}");
        }
    }
}
