//! The reset of a follower to an older copy of its disk, as by the rollback of a virtual machine.
//!
//! Raft relies on confirmed entries, so it survives no second fault before this master is replaced.

use std::{fs, path::Path};

use anyhow::Context;
use mesarch_testkit::{lab::run_command, wait_for, wait_for_within};
use serde_json::Value;

use super::{FaultContext, RunError, start};
use crate::{
    checkers::lost_entries::{ResetOutcome, STOPS_WITHIN, reports_loss},
    history::{Event, Kind},
};

/// Number of changes between the copy and the reset, besides those of the workload.
const CHANGES: u64 = 20;

impl FaultContext<'_> {
    /// Copies a follower's disk, lets the follower confirm more entries, and restarts it on the copy. Then
    /// replaces it like a master with a lost disk.
    pub(crate) async fn reset_disk(&mut self, follower: usize) -> Result<String, RunError> {
        let name = self.name(follower);
        let disk = self.cluster.data_dir(follower);
        let copy = disk.with_extension("older");

        self.kill(follower)?;
        let command = ["cp", "-a", &disk.display().to_string(), &copy.display().to_string()];
        run_command(&command, "").map_err(RunError::Harness)?;
        let term = self.current_term().await?;
        start(self.cluster, follower).await?;
        self.confirm_new_entries(follower).await?;

        // After a commit without the follower, a majority has all entries that it is about to lose. Otherwise
        // an unplanned election could lose a commit through no fault of the masters.
        self.kill(follower)?;
        self.commit().await?;
        self.recorder.record(Kind::Info, Event::DiskAltered { master: name.clone() });
        roll_back(&disk, &copy).context("cannot reset the disk").map_err(RunError::Harness)?;

        let outcome = self.start_after_reset(follower, term).await?;
        if outcome == ResetOutcome::Stopped {
            // A restart must not bring the master back.
            self.start_after_reset(follower, term).await?;
        }

        let replaced = self.replace(follower, false).await?;
        Ok(format!("reset {name} to an older disk: {outcome:?}; {replaced}"))
    }

    /// Commits changes, and waits until the leader knows that the follower has some of them.
    async fn confirm_new_entries(&self, follower: usize) -> Result<(), RunError> {
        for _ in 0..CHANGES {
            self.commit().await?;
        }

        // Each change has its own entry. Under load, the lag may never be zero.
        let node = self.cluster.node_id(follower);
        let confirmed = wait_for("the follower to confirm new entries", async || {
            let list = self.leaders_member_list().await?;
            let member = list["members"].as_array()?.iter().find(|member| member["node"] == node)?;
            (member["lag_entries"].as_u64()? <= CHANGES / 2).then_some(())
        });
        confirmed.await.map_err(RunError::Cluster)
    }

    /// Starts the reset master, and records whether it stops by itself. `term` is the term at the time of the
    /// copy. The master does not run afterwards.
    async fn start_after_reset(&mut self, master: usize, term: u64) -> Result<ResetOutcome, RunError> {
        let node = &mut self.cluster.masters[master];
        let earlier_bytes = node.log().len();
        node.start().map_err(RunError::Harness)?;
        let ended = wait_for_within(STOPS_WITHIN, "the reset master to exit", async || node.ended()).await;
        let has_reported = node.log().get(earlier_bytes..).is_some_and(reports_loss);

        let outcome = if let Ok(status) = ended {
            if has_reported && !status.success() { ResetOutcome::Stopped } else { ResetOutcome::Crashed }
        } else if self.current_term().await? == term {
            ResetOutcome::Runs
        } else {
            ResetOutcome::RunsAfterElection
        };
        self.recorder.record(Kind::Info, Event::StartedAfterReset { master: self.name(master), outcome });

        self.kill(master)?;
        Ok(outcome)
    }

    async fn commit(&self) -> Result<(), RunError> {
        self.commit_probe.commit().await.map_err(RunError::Cluster)
    }

    /// Returns the leader's term. A commit comes first, so that an election in progress has ended.
    async fn current_term(&self) -> Result<u64, RunError> {
        self.commit().await?;
        let term = wait_for("the leader's term", async || self.leaders_member_list().await?["term"].as_u64());
        term.await.map_err(RunError::Cluster)
    }

    /// Returns the output of `members list`, or `None` if it does not come from the leader.
    async fn leaders_member_list(&self) -> Option<Value> {
        let output = self.admin.command(&["members", "list", "--output=json"]).output().await.ok()?;
        let list: Value = serde_json::from_slice(&output.stdout).ok()?;
        if list["failures_tolerated"].is_null() { None } else { Some(list) }
    }
}

/// Puts the copy in the place of the disk. The newer files stay beside it, for the search after an anomaly.
fn roll_back(disk: &Path, copy: &Path) -> std::io::Result<()> {
    fs::rename(disk, disk.with_extension("newer"))?;
    fs::rename(copy, disk)
}
