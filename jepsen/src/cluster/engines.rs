//! A real Docker Engine for each agent, in the agent's network namespace.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context;
use mesarch_testkit::{DEADLINE, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{cluster::network, workloads::service::BUSYBOX};

/// The image that each engine has.
pub(crate) const IMAGE: &str = "box";
/// Shell command that becomes an engine with its own `/run`, and with its files in the folder `$0`.
const EXEC_SCRIPT: &str =
    r#"mount -t tmpfs run /run && exec dockerd --data-root="$0/data" --host="unix://$0/docker.sock""#;
/// Shell command that gives the engine in the folder `$0` an image with the name `$2` and the program `$1`.
const IMPORT: &str = r#"tar -c -C / "${1#/}" | docker --host="unix://$0/docker.sock" import - "$2""#;
/// Interval at which the end of the engines is checked.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The engines, in the order of the agents. Dropping the value ends them and their containers.
pub(crate) struct Engines {
    daemons: Vec<Child>,
    /// Node number of the first agent.
    first_node: usize,
    folder: TempDir,
}

impl Engines {
    /// Starts the engines in the run's private network, and creates their image.
    ///
    /// # Errors
    /// Docker or the static BusyBox is missing.
    pub(crate) async fn start(masters: usize, agents: usize) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("mesarch-engines-").tempdir()?;
        let mut engines = Self { daemons: Vec::new(), first_node: masters, folder };

        for agent in 0..agents {
            fs::create_dir(engines.folder(agent))?;
            let daemon = engines.spawn(agent)?;
            engines.daemons.push(daemon);
        }

        for agent in 0..agents {
            engines.import(agent).await?;
        }
        Ok(engines)
    }

    /// The flag that each agent needs, by node name.
    pub(crate) fn flags(&self) -> Vec<(String, String)> {
        let flag = |agent: usize| format!("--docker-socket={}/docker.sock", self.folder(agent).display());
        (0..self.daemons.len()).map(|agent| (format!("agent-{}", agent + 1), flag(agent))).collect()
    }

    /// Sends a signal to an engine, unless it has ended.
    pub(crate) fn signal(&mut self, agent: usize, signal: Signal) -> anyhow::Result<()> {
        let daemon = &mut self.daemons[agent];
        if is_running(daemon) {
            kill_process(Pid::from_child(daemon), signal).context("cannot signal a Docker Engine")?;
        }
        Ok(())
    }

    /// Starts an engine again that has received SIGTERM.
    pub(crate) async fn start_again(&mut self, agent: usize) -> anyhow::Result<()> {
        let daemon = &mut self.daemons[agent];
        wait_for("a Docker Engine to end", async || (!is_running(daemon)).then_some(())).await?;
        self.daemons[agent] = self.spawn(agent)?;
        Ok(())
    }

    fn folder(&self, agent: usize) -> PathBuf {
        self.folder.path().join(agent.to_string())
    }

    fn log(&self, agent: usize) -> PathBuf {
        self.folder(agent).join("docker.log")
    }

    /// The engine ends with the calling thread. Unlike `ip netns exec`, `nsenter` keeps the mounts of the
    /// control groups.
    fn spawn(&self, agent: usize) -> anyhow::Result<Child> {
        let log = File::create(self.log(agent))?;
        let namespace = format!("--net=/run/netns/{}", network::name(self.first_node + agent));
        let mut command = Command::new("setpriv");
        command.args([
            "--pdeathsig",
            "TERM",
            "nsenter",
            &namespace,
            "unshare",
            "--mount",
            "sh",
            "-c",
            EXEC_SCRIPT,
        ]);
        command.arg(self.folder(agent)).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        command.spawn().context("cannot start a Docker Engine")
    }

    /// Creates the image as soon as the engine answers.
    async fn import(&self, agent: usize) -> anyhow::Result<()> {
        let mut command = tokio::process::Command::new("sh");
        command.args(["-c", IMPORT]).arg(self.folder(agent)).args([BUSYBOX, IMAGE]).kill_on_drop(true);
        let imported = wait_for("an image in a new Docker Engine", async || {
            command.output().await.ok()?.status.success().then_some(())
        });
        imported.await.with_context(|| fs::read_to_string(self.log(agent)).unwrap_or_default())
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        for agent in 0..self.daemons.len() {
            // SIGKILL would leave the containers running. Errors have no remedy here.
            let _ = self.signal(agent, Signal::TERM);
            let _ = self.signal(agent, Signal::CONT);
        }

        let began = Instant::now();
        while self.daemons.iter_mut().any(is_running) && began.elapsed() < DEADLINE {
            std::thread::sleep(POLL_EVERY);
        }
    }
}

fn is_running(daemon: &mut Child) -> bool {
    matches!(daemon.try_wait(), Ok(None))
}
