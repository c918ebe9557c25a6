//! Directories and files of an executor run, in the layout of Mesos.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use mesarch_agent_core::Run;
use mesarch_containers::{files::runs_meta, users};
use mesarch_types::AgentId;
use nix::unistd::User;

/// Paths that belong to one executor run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SandboxPaths {
    /// `<work_dir>/slaves/<agent>/frameworks/<fw>/executors/<ex>/runs/<container>`.
    pub(crate) sandbox: PathBuf,
    /// Directory with the file [`PROCESS`](mesarch_containers::files::PROCESS). A process can belong to the
    /// run only as long as this directory exists.
    pub(crate) meta: PathBuf,
}

impl SandboxPaths {
    pub(crate) fn new(work_dir: &Path, agent: &AgentId, run: &Run) -> Self {
        let sandbox = [
            "slaves",
            agent.as_str(),
            "frameworks",
            run.framework.as_str(),
            "executors",
            run.executor.as_str(),
            "runs",
            run.container.as_str(),
        ];
        Self { sandbox: work_dir.join(sandbox.iter().collect::<PathBuf>()), meta: run_meta(work_dir, run) }
    }

    /// Creates the directories, and the `latest` link next to the sandbox. Blocking.
    pub(crate) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.sandbox)?;
        fs::create_dir_all(&self.meta)?;
        self.point_latest()
    }

    /// Opens the files for the executor's standard output and standard error.
    pub(crate) fn outputs(&self, owner: Option<&User>) -> io::Result<(File, File)> {
        Ok((self.open_output("stdout", owner)?, self.open_output("stderr", owner)?))
    }

    fn open_output(&self, name: &str, owner: Option<&User>) -> io::Result<File> {
        let file = File::options().create(true).append(true).open(self.sandbox.join(name))?;
        if let Some(owner) = owner {
            users::give_file(&file, owner)?;
        }
        Ok(file)
    }

    /// Replaces the link atomically: a new link is created and renamed.
    fn point_latest(&self) -> io::Result<()> {
        let (Some(runs), Some(name)) = (self.sandbox.parent(), self.sandbox.file_name()) else {
            return Ok(());
        };

        let fresh = runs.join(".latest.new");
        match fs::remove_file(&fresh) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        std::os::unix::fs::symlink(name, &fresh)?;
        fs::rename(&fresh, runs.join("latest"))
    }
}

/// Returns true if `other` is another directory than `work_dir`. Returns false if `other` does not exist any
/// more, because it may have been renamed.
pub(crate) fn is_elsewhere(other: &Path, work_dir: &Path) -> bool {
    let folder = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let other = folder(other);
    other.is_some() && other != folder(work_dir)
}

/// The work directory that contains a sandbox.
pub(crate) fn work_dir_of(sandbox: &Path) -> Option<&Path> {
    const DEPTH: usize = 8;
    sandbox.ancestors().nth(DEPTH)
}

/// Directory with the identity of a run's process. The path does not contain the agent id, so a recovering
/// agent can find it.
pub(crate) fn run_meta(work_dir: &Path, run: &Run) -> PathBuf {
    runs_meta(work_dir).join(run.container.as_str())
}

/// Deletes the directory with the identity of an ended run's process.
pub(crate) fn delete_meta(meta: PathBuf) {
    if let Err(error) = fs::remove_dir_all(&meta)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %meta.display(), %error, "cannot delete the directory of an ended executor run");
    }
}

/// Ensures that no process can belong to a run any more, unless one already does. Returns true if none does.
///
/// An agent that is killed may leave a process behind that has not written its identity yet. Without the
/// directory, that process ends.
pub(crate) fn revoke_start(meta: &Path) -> bool {
    match fs::remove_dir(meta) {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use mesarch_containers::files::PROCESS;

    use super::*;

    fn run(container: &str) -> Run {
        Run { framework: "F".into(), executor: "e".into(), container: container.into() }
    }

    #[test]
    fn latest_points_at_the_newest_run() {
        let dir = tempfile::tempdir().unwrap();
        for container in ["c1", "c2"] {
            let places = SandboxPaths::new(dir.path(), &"S1".into(), &run(container));
            places.create().unwrap();
            places.create().unwrap();
            let latest = places.sandbox.parent().unwrap().join("latest");
            assert_eq!(fs::read_link(latest).unwrap(), PathBuf::from(container));
            assert!(places.outputs(None).is_ok());
        }
        let expect = dir.path().join("slaves/S1/frameworks/F/executors/e/runs/c2/stdout");
        assert!(expect.exists());
    }

    #[test]
    fn a_run_can_be_revoked_until_its_process_has_written_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let meta = SandboxPaths::new(dir.path(), &"S1".into(), &run("c1")).meta;
        assert!(revoke_start(&meta), "the agent ended before it created the directory");
        fs::create_dir_all(&meta).unwrap();
        assert!(revoke_start(&meta) && !meta.exists());
        fs::create_dir_all(&meta).unwrap();
        fs::write(meta.join(PROCESS), "1 2 boot").unwrap();
        assert!(!revoke_start(&meta) && meta.exists());
    }

    #[test]
    fn a_sandbox_belongs_to_one_work_directory_under_any_path() {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let sandbox = SandboxPaths::new(dir.path(), &"S1".into(), &run("c1")).sandbox;
        let work_dir = work_dir_of(&sandbox).unwrap();
        assert!(!is_elsewhere(work_dir, &dir.path().join(".")));
        assert!(is_elsewhere(work_dir, other.path()));
        drop(dir);
        assert!(!is_elsewhere(work_dir, other.path()));
    }
}
