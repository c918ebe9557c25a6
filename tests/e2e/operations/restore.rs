//! A cluster is restored from a backup, or from the data of one remaining master, with the commands of the
//! runbook. Tasks keep running.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::framework;
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkId, FrameworkInfo};
use mesarch_testkit::{Cluster, DEADLINE, Node, Settings, wait_for};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::members::{commands, follow};
use crate::support::admin::{operate, set_weight, status, weights};
use crate::support::command::run;
use crate::support::long_running_task::LongRunningTask;

/// Data directory in the shipped systemd unit.
const DATA_DIR: &str = "/var/lib/mesarch/master";

/// Runs all commands of a section of the runbook and returns their output.
async fn by_the_runbook(masters: &str, section: &str, names: &[(&str, &str)]) -> Result<Vec<String>> {
    let mut out = Vec::new();
    for mut command in commands(section)? {
        // Tests cannot use the default ports.
        if command.contains(DATA_DIR) {
            command += " --member ADDRESSES";
        }
        let ended = follow(masters, &command, names).await?;
        ensure!(ended.status == 0, "{command}: {ended:?}");
        out.push(ended.out);
    }
    Ok(out)
}

async fn kill_all(cluster: &mut Cluster) -> Result<()> {
    cluster.masters.iter().try_for_each(Node::pause)?;
    cluster.masters.iter_mut().try_for_each(Node::kill)
}

/// Starts a master with another data directory and node id, at the addresses of the master at `index`.
fn start_as(cluster: &mut Cluster, index: usize, node: u64, dir: &Path) -> Result<()> {
    let master = &mut cluster.masters[index];
    master.forget_flag("--node-id");
    master.forget_flag("--data-dir");
    master.add_flag(&format!("--node-id={node}"));
    master.add_flag(&format!("--data-dir={}", dir.display()));
    master.start()
}

/// Starts the master at `index` with the node id and the addresses that a restore has stored in `dir`.
pub(crate) fn start_restored(cluster: &mut Cluster, index: usize, dir: &Path) -> Result<()> {
    let master = &mut cluster.masters[index];
    for flag in ["--node-id", "--listen", "--raft-listen", "--data-dir"] {
        master.forget_flag(flag);
    }
    master.add_flag(&format!("--data-dir={}", dir.display()));
    master.start()
}

pub(crate) fn addresses_of(cluster: &Cluster, index: usize) -> Result<String> {
    Ok(cluster.member(index).split_once('=').context("number=addresses")?.1.to_owned())
}

/// The addresses of a member with another node id.
fn renumbered(cluster: &Cluster, index: usize, node: u64) -> Result<String> {
    Ok(format!("{node}={}", addresses_of(cluster, index)?))
}

async fn set(cluster: &Cluster, role: &str) -> Result<()> {
    let leader = cluster.wait_for_leader().await?;
    set_weight(cluster.masters[leader].address, role, 2_000).await
}

/// Connects a second scheduler for the framework, which replaces the first one.
async fn take_over(cluster: &Cluster, known: &LongRunningTask) -> Result<Scheduler> {
    let id = Some(FrameworkId { value: known.id.clone() });
    let info = FrameworkInfo { id, ..framework("known") };
    let mut scheduler = Scheduler::connect(Options::new(cluster.addresses(), info)).await?;
    let first = scheduler.next().await?;
    ensure!(matches!(first, Event::Subscribed { .. }), "{first:?}");
    wait_for("the former scheduler to end", async || known.is_replaced().then_some(())).await?;
    Ok(scheduler)
}

/// Waits until a scheduler has subscribed again and received an offer.
async fn comes_back(scheduler: &mut Scheduler) -> Result<()> {
    let back = async {
        while !matches!(scheduler.next().await?, Event::Subscribed { .. }) {}
        while !matches!(scheduler.next().await?, Event::Offers(_)) {}
        anyhow::Ok(())
    };
    timeout(DEADLINE, back).await.context("the framework gets no offers")?
}

async fn restore() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let masters = cluster.addresses().join(",");
    let known = LongRunningTask::start(cluster.addresses(), "known", 0.0, cluster.dir()).await?;
    set(&cluster, "before").await?;
    let file = cluster.dir().join("backup");
    let dir = cluster.dir().join("restored");
    let names = [("FILE", file.display().to_string())];
    let names: Vec<(&str, &str)> = names.iter().map(|(name, value)| (*name, value.as_str())).collect();
    // The backup contains a deactivated agent. The agent is reactivated before the restore, which must not
    // undo that.
    let agents = cluster.operator().get_json("/slaves").await?;
    let agent = json!({"agent_id": {"value": agents["slaves"][0]["id"]}});
    ensure!(operate(&cluster, "DEACTIVATE_AGENT", agent.clone()).await? == 200, "{agent}");
    let told = by_the_runbook(&masters, "Back up", &names).await?;
    ensure!(operate(&cluster, "REACTIVATE_AGENT", agent.clone()).await? == 200, "{agent}");
    let facts: Value = serde_json::from_str(told.last().context("it inspects the backup")?)?;
    ensure!(facts["checksum"] == "good" && facts["tasks"] == 1, "{facts}");
    ensure!(facts["time"].as_str() > Some("2025") && facts["stacks"] == json!([]), "{facts}");
    let over = follow(&masters, "snapshot save FILE", &names).await?;
    ensure!(over.status == 2 && over.err.contains("already exists"), "{over:?}");
    let follower = (cluster.wait_for_leader().await? + 1) % 3;
    let stale = cluster.dir().join("stale").display().to_string();
    let asked = cluster.masters[follower].address.to_string();
    let saved = run(&asked, &["snapshot", "save", &stale, "--stale"]).await?;
    ensure!(saved.status == 0 && saved.out.contains(&format!("from master {}", follower + 1)), "{saved:?}");
    set(&cluster, "after").await?;
    let mut scheduler = take_over(&cluster, &known).await?;

    kill_all(&mut cluster).await?;
    let member = addresses_of(&cluster, 0)?;
    let place = dir.display().to_string();
    let backup = file.display().to_string();
    let names = [("ADDRESSES", member.as_str()), ("FILE", &backup), (DATA_DIR, &place)];
    let used = renumbered(&cluster, 0, 2)?;
    let reused = run("", &["snapshot", "restore", &backup, "--data-dir", &place, "--member", &used]).await?;
    ensure!(reused.status == 2 && reused.err.contains("has used the node id 2"), "{reused:?}");
    by_the_runbook("", "Restore a backup", &names).await?;
    let again = follow("", &commands("Restore a backup")?[0], &names).await?;
    ensure!(again.status == 2 && again.err.contains("not empty"), "{again:?}");
    start_restored(&mut cluster, 0, &dir)?;
    cluster.wait_until_ready().await?;
    comes_back(&mut scheduler).await?;
    known.check_runs().await?;
    wait_for("the task to be known", async || {
        known.check_known(&cluster.operator().state().await.ok()?).ok()
    })
    .await?;
    let address = cluster.masters[0].address;
    let left = weights(address).await?;
    ensure!(left.contains_key("before") && !left.contains_key("after"), "{left:?}");
    ensure!(status(address).await?.incarnation > 1, "it is another incarnation");

    // One of the old masters starts again. The restored cluster must ignore it.
    cluster.masters[1].start()?;
    grow(&mut cluster, &address.to_string(), 5).await?;
    known.check_runs().await?;
    ensure!(weights(address).await?.contains_key("before"), "the cluster goes on");
    Ok(())
}

/// Adds a master as a voter. It receives the restored state.
async fn grow(cluster: &mut Cluster, masters: &str, number: u64) -> Result<()> {
    let new = cluster.add_master(&[])?;
    let dir = cluster.dir().join("grown");
    cluster.masters[new].kill()?;
    let member = renumbered(cluster, new, number)?;
    start_as(cluster, new, number, &dir)?;
    let number = number.to_string();
    for command in [&["members", "add", &member], &["members", "promote", &number]] {
        let ended = run(masters, command).await?;
        ensure!(ended.status == 0, "{command:?}: {ended:?}");
    }
    Ok(())
}

async fn recover() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    set(&cluster, "kept").await?;
    let leader = cluster.wait_for_leader().await?;
    let goal = status(cluster.masters[leader].address).await?.applied;
    wait_for("the last master to have it all", async || {
        (status(cluster.masters[2].address).await.ok()?.applied >= goal).then_some(())
    })
    .await?;
    kill_all(&mut cluster).await?;
    let old = cluster.data_dir(2).display().to_string();
    let new = cluster.dir().join("recovered");
    let member = addresses_of(&cluster, 2)?;
    let place = new.display().to_string();
    let names = [("OLD_DIR", old.as_str()), ("ADDRESSES", &member), (DATA_DIR, &place)];
    let unconfirmed = format!("recover --from OLD_DIR --data-dir {DATA_DIR} --member ADDRESSES");
    let bare = follow("", &unconfirmed, &names).await?;
    ensure!(bare.status == 2 && bare.err.contains("--i-accept-losing") && !new.exists(), "{bare:?}");
    let told = by_the_runbook("", "When a majority of the masters is lost for good", &names).await?;
    ensure!(told[0].contains("1 agents, 1 frameworks, 1 tasks"), "{told:?}");
    start_restored(&mut cluster, 2, &new)?;
    cluster.wait_until_ready().await?;
    long_task.check_runs().await?;
    wait_for("the task to be known", async || {
        long_task.check_known(&cluster.operator().state().await.ok()?).ok()
    })
    .await?;
    let address = cluster.masters[2].address;
    ensure!(weights(address).await?.contains_key("kept"), "what it had is there");
    grow(&mut cluster, &address.to_string(), 8).await?;
    set(&cluster, "new").await?;
    long_task.check_runs().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_continues_from_a_backup_and_tasks_keep_running() {
    restore().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_without_quorum_recovers_from_one_master() {
    recover().await.unwrap();
}
