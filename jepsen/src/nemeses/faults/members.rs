//! Leadership transfers, and replacement of masters.

use mesarch_testkit::wait_for;

use super::{FaultContext, RunError, wait_for_leader};

impl FaultContext<'_> {
    /// Asks the leader to transfer leadership, as an operator does. The request is repeated while the next
    /// leader's log lags behind.
    pub(crate) async fn transfer(&mut self, leader: usize) -> Result<String, RunError> {
        self.begin_step();
        self.command("the leader to hand over", &["members", "transfer"]).await?;
        let next = wait_for_leader(self.cluster, &[]).await?;
        Ok(format!(
            "{} transferred its leadership, then {} was the leader",
            self.name(leader),
            self.name(next)
        ))
    }

    /// Removes a master permanently, and adds a new one with an empty disk and a new node id. If `is_running`
    /// is true, the master runs during its removal and must end by itself. Otherwise it is killed first, as
    /// if its machine were lost.
    pub(crate) async fn replace(&mut self, master: usize, is_running: bool) -> Result<String, RunError> {
        let old = self.name(master);
        let number = self.cluster.node_id(master).to_string();

        if !is_running {
            self.kill(master)?;
            wait_for_leader(self.cluster, &[master]).await?;
        }

        self.begin_step();
        self.record_end(&self.cluster.masters[master]);
        self.command(&format!("{old} to be removed"), &["members", "remove", &number]).await?;
        if is_running {
            let ended = async || self.cluster.masters[master].ended();
            let ended = wait_for(&format!("the removed {old} to exit"), ended).await;
            ended.map_err(RunError::Cluster)?;
        }
        self.kill_process(master)?;

        self.join_successor(master).await?;
        self.wait_until_healthy().await?;
        let how = if is_running { "was removed" } else { "was lost" };
        Ok(format!("{old} {how} and replaced by {}", self.name(master)))
    }

    /// Starts a master with an empty disk in the place of one that has ended, and waits until it votes.
    pub(super) async fn join_successor(&mut self, master: usize) -> Result<(), RunError> {
        let flags = self.admin.join_flags("master").await.map_err(RunError::Cluster)?;
        self.cluster.replace_master(master, &flags).map_err(RunError::Harness)?;

        let new = self.name(master);
        let number = self.cluster.node_id(master).to_string();
        // A master with a token adds itself.
        if flags.is_empty() {
            let member = self.cluster.member(master);
            self.command(&format!("{new} to be added"), &["members", "add", &member]).await?;
        }
        self.command(&format!("{new} to vote"), &["members", "promote", &number]).await
    }

    /// Repeats a `mesarch` command until it succeeds.
    pub(super) async fn command(&self, what: &str, words: &[&str]) -> Result<(), RunError> {
        self.admin.repeat(what, words).await.map(drop).map_err(RunError::Cluster)
    }
}
