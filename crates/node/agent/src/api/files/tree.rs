//! Resolves virtual paths to files in sandboxes, and opens them without leaving the sandbox.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
};

use mesarch_agent_core::Run;
use mesarch_types::AgentId;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// Number of retries if the kernel cannot resolve a path because of a concurrent rename.
const TRIES: usize = 8;

/// A sandbox and a path in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SandboxPath {
    /// Directory of all runs of an executor, relative to the work directory.
    runs: PathBuf,
    /// The container id, or `latest`.
    container: String,
    /// Path relative to the sandbox; empty for the sandbox itself.
    rest: PathBuf,
}

impl SandboxPath {
    /// The path relative to the sandbox.
    pub(super) fn rest(&self) -> &Path {
        &self.rest
    }

    /// Returns the id of the user who owns the sandbox. Root owns those of task groups and of teams' Docker
    /// containers; then the owner of the output counts. Blocking.
    pub(crate) fn owner(self, work_dir: &Path) -> io::Result<u32> {
        let sandbox = open(work_dir, &Self { rest: PathBuf::new(), ..self })?;
        match sandbox.metadata()?.uid() {
            0 => Ok(rustix::fs::statat(&sandbox, "stdout", rustix::fs::AtFlags::SYMLINK_NOFOLLOW)?.st_uid),
            user => Ok(user),
        }
    }

    /// Returns true if this is the sandbox of the run, or the latest one of its executor.
    pub(crate) fn may_be_of(&self, agent: Option<&AgentId>, run: &Run) -> bool {
        let agent = agent.map_or("", AgentId::as_str);
        let framework = run.framework.as_str();
        let executor = run.executor.as_str();
        let runs: PathBuf =
            ["slaves", agent, "frameworks", framework, "executors", executor, "runs"].iter().collect();
        self.runs == runs && (self.container == "latest" || self.container == run.container.as_str())
    }
}

/// Parses a path to a sandbox or to a file in it.
///
/// The path is either a path on disk, or starts with `/frameworks/F/executors/E/runs/C`, which refers to this
/// agent's own sandboxes. Returns `None` for all other paths.
pub(super) fn find(work_dir: &Path, agent: Option<&AgentId>, path: &str) -> Option<SandboxPath> {
    let work_dir: Vec<&str> = plain_parts(work_dir.to_str()?)?;
    let parts = plain_parts(path)?;
    let (agent, below) = match parts.strip_prefix(&work_dir[..]) {
        Some(["slaves", agent, below @ ..]) => ((*agent).to_owned(), below),
        _ => (agent?.to_string(), &parts[..]),
    };
    let ["frameworks", framework, "executors", executor, "runs", container, rest @ ..] = below else {
        return None;
    };

    let runs = ["slaves", &agent, "frameworks", framework, "executors", executor, "runs"];
    let runs = runs.iter().collect();
    let rest = rest.iter().collect();
    Some(SandboxPath { runs, container: (*container).to_owned(), rest })
}

/// Maximum length of a path in bytes, as in the kernel. Directory listings repeat the path for each entry.
const PATH_BYTES_MAX: usize = 4096;

/// Splits a path into its components. Returns `None` if the path contains `..` or is too long.
fn plain_parts(path: &str) -> Option<Vec<&str>> {
    if path.len() > PATH_BYTES_MAX {
        return None;
    }
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if !path.starts_with('/') || parts.iter().any(|part| *part == ".." || part.contains('\0')) {
        return None;
    }
    Some(parts)
}

/// Opens a file for reading. Does not wait for a writer if the file is a pipe. Blocking.
///
/// Each component is opened relative to the previous one, and the kernel ensures that the path does not leave
/// that directory. Symbolic links within the sandbox are followed, and links to other places are refused,
/// even if a task changes files at the same time.
///
/// # Errors
/// Returns the error of the system call; `EXDEV` if the path leaves the sandbox.
pub(super) fn open(work_dir: &Path, location: &SandboxPath) -> io::Result<File> {
    let root = File::open(work_dir)?;
    let runs = beneath(&root, &location.runs, OFlags::DIRECTORY, ResolveFlags::NO_SYMLINKS)?;
    let sandbox = beneath(&runs, Path::new(&location.container), OFlags::DIRECTORY, ResolveFlags::empty())?;
    if location.rest.as_os_str().is_empty() {
        return Ok(sandbox.into());
    }
    beneath(&sandbox, &location.rest, OFlags::empty(), ResolveFlags::empty()).map(File::from)
}

/// Like [`open`], for a path in the directory of a persistent volume.
pub(super) fn open_in_volume(volume: &Path, path: &Path) -> io::Result<File> {
    beneath(File::open(volume)?, &Path::new(".").join(path), OFlags::empty(), ResolveFlags::empty())
        .map(File::from)
}

fn beneath(folder: impl AsFd, path: &Path, kind: OFlags, further: ResolveFlags) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC | kind;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | further;
    let mut tries = 0;
    loop {
        match openat2(folder.as_fd(), path, flags, Mode::empty(), resolve) {
            Err(rustix::io::Errno::AGAIN) if tries < TRIES => tries += 1,
            opened => return Ok(opened?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Read, os::unix::fs::symlink};

    use super::*;

    fn location(runs: &str, container: &str, rest: &str) -> Option<SandboxPath> {
        Some(SandboxPath { runs: runs.into(), container: container.into(), rest: rest.into() })
    }

    #[test]
    fn paths_are_those_of_sandboxes() {
        let agent = AgentId::from("S1");
        let runs = "slaves/S1/frameworks/F/executors/e/runs";
        let older = "slaves/S0/frameworks/F/executors/e/runs";
        let table = [
            ("/w/d/slaves/S1/frameworks/F/executors/e/runs/c", location(runs, "c", "")),
            ("/w/d/slaves/S0/frameworks/F/executors/e/runs/c/a/b", location(older, "c", "a/b")),
            ("/frameworks/F/executors/e/runs/latest/stdout", location(runs, "latest", "stdout")),
            ("//frameworks/F/executors/./e/runs/c/", location(runs, "c", "")),
            ("/frameworks/F/executors/e/runs/c/../../x", None),
            ("/frameworks/../executors/e/runs/c", None),
            ("/frameworks/F/executors/e/runs", None),
            ("frameworks/F/executors/e/runs/c", None),
            ("/w/d/meta/runs/c", None),
            ("/etc/passwd", None),
            ("/w/d", None),
            ("/", None),
            ("", None),
        ];
        for (path, expect) in table {
            assert_eq!(find(Path::new("/w/d"), Some(&agent), path), expect, "{path}");
        }
        assert_eq!(find(Path::new("/w/d"), None, "/frameworks/F/executors/e/runs/c"), None);
    }

    #[test]
    fn a_sandbox_belongs_only_to_its_own_run() {
        let run = Run { framework: "F".into(), executor: "e".into(), container: "c".into() };
        for (runs, container, expect) in [
            ("slaves/S1/frameworks/F/executors/e/runs", "c", true),
            ("slaves/S1/frameworks/F/executors/e/runs", "latest", true),
            ("slaves/S1/frameworks/F/executors/e/runs", "other", false),
            ("slaves/S1/frameworks/F/executors/other/runs", "latest", false),
            ("slaves/S1/frameworks/other/executors/e/runs", "c", false),
            ("slaves/S0/frameworks/F/executors/e/runs", "c", false),
        ] {
            let sandbox = location(runs, container, "").expect("a sandbox");
            assert_eq!(sandbox.may_be_of(Some(&"S1".into()), &run), expect, "{sandbox:?}");
        }
    }

    /// Returns the content of a file, or the error number.
    fn shown(work_dir: &Path, path: &str) -> Result<String, Option<i32>> {
        let location = find(work_dir, Some(&"S1".into()), path).expect("a place");
        let mut text = String::new();
        let read = open(work_dir, &location).and_then(|mut file| file.read_to_string(&mut text));
        read.map(|_| text).map_err(|error| error.raw_os_error())
    }

    #[test]
    fn nothing_leads_out_of_a_sandbox() {
        let dir = tempfile::tempdir().expect("a folder");
        let work_dir = dir.path();
        let runs = work_dir.join("slaves/S1/frameworks/F/executors/e/runs");
        let sandbox = runs.join("c");
        fs::create_dir_all(sandbox.join("logs/v1")).expect("folders");
        fs::write(work_dir.join("secret"), "secret").expect("a file");
        fs::write(sandbox.join("logs/v1/out"), "out").expect("a file");
        symlink("c", runs.join("latest")).expect("a link");
        symlink("../../../../../../..", runs.join("away")).expect("a link");
        symlink("v1", sandbox.join("logs/current")).expect("a link");
        symlink("/etc/passwd", sandbox.join("absolute")).expect("a link");
        symlink("../../../../../../../../secret", sandbox.join("relative")).expect("a link");
        symlink("/proc/self/environ", sandbox.join("magic")).expect("a link");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            sandbox.join("pipe"),
            rustix::fs::FileType::Fifo,
            Mode::RUSR | Mode::WUSR,
            0,
        )
        .expect("a pipe");
        let base = "/frameworks/F/executors/e/runs";
        assert_eq!(shown(work_dir, &format!("{base}/c/logs/v1/out")), Ok("out".into()));
        assert_eq!(shown(work_dir, &format!("{base}/latest/logs/current/out")), Ok("out".into()));
        let out = Some(rustix::io::Errno::XDEV.raw_os_error());
        for path in ["c/absolute", "c/relative", "c/magic", "away/secret"] {
            assert_eq!(shown(work_dir, &format!("{base}/{path}")), Err(out), "{path}");
        }
        // The pipe has no writer, and the read does not wait for one.
        assert_eq!(shown(work_dir, &format!("{base}/c/pipe")), Ok(String::new()));
    }
}
