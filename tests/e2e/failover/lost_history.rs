//! The leader returns on an older copy of its disk, and the only other master that runs has missed changes.
//! The third master keeps these changes, and the operator chooses a history as the runbook says.

use std::process::Command;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};

use crate::e2e::operations::restore::{addresses_of, start_restored};
use crate::support::admin::{set_weight, status, weights};
use crate::support::command::run;

/// The weight that only the keeper has, in thousandths.
const LOST_WEIGHT: u64 = 20_000;

/// Lets a cluster of three masters lose changes. Returns the index of the master that keeps them.
pub(crate) async fn lose_history(cluster: &mut Cluster) -> Result<usize> {
    cluster.wait_until_complete().await?;
    let leader = cluster.wait_for_leader().await?;
    let keeper = (leader + 1) % 3;
    let absent = (leader + 2) % 3;
    let address = cluster.masters[leader].address;
    set_weight(address, "eng", 1_000).await?;
    cluster.masters[absent].kill()?;

    // The snapshot of a virtual machine causes no election.
    let data_dir = cluster.data_dir(leader);
    let copy = cluster.dir().join("copy");
    cluster.masters[leader].pause()?;
    ensure!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status()?.success());
    cluster.masters[leader].resume()?;

    for weight in (2_000..=LOST_WEIGHT).step_by(1_000) {
        set_weight(address, "eng", weight).await?;
    }
    let index = status(address).await?.applied;
    wait_for("the keeper to apply the changes", async || {
        (status(cluster.masters[keeper].address).await.ok()?.applied >= index).then_some(())
    })
    .await?;

    cluster.masters[keeper].terminate().await?;
    cluster.masters[leader].kill()?;
    std::fs::remove_dir_all(&data_dir)?;
    std::fs::rename(copy, data_dir)?;
    cluster.masters[leader].start()?;
    cluster.masters[absent].start()?;
    cluster.wait_for_leader().await?;

    cluster.masters[keeper].start()?;
    Ok(keeper)
}

/// Starts a cluster that has lost changes, and checks that every master says who keeps them.
async fn start_with_lost_history() -> Result<(Cluster, usize)> {
    let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
    let keeper = lose_history(&mut cluster).await?;

    let cause = format!("kept only by master {} (", cluster.node_id(keeper));
    for master in cluster.addresses() {
        let page = wait_for("`status` to name the keeper", async || {
            let page = run(&master, &["status"]).await.ok()?.out;
            let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
            page.contains(&cause).then_some(page)
        })
        .await?;
        ensure!(page.contains(") (up to entry"), "{page}");
        ensure!(!page.contains("is behind") && !page.contains("is unreachable"), "{page}");
    }
    Ok((cluster, keeper))
}

async fn keep_the_new_history() -> Result<()> {
    let (mut cluster, keeper) = start_with_lost_history().await?;
    let leader = cluster.masters[cluster.wait_for_leader().await?].address.to_string();
    let backup = cluster.dir().join("present.snapshot").display().to_string();
    let data_dir = cluster.data_dir(keeper).display().to_string();
    let old = cluster.node_id(keeper).to_string();

    cluster.masters[keeper].terminate().await?;
    for command in [
        &["snapshot", "save", &backup][..],
        &["debug", "log", "--data-dir", &data_dir],
        &["members", "remove", &old],
    ] {
        let ended = run(&leader, command).await?;
        ensure!(ended.status == 0, "{command:?}: {ended:?}");
    }

    wait_for("the end of the problem", async || {
        run(&leader, &["status"]).await.ok()?.out.contains("No problems").then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_problem_ends_when_the_keeper_is_removed() {
    keep_the_new_history().await.unwrap();
}

async fn return_to_the_lost_history() -> Result<()> {
    let (mut cluster, keeper) = start_with_lost_history().await?;
    for master in &mut cluster.masters {
        master.kill()?;
    }

    let new_dir = cluster.dir().join("recovered");
    let mut recover = Command::new(cluster.program());
    recover.args(["recover", "--i-accept-losing-what-only-others-had"]);
    recover.arg("--member").arg(addresses_of(&cluster, keeper)?);
    recover.arg("--from").arg(cluster.data_dir(keeper)).arg("--data-dir").arg(&new_dir);
    let output = recover.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    start_restored(&mut cluster, keeper, &new_dir)?;
    let address = cluster.masters[keeper].address;
    let weights = wait_for("the recovered master to lead", async || weights(address).await.ok()).await?;
    ensure!(weights["eng"] == LOST_WEIGHT, "{weights:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_lost_changes_can_be_recovered_from_their_keeper() {
    return_to_the_lost_history().await.unwrap();
}
