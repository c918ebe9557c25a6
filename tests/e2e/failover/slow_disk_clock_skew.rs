//! A master with a slow disk, or with a wall clock that jumps by hours, must not disturb the rest of the
//! cluster.

use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_client::operator;
use mesarch_testkit::{Cluster, FaultyHost, Settings, wait_for};
use tokio::time::{Instant, sleep};

use crate::support::admin::{make_leader, set_weight, status, weights};
use crate::support::long_running_task::LongRunningTask;

/// Additional time for each sync of the slow disk, in ms.
const SYNC_MS: i64 = 100;
/// Number of changes that are committed while the disk is slow.
const CHANGES: u64 = 20;
const HOUR_S: i64 = 3_600;

/// Starts three masters, one of which can have a slow disk and a wrong clock. That master leads if `leads` is
/// true.
async fn with_odd_master(leads: bool) -> Result<(Cluster, FaultyHost, usize)> {
    const ODD: usize = 2;
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let machine = FaultyHost::build(cluster.dir())?;
    make_leader(&cluster, 0).await?;
    cluster.masters[ODD].terminate().await?;
    cluster.masters[ODD].add_environment(machine.environment());
    cluster.masters[ODD].start()?;
    cluster.wait_until_joined(ODD).await?;
    let leader = if leads { ODD } else { 0 };
    make_leader(&cluster, leader).await?;
    Ok((cluster, machine, leader))
}

/// Checks that no leadership is handed over. The tests of `consensus` check the default election timeouts
/// with such a disk.
async fn slow_disk(leads: bool) -> Result<()> {
    let (cluster, machine, leader) = with_odd_master(leads).await?;
    let address = cluster.masters[leader].address;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    let term = status(address).await?.term;
    machine.set(SYNC_MS, 0)?;
    for number in 1..=CHANGES {
        set_weight(address, "changing", number * 1_000).await?;
    }
    ensure!(status(address).await?.term == term, "the leader has changed");
    ensure!(weights(address).await?["changing"] == CHANGES * 1_000, "the last change holds");
    let applied = status(address).await?.applied;
    for master in &cluster.masters {
        wait_for(&format!("all of it at {}", master.name), async || {
            (status(master.address).await.ok()?.applied >= applied).then_some(())
        })
        .await?;
    }
    // A follower may learn of all changes before the first one is on its disk.
    wait_for("a slow sync", async || machine.felt().ok().filter(|felt| *felt > 0)).await?;
    long_task.check_runs().await?;
    ensure!(long_task.subscriptions() == 1, "the framework noticed");
    Ok(())
}

async fn clock_jumps() -> Result<()> {
    let (mut cluster, machine, leader) = with_odd_master(true).await?;
    let address = cluster.masters[leader].address;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    // This framework has a failover timeout of half an hour.
    let away =
        LongRunningTask::start(cluster.addresses(), "away", HOUR_S as f64 / 2.0, cluster.dir()).await?;
    let away_id = away.id.clone();
    drop(away);
    let term = status(address).await?.term;
    for ahead_s in [HOUR_S, -HOUR_S, 0, 2 * HOUR_S] {
        machine.set(0, ahead_s)?;
        set_weight(address, "changing", 2_000).await?;
        long_task.check_runs().await?;
    }
    ensure!(machine.felt()? > 0, "nobody looked at the clock");
    ensure!(status(address).await?.term == term, "the leader has changed");
    ensure!(long_task.subscriptions() == 1, "the framework noticed");
    // The next leader has the correct time, which is behind the time of the old leader.
    cluster.kill_leader().await?;
    cluster.wait_until_ready().await?;
    long_task.check_runs().await?;
    let state = cluster.operator().state().await?;
    long_task.check_known(&state)?;
    let list = |name: &str| state[name].as_array().cloned().unwrap_or_default();
    ensure!(list("slaves").iter().all(|agent| agent["active"] == true), "an agent was given up: {state}");
    ensure!(list("frameworks").iter().any(|it| it["id"] == away_id.as_str()), "one has expired: {state}");
    Ok(())
}

/// Suspends the leader's machine, which also stops its clock. Another master leads meanwhile.
async fn suspended() -> Result<()> {
    let (cluster, machine, old) = with_odd_master(true).await?;
    let address = cluster.masters[old].address;
    set_weight(address, "changing", 1_000).await?;
    cluster.masters[old].pause()?;
    let since = Instant::now();
    wait_for("a change by the next leader", async || {
        for master in cluster.masters.iter().filter(|master| master.address != address) {
            if set_weight(master.address, "changing", 2_000).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await?;
    // This request reaches the old leader before the leader learns of its successor.
    let asked = tokio::spawn(async move { operator::get(&address.to_string(), "/weights").await });
    sleep(Duration::from_millis(200)).await;
    machine.set_suspended(since.elapsed().as_millis() as i64)?;
    cluster.masters[old].resume()?;
    let answer = asked.await?;
    // The old leader may redirect the client or be unavailable.
    let weights = answer.ok().filter(|answer| answer.redirect.is_none() && answer.status == 200);
    let weights = weights.map(|answer| String::from_utf8_lossy(&answer.body).into_owned());
    ensure!(weights.as_ref().is_none_or(|weights| weights.contains("2.0")), "it shows the past: {weights:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_suspended_leader_does_not_return_stale_data() {
    suspended().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_follower_with_a_slow_disk_does_not_delay_the_cluster() {
    slow_disk(false).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_leader_with_a_slow_disk_keeps_its_leadership() {
    slow_disk(true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn wall_clock_jumps_end_no_frameworks_or_agents() {
    clock_jumps().await.unwrap();
}
