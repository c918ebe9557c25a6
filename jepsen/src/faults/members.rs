//! Leadership transfers, and replacement of masters.

use std::process::Stdio;

use mesarch_client::config::CONFIG_VARIABLE;
use mesarch_testkit::wait_for;
use tokio::process::Command;

use super::{FaultContext, RunError, leading};

impl FaultContext<'_> {
    /// Asks the leader to transfer leadership, as an operator does. The request is repeated while the next leader's log
    /// lags behind.
    pub(crate) async fn transfer(&mut self, leader: usize) -> Result<String, RunError> {
        self.command("the leader to hand over", &["members", "transfer"]).await?;
        let next = leading(self.cluster, &[]).await?;
        Ok(format!(
            "{} transferred its leadership, then {} was the leader",
            self.name(leader),
            self.name(next)
        ))
    }

    /// Removes a master permanently, and adds a new one with an empty disk and a new node id. If `lives` is true, the
    /// master runs during its removal and must end by itself. Otherwise it is killed first, as if its machine were
    /// lost.
    pub(crate) async fn replace(&mut self, master: usize, lives: bool) -> Result<String, RunError> {
        let (old, number) = (self.name(master), self.cluster.node_id(master).to_string());
        if !lives {
            self.kill(master)?;
            leading(self.cluster, &[master]).await?;
        }
        self.note_end(&self.cluster.masters[master]);
        self.command(&format!("{old} to be removed"), &["members", "remove", &number]).await?;
        if lives {
            let ended = async || self.cluster.masters[master].ended();
            let ended = wait_for(&format!("the removed {old} to exit"), ended).await;
            ended.map_err(RunError::Cluster)?;
        }
        self.kill(master)?;
        self.cluster.replace_master(master).map_err(RunError::Harness)?;
        self.join(master).await?;
        self.wait_until_whole().await?;
        let how = if lives { "was removed" } else { "was lost" };
        Ok(format!("{old} {how} and replaced by {}", self.name(master)))
    }

    /// Adds a new master as a voter.
    pub(super) async fn join(&self, master: usize) -> Result<(), RunError> {
        let (new, number) = (self.name(master), self.cluster.node_id(master).to_string());
        let member = self.cluster.member(master);
        self.command(&format!("{new} to be added"), &["members", "add", &member]).await?;
        self.command(&format!("{new} to vote"), &["members", "promote", &number]).await
    }

    /// Repeats a `mesarch` command until it succeeds, because the obstacles are temporary.
    pub(super) async fn command(&self, what: &str, words: &[&str]) -> Result<(), RunError> {
        let mut said = String::new();
        let done = wait_for(what, async || {
            let ended = self.mesarch(words).output().await.ok()?;
            said = String::from_utf8_lossy(&ended.stderr).into_owned();
            ended.status.success().then_some(())
        });
        let done = done.await;
        done.map_err(|error| RunError::Cluster(error.context(said)))
    }

    /// Returns a `mesarch` command of the administrator.
    pub(super) fn mesarch(&self, words: &[&str]) -> Command {
        let mut command = Command::new(self.cluster.program());
        command.args(words).args(["--master", &self.cluster.addresses().join(",")]).kill_on_drop(true);
        command
            .envs(self.cluster.access().uses_tls().then(|| (CONFIG_VARIABLE, self.cluster.admin_config())));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}
