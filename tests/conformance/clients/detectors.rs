//! The ZooKeeper clients of kazoo, mesos-go and Curator follow the leader through killed and frozen masters.
//!
//! Each program prints `LEADER PID` for a new leader, and another line if it loses the leader or its session.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, Timers, wait_for};
use tokio::process::Command;

use crate::support::admin::{make_leader, status, transfer_leader};
use crate::support::script::{Script, folder, installed};
use crate::support::zookeeper::{Listeners, master_with_session};

/// Allows for a busy machine. With the session timeouts that they ask for, mesos-go and Curator would need
/// 40 s.
const FROZEN_LEFT_WITHIN: Duration = Duration::from_secs(25);

struct Scenario {
    cluster: Cluster,
    detector: Script,
    /// The last line of the detector.
    report: String,
    /// The term of the leader that the detector has last reported.
    term: u64,
    /// Number of terms for which the detector has printed nothing yet. A busy machine can cause further
    /// elections.
    unreported_terms: u64,
}

impl Scenario {
    /// Waits until the detector names the present leader. Fails if it reports more changes than there were
    /// terms.
    async fn expect_leader(&mut self, other_than: Option<usize>) -> Result<()> {
        let running = (0..3).filter(|index| Some(*index) != other_than);
        let masters: Vec<_> = running.map(|index| self.cluster.masters[index].address).collect();
        loop {
            let (leader, term) = wait_for("a leader", async || {
                for &master in &masters {
                    match status(master).await {
                        Ok(status) if status.leading => return Some((master, status.term)),
                        _ => {}
                    }
                }
                None
            })
            .await?;
            self.unreported_terms += term.saturating_sub(self.term);
            self.term = self.term.max(term);
            if self.report == format!("LEADER master@{leader}") {
                return Ok(());
            }
            ensure!(self.unreported_terms > 0, "{:?} is wrong, or came without an election", self.report);
            self.unreported_terms -= 1;
            self.report = self.detector.line().await?.unwrap_or_default();
            let errors = self.detector.last_errors();
            ensure!(self.report.starts_with("LEADER"), "the detector reports {:?}:\n{errors}", self.report);
        }
    }

    /// Makes the master with the session the leader or a follower, and returns its index.
    async fn place_session(&mut self, at_leader: bool) -> Result<usize> {
        self.cluster.wait_until_complete().await?;
        let master = master_with_session(&self.cluster).await?;
        make_leader(&self.cluster, if at_leader { master } else { (master + 1) % 3 }).await?;
        self.expect_leader(None).await?;
        Ok(master)
    }

    async fn kill_the_follower_with_the_session(&mut self) -> Result<()> {
        let follower = self.place_session(false).await?;
        self.cluster.masters[follower].kill()?;
        master_with_session(&self.cluster).await?;
        // The next report must be that of this transfer, which also shows that the watch has moved.
        transfer_leader(&self.cluster).await?;
        self.expect_leader(Some(follower)).await?;
        self.cluster.masters[follower].start()
    }

    async fn kill_the_leader(&mut self, has_session: bool) -> Result<()> {
        self.place_session(has_session).await?;
        let leader = self.cluster.kill_leader().await?;
        self.expect_leader(Some(leader)).await?;
        self.cluster.masters[leader].start()
    }

    async fn freeze_the_leader_with_the_session(&mut self) -> Result<()> {
        let leader = self.place_session(true).await?;
        self.cluster.masters[leader].pause()?;
        let began = Instant::now();
        self.expect_leader(Some(leader)).await?;
        ensure!(began.elapsed() < FROZEN_LEFT_WITHIN, "the detector needed {:?}", began.elapsed());
        self.cluster.masters[leader].resume()
    }
}

async fn follow_the_leader(command: impl FnOnce(&Listeners) -> Command) -> Result<()> {
    let (cluster, listeners) =
        Listeners::start(0, Settings { timers: Timers::Production, ..Settings::default() }).await?;
    let term = status(cluster.masters[cluster.wait_for_leader().await?].address).await?.term;
    let detector = Script::start(&mut command(&listeners))?;
    let mut scenario = Scenario { cluster, detector, report: String::new(), term, unreported_terms: 1 };
    scenario.expect_leader(None).await?;
    scenario.kill_the_follower_with_the_session().await?;
    scenario.kill_the_leader(false).await?;
    scenario.kill_the_leader(true).await?;
    scenario.freeze_the_leader_with_the_session().await
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn kazoo_follows_the_leader() {
        let mut python = Command::new(installed("pymesos", "0.3.15").await.unwrap().join("bin/python"));
        let command = |listeners: &Listeners| {
            python
                .arg(folder("conformance/clients/pymesos").join("kazoo_detector.py"))
                .args([&listeners.hosts(), "/mesos"]);
            python
        };
        follow_the_leader(command).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn mesos_go_follows_the_leader() {
        let mut detector = Command::new(installed("mesos-go", "debian").await.unwrap().join("bin/detector"));
        let command = |listeners: &Listeners| {
            detector.arg(listeners.url());
            detector
        };
        follow_the_leader(command).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn curator_follows_the_leader() {
        let libraries = installed("curator", "debian").await.unwrap().join("*");
        let command = |listeners: &Listeners| {
            let mut java = Command::new("java");
            java.arg("-cp").arg(libraries).arg(folder("conformance/clients/curator").join("Detector.java"));
            java.args([&listeners.hosts(), "/mesos"]);
            java
        };
        follow_the_leader(command).await.unwrap();
    }
}
