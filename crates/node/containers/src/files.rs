//! Files in the agent's work directory.

use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::environment::PATH;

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
/// Tasks can nest directories so deeply that a recursive function would overflow its stack. The program `rm` can delete
/// them.
pub fn delete_tree(path: &Path) -> io::Result<()> {
    let mut rm = Command::new("rm");
    rm.args(["--recursive", "--force", "--one-file-system", "--"]).arg(path);
    let output = rm.env_clear().env("PATH", PATH).stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, OFlags, mkdirat, openat};

    use super::*;

    #[test]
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
