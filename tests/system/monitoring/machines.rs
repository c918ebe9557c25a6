//! Alerts about the disks, clocks and limits of machines, and about a damaged state.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use mesarch_testkit::{Cluster, FaultyHost, Settings};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::prometheus::Prometheus;
use crate::e2e::failover::{lost_history, state_divergence, state_invariants};
use crate::support::admin::set_weight;
use crate::support::command::{Running, mesarch};

async fn faulty_hosts() -> Result<()> {
    let folders = [tempfile::tempdir()?, tempfile::tempdir()?];
    let of_master = FaultyHost::build(folders[0].path())?;
    let of_agent = FaultyHost::build(folders[1].path())?;
    let hosts = [("master-1", &of_master), ("agent-1", &of_agent)].into_iter();
    let node_environment = hosts
        .flat_map(|(name, host)| host.environment().map(|variable| (name.to_owned(), variable)))
        .collect();
    let master_flags = ["--agent-ping-timeout=2s", "--max-agent-ping-timeouts=100"].map(str::to_owned).into();
    let socket = folders[1].path().join("docker.sock");
    let agent_flags = vec![format!("--docker-socket={}", socket.display())];
    let settings = Settings { node_environment, master_flags, agent_flags, ..Settings::default() };
    let cluster = Cluster::start(1, 1, settings).await?;
    let prometheus = Prometheus::watching(&cluster).await?;
    let at_agent = |alert: &str| format!(r#"{alert},instance="{}""#, cluster.agents[0].address);

    // Like a frozen engine, the socket takes connections and never answers.
    let hang = async { Ok(std::os::unix::net::UnixListener::bind(&socket)?) };
    drop(prometheus.expect(&[&at_agent("MesarchEngineFault")], hang).await?);

    prometheus.expect(&[&at_agent("MesarchClockSkew")], async { of_agent.set(0, 60) }).await?;

    let agent =
        cluster.agents[0].pid().and_then(|pid| Pid::from_raw(pid.cast_signed())).context("it runs")?;
    // A single sample may include a descriptor that is open only for a moment.
    let open = prometheus.query(r#"min_over_time(process_open_fds{mesarch_component="agent"}[1m])"#).await?;
    let usual = getrlimit(Resource::Nofile);
    let low = Rlimit { current: Some(*open.first().context("a value")? as u64 + 3), ..usual };
    let lower = async { Ok(prlimit(Some(agent), Resource::Nofile, low)?) };
    let before =
        prometheus.expect(&[&at_agent("MesarchDescriptorsLow"), "MesarchAgentRefusesTasks"], lower).await?;
    prlimit(Some(agent), Resource::Nofile, before)?;
    prometheus.wait_for_alert("MesarchAgentRefusesTasks", false).await?;

    // The disk of a busy test machine may be slow from the start.
    set_weight(cluster.masters[0].address, "eng", 1).await?;
    prometheus.shows("count(mesarch_raft_commit_seconds_count)", 1.0).await?;
    of_master.set(700, 0)?;
    for weight in 2..5 {
        set_weight(cluster.masters[0].address, "eng", weight).await?;
    }
    for alert in ["MesarchSlowDisk", "MesarchSlowCommits"] {
        prometheus.wait_for_alert(alert, true).await?;
    }
    of_master.set(0, 0)?;

    let hang = async {
        of_agent.set(600_000, 0)?;
        Running::start(mesarch(&cluster.addresses()[0], &["run", "--quiet", "true"])?)
    };
    let _waiting = prometheus.expect(&[&at_agent("MesarchAgentStuck")], hang).await?;

    let hang = async {
        of_master.set(600_000, 0)?;
        Running::start(mesarch(&cluster.addresses()[0], &["weights", "set", "eng=9"])?)
    };
    let _stalled = prometheus.expect(&["MesarchCommitsStalled"], hang).await?;
    prometheus.wait_for_alert("MesarchMasterUnhealthy", true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn alerts_name_wrong_clocks_low_limits_and_slow_disks() {
    faulty_hosts().await.unwrap();
}

/// A file system of 350 MB. A master keeps 256 MB in reserve, and an agent allocates 35 MB.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn mount(folder: &'a Path) -> Self {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=350m", "mesarch-test"]).arg(folder);
        assert!(
            mount.status().is_ok_and(|status| status.success()),
            "cannot mount a file system; this test needs root"
        );
        Self(folder)
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        // The unmount is lazy, because a failed test may still have open files.
        let _ = Command::new("umount").arg("--lazy").arg(self.0).status();
    }
}

async fn full_disk(disk: &Path) -> Result<()> {
    let settings = Settings {
        master_dirs: vec![disk.join("master")],
        agent_dirs: vec![disk.join("agent")],
        agent_flags: vec!["--disk-watch-interval=1s".to_owned()],
        ..Settings::default()
    };
    let cluster = Cluster::start(1, 1, settings).await?;
    let prometheus = Prometheus::watching(&cluster).await?;
    let fill = async {
        let space = rustix::fs::statvfs(disk)?;
        let bytes = space.f_bavail * space.f_frsize - (10 << 20);
        Ok(rustix::fs::fallocate(
            fs::File::create(disk.join("ballast"))?,
            rustix::fs::FallocateFlags::empty(),
            0,
            bytes,
        )?)
    };
    let alerts = ["MesarchMasterDiskLow", "MesarchAgentDiskLow", "MesarchMasterFull", "MesarchLeaderFull"];
    prometheus.expect(&alerts, fill).await?;

    // A leader records its problems after 10 s. The disk refuses that, but no caller is rejected.
    tokio::time::sleep(Duration::from_secs(15)).await;
    let subscribe = async { Running::start(mesarch(&cluster.addresses()[0], &["run", "--quiet", "true"])?) };
    prometheus.expect(&["MesarchCallsRejected"], subscribe).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn alerts_name_a_full_disk() {
    let folder = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(folder.path());
    full_disk(disk.0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn an_alert_reports_a_damaged_state() {
    let mut cluster = state_divergence::start().await.unwrap();
    let prometheus = Prometheus::watching(&cluster).await.unwrap();
    let damage = state_divergence::stop_the_damaged(&mut cluster);
    prometheus.expect(&["MesarchStateDiverged"], damage).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn an_alert_reports_a_violated_invariant() {
    let mut cluster = state_invariants::start(1).await.unwrap();
    let prometheus = Prometheus::watching(&cluster).await.unwrap();
    let damage = state_invariants::damage_all(&mut cluster);
    prometheus.expect(&["MesarchStateInvalid"], damage).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn an_alert_reports_lost_history() {
    let mut cluster = Cluster::start(3, 0, Settings::default()).await.unwrap();
    let prometheus = Prometheus::watching(&cluster).await.unwrap();
    let rollback = lost_history::lose_history(&mut cluster);
    prometheus.expect(&["MesarchHistoryLost"], rollback).await.unwrap();
}
