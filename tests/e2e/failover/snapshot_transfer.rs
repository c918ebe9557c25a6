//! Snapshot transfer: a master was away so long that the leader's log no longer has the entries that it
//! missed. The master receives a snapshot, and must then have exactly the same state as the others.

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Node, Settings, wait_for};
use serde_json::{Value, json};

use crate::support::admin::{make_leader, metric, set_weight, status, weights};
use crate::support::long_running_task::LongRunningTask;

const SNAPSHOT_ENTRIES: u64 = 20;
/// Number of commits while the master is away, enough for several snapshots.
const MISSED: u64 = 5 * SNAPSHOT_ENTRIES;
const AGREED: &str = "mesarch_state_digest_checks_total{result=\"agreed\"}";
const DIFFERED: &str = "mesarch_state_digest_checks_total{result=\"differed\"}";

/// Commits one change for each number, each in its own log entry.
async fn commit(cluster: &Cluster, numbers: std::ops::Range<u64>) -> Result<()> {
    let leader = cluster.masters[cluster.wait_for_leader().await?].address;
    for number in numbers {
        set_weight(leader, &format!("role-{}", number % 7), number).await?;
    }
    Ok(())
}

/// Commits changes until the master has confirmed that its state equals the state of a majority.
async fn wait_until_it_agrees(cluster: &Cluster, who: usize) -> Result<()> {
    let address = cluster.masters[who].address;
    let before = metric(address, AGREED).await?;
    wait_for(&format!("{} to compare its state", cluster.masters[who].name), async || {
        commit(cluster, 1..2).await.ok()?;
        (metric(address, AGREED).await.ok()? > before).then_some(())
    })
    .await?;
    for master in &cluster.masters {
        ensure!(metric(master.address, DIFFERED).await? == 0.0, "{} differs", master.name);
    }
    Ok(())
}

/// The agents, frameworks, tasks and weights that a leader reports, without values that each leader counts
/// for itself.
async fn told_by(cluster: &Cluster, who: usize) -> Result<Value> {
    make_leader(cluster, who).await?;
    let state = cluster.operator().state().await?;
    let agents = state["slaves"].as_array().context("agents")?.iter();
    let agents = agents.map(|agent| [&agent["id"], &agent["resources"], &agent["used_resources"]]);
    let frameworks = state["frameworks"].as_array().context("frameworks")?.iter();
    let frameworks =
        frameworks.map(|known| [&known["id"], &known["name"], &known["used_resources"], &known["tasks"]]);
    let agents: Vec<_> = agents.collect();
    let frameworks: Vec<_> = frameworks.collect();
    let weights = weights(cluster.masters[who].address).await?;
    Ok(json!({ "agents": agents, "frameworks": frameworks, "weights": weights }))
}

async fn check_all_agree(cluster: &mut Cluster, long_task: &LongRunningTask, first: usize) -> Result<()> {
    wait_until_it_agrees(cluster, first).await?;
    let expect = told_by(cluster, first).await?;
    ensure!(expect["frameworks"].as_array().is_some_and(|known| known.len() == 1), "{expect}");
    for who in 0..cluster.masters.len() {
        let told = told_by(cluster, who).await?;
        ensure!(told == expect, "{} tells {told}, and not {expect}", cluster.masters[who].name);
        cluster.wait_until_ready().await?;
        long_task.check_known(&cluster.operator().state().await?)?;
    }
    long_task.check_runs().await
}

async fn catch_up_by_snapshot() -> Result<()> {
    let flags =
        [format!("--snapshot-entries={SNAPSHOT_ENTRIES}"), "--state-digest-interval=100ms".to_owned()];
    let settings = Settings { master_flags: flags.into(), ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, settings).await?;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 60.0, cluster.dir()).await?;
    let leader = cluster.wait_for_leader().await?;
    let away = (leader + 1) % 3;
    let had = status(cluster.masters[away].address).await?;
    cluster.masters[away].terminate().await?;
    commit(&cluster, 1..MISSED).await?;
    let address = cluster.masters[leader].address;
    wait_for("the leader to purge what the other lacks", async || {
        let now = status(address).await.ok()?;
        (now.purged > had.applied + SNAPSHOT_ENTRIES).then_some(())
    })
    .await?;
    cluster.masters[away].start()?;
    cluster.wait_until_joined(away).await?;
    let address = cluster.masters[away].address;
    // No master has the missing entries any more, so the new data can only come from a snapshot.
    wait_for("the snapshot", async || {
        (status(address).await.ok()?.snapshot > had.applied + SNAPSHOT_ENTRIES).then_some(())
    })
    .await?;
    check_all_agree(&mut cluster, &long_task, away).await?;
    for master in &mut cluster.masters {
        master.terminate().await?;
    }
    cluster.masters.iter_mut().try_for_each(Node::start)?;
    for who in 0..cluster.masters.len() {
        cluster.wait_until_joined(who).await?;
    }
    check_all_agree(&mut cluster, &long_task, away).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_master_restored_from_a_snapshot_returns_the_same_state() {
    catch_up_by_snapshot().await.unwrap();
}
