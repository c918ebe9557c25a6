//! The `mesarch` commands of the cluster's administrator.

use std::{path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use mesarch_client::config::CONFIG_VARIABLE;
use mesarch_testkit::{Cluster, DEADLINE};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

/// Pause before a failed command is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Runs commands against all masters, with the administrator's credential if the cluster is secure.
#[derive(Clone)]
pub(crate) struct Admin {
    program: PathBuf,
    masters: String,
    config: Option<PathBuf>,
}

impl Admin {
    /// Copies the administrator's configuration from the first master's disk, which faults may damage.
    pub(crate) fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut config = None;
        if cluster.access().uses_tls() {
            let copy = cluster.dir().join("admin.toml");
            std::fs::copy(cluster.admin_config(), &copy).context("cannot copy admin.toml")?;
            config = Some(copy);
        }

        Ok(Self { program: cluster.program().to_owned(), masters: cluster.addresses().join(","), config })
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.config.is_some()
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(args).args(["--master", &self.masters]).kill_on_drop(true);
        command.envs(self.config.iter().map(|config| (CONFIG_VARIABLE, config)));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Repeats a command until it succeeds, because the obstacles are temporary. Returns its output.
    pub(crate) async fn repeat(&self, what: &str, args: &[&str]) -> anyhow::Result<String> {
        let began = Instant::now();
        loop {
            let output = self.command(args).output().await.context("cannot run the program")?;
            if output.status.success() {
                return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
            }

            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(began.elapsed() < DEADLINE, "timeout after {} s: {what}: {errors}", DEADLINE.as_secs());
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the flags with which a new `master` or `agent` joins: a new token, or none without security.
    pub(crate) async fn join_flags(&self, role: &str) -> anyhow::Result<Vec<String>> {
        if !self.is_secure() {
            return Ok(Vec::new());
        }
        let token = self.repeat("a token", &["join-token", "create", role, "--uses=1"]).await?;
        Ok(vec![format!("--join={token}")])
    }
}
