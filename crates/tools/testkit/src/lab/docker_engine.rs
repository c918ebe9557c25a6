//! A real Docker Engine that belongs to a test.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{network, run_command};
use crate::{DEADLINE, wait_for};

/// Shell command that mounts an empty `/run` and then executes its arguments.
const WITH_EMPTY_RUN: &str = r#"mount -t tmpfs run /run && exec "$0" "$@""#;
/// Interval at which [`DockerEngine::shut_down`] checks the end of the daemon.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// A `dockerd` with `data/`, `docker.sock` and `docker.log` in a folder that the caller owns.
///
/// The daemon ends when the value is dropped, or when the thread that started the daemon ends. Its containers
/// end too, unless it has the flag `--live-restore`. If the test panics, the log is printed.
#[derive(Debug)]
pub struct DockerEngine {
    /// Additional flags for the next start of the daemon.
    pub flags: Vec<&'static str>,
    folder: PathBuf,
    node: Option<usize>,
    daemon: Option<Child>,
}

impl DockerEngine {
    /// Creates a stopped engine that shares the network and the mounts of the caller.
    pub fn new(folder: &Path) -> Self {
        Self { flags: Vec::new(), folder: folder.to_owned(), node: None, daemon: None }
    }

    /// Creates a stopped engine on a node of the private [`network`]. The daemon gets an empty `/run` at each
    /// start, so `--live-restore` does not work.
    pub fn on_node(folder: &Path, node: usize) -> Self {
        Self { flags: Vec::new(), folder: folder.to_owned(), node: Some(node), daemon: None }
    }

    /// Returns the flag that makes an agent use this engine.
    pub fn agent_flag(&self) -> String {
        self.path_flag("docker-socket", "docker.sock")
    }

    /// Returns the flag that makes `docker` use this engine.
    pub fn host_flag(&self) -> String {
        format!("--host=unix://{}", self.folder.join("docker.sock").display())
    }

    /// Runs `docker` with these arguments and returns its standard output.
    pub fn docker(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let host = self.host_flag();
        let mut words = vec!["docker", host.as_str()];
        words.extend_from_slice(arguments);
        run_command(&words, "")
    }

    /// Starts the daemon and waits until it answers.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        self.spawn()?;
        self.wait_until_ready().await
    }

    /// Starts the daemon without waiting for it.
    pub fn spawn(&mut self) -> anyhow::Result<()> {
        ensure!(!self.is_running(), "the Docker Engine is already running");

        // Each program executes the next one, so the child process becomes the daemon.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM"]);
        if let Some(node) = self.node {
            // Unlike `ip netns exec`, `nsenter` keeps the mounts of the control groups.
            command.arg("nsenter").arg(format!("--net=/run/netns/{}", network::namespace(node)));
            command.args(["unshare", "--mount", "sh", "-c", WITH_EMPTY_RUN, "dockerd"]);
        } else {
            // The default paths are in `/run`, which other engines share.
            command
                .arg("dockerd")
                .args([self.path_flag("exec-root", "exec"), self.path_flag("pidfile", "pid")]);
        }
        command.args([self.path_flag("data-root", "data"), self.host_flag()]).args(&self.flags);

        let log = File::options().create(true).append(true).open(self.log_path())?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.daemon = Some(command.spawn().context("cannot start a Docker Engine")?);
        Ok(())
    }

    /// Waits until the daemon answers. After [`DEADLINE`], returns an error with the daemon's log.
    pub async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let mut version = tokio::process::Command::new("docker");
        version.arg(self.host_flag()).arg("version").kill_on_drop(true);
        let ready = wait_for("the Docker Engine to answer", async || {
            version.output().await.ok()?.status.success().then_some(())
        });
        ready.await.with_context(|| self.log())
    }

    /// Sends a signal to the daemon, unless it has ended.
    pub fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        if self.is_running()
            && let Some(daemon) = &self.daemon
        {
            kill_process(Pid::from_child(daemon), signal).context("cannot signal a Docker Engine")?;
        }
        Ok(())
    }

    /// Sends SIGTERM and waits until the daemon has ended, at most for [`DEADLINE`].
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)?;
        wait_for("the Docker Engine to end", async || (!self.is_running()).then_some(())).await
    }

    /// Blocking form of [`stop`](Self::stop) for destructors. Also ends a paused daemon, and ignores errors.
    pub fn shut_down(&mut self) {
        // SIGKILL would leave the containers running.
        let _ = self.signal(Signal::TERM);
        let _ = self.signal(Signal::CONT);

        let began = Instant::now();
        while self.is_running() && began.elapsed() < DEADLINE {
            std::thread::sleep(POLL_EVERY);
        }
    }

    fn is_running(&mut self) -> bool {
        self.daemon.as_mut().is_some_and(|daemon| matches!(daemon.try_wait(), Ok(None)))
    }

    fn path_flag(&self, name: &str, file: &str) -> String {
        format!("--{name}={}", self.folder.join(file).display())
    }

    fn log_path(&self) -> PathBuf {
        self.folder.join("docker.log")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }
}

impl Drop for DockerEngine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- dockerd\n{}", self.log());
        }
        self.shut_down();
    }
}
