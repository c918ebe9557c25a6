//! Files in the agent's work directory.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

use crate::environment::PATH;

/// Size of the blocks in which the kernel counts the space of a file.
const BLOCK_BYTES: u64 = 512;
/// File with the identity of an executor or monitor, written by that process.
pub const PROCESS: &str = "process";
/// Folder in the work directory with the key and the certificates.
pub const SECURITY_FOLDER: &str = "security";
/// Socket in [`SECURITY_FOLDER`] to which built-in executors reconnect. It exists only with security.
pub const EXECUTOR_SOCKET: &str = "executors.socket";

/// Directories with the identities of the runs' processes.
pub fn runs_meta(work_dir: &Path) -> PathBuf {
    work_dir.join("meta").join("runs")
}

/// Directory with the caches for fetched files.
pub fn fetch_caches(work_dir: &Path) -> PathBuf {
    work_dir.join("fetch")
}

/// Deletes a directory with everything in it, except mounted file systems. Blocking.
///
/// Tasks can nest directories so deeply that a recursive function would overflow its stack. The program `rm`
/// can delete them.
pub fn delete_tree(path: &Path) -> io::Result<()> {
    let mut rm = Command::new("rm");
    rm.args(["--recursive", "--force", "--one-file-system", "--"]).arg(path);
    let output = rm.env_clear().env("PATH", PATH).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}

/// The space of a directory with everything in it. Symbolic links are not followed, and a file with several
/// names counts once. Returns `None` if the deadline passes first. Blocking.
pub fn bytes_below(directory: &Path, deadline: Option<Instant>) -> Option<u64> {
    let mut sum = 0;
    let mut open = vec![directory.to_owned()];
    let mut linked = BTreeSet::new();
    while let Some(directory) = open.pop() {
        // The task can delete anything at any time.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return None;
            }
            let Ok(facts) = entry.metadata() else { continue };
            if facts.is_dir() || facts.nlink() == 1 || linked.insert((facts.dev(), facts.ino())) {
                sum += facts.blocks() * BLOCK_BYTES;
            }
            if facts.is_dir() {
                open.push(entry.path());
            }
        }
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, OFlags, mkdirat, openat};

    use super::*;

    #[test]
    fn all_files_below_a_directory_count_but_not_what_links_point_at() {
        let dir = tempfile::tempdir().unwrap();
        let sandbox = dir.path().join("sandbox");
        fs::create_dir_all(sandbox.join("a/b")).unwrap();
        fs::write(dir.path().join("other"), vec![1; 4 << 20]).unwrap();
        std::os::unix::fs::symlink("../other", sandbox.join("link")).unwrap();
        fs::write(sandbox.join("a/b/file"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(sandbox.join("a/b/file"), sandbox.join("same")).unwrap();
        fs::File::create(sandbox.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        let bytes = bytes_below(&sandbox, None).unwrap();
        assert!((1 << 20..2 << 20).contains(&bytes), "{bytes}");
    }

    #[test]
    #[ignore = "slow"]
    fn deeply_nested_directories_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let sandbox = dir.path().join("sandbox");
        std::fs::create_dir(&sandbox).unwrap();
        let mut inner = openat(CWD, &sandbox, OFlags::DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..15_000 {
            mkdirat(&inner, "d", Mode::RWXU).unwrap();
            inner = openat(&inner, "d", OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        delete_tree(&sandbox).unwrap();
        assert!(!sandbox.exists());
    }
}
