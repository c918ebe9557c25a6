//! A wrong state that all masters share is reported as a problem, and stops none of them.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mesarch_state::snapshot;
use mesarch_storage::SnapshotStore;
use mesarch_testkit::{Cluster, Settings, wait_for};

use crate::support::admin::{set_weight, status};
use crate::support::command::run;

const ROLE: &str = "intact";
/// A name with the length of [`ROLE`].
const WRONG_ROLE: &str = "broken";

/// Stores the quota of [`ROLE`] under the key [`WRONG_ROLE`] in the newest snapshot of a data directory.
fn damage(data_dir: &Path) -> Result<()> {
    let store = SnapshotStore::open(&data_dir.join("snapshots"))?;
    let newest = store.newest().context("there is a snapshot")?;
    let state = snapshot::decode(&mut newest.state()?)?;
    let mut bytes: Vec<u8> = Vec::new();
    snapshot::encode(&state, &mut bytes)?;

    let key =
        bytes.windows(ROLE.len()).position(|name| name == ROLE.as_bytes()).context("it has the quota")?;
    bytes[key..key + ROLE.len()].copy_from_slice(WRONG_ROLE.as_bytes());

    let damaged = snapshot::decode(&mut bytes.as_slice())?;
    store.write(newest.meta(), |out| snapshot::encode(&damaged, out))?;
    Ok(())
}

/// Starts masters that take snapshots often.
pub(crate) async fn start(masters: usize) -> Result<Cluster> {
    let settings = Settings { master_flags: vec!["--snapshot-entries=10".to_owned()], ..Settings::default() };
    Cluster::start(masters, 0, settings).await
}

/// Runs a command, and commits more entries until the snapshots of all masters have its change.
async fn change_snapshots(cluster: &Cluster, command: &[&str]) -> Result<()> {
    let ended = run(&cluster.addresses().join(","), command).await?;
    ensure!(ended.status == 0, "{ended:?}");
    let index = status(cluster.masters[cluster.wait_for_leader().await?].address).await?.applied;

    for master in &cluster.masters {
        wait_for("a snapshot with the change", async || {
            set_weight(cluster.masters[cluster.leader().await?].address, "eng", 2000).await.ok()?;
            (status(master.address).await.ok()?.snapshot >= index).then_some(())
        })
        .await?;
    }
    Ok(())
}

/// Restarts all masters with the same wrong state.
pub(crate) async fn damage_all(cluster: &mut Cluster) -> Result<()> {
    change_snapshots(cluster, &["quota", "set", ROLE, "--limit", "cpus:1"]).await?;
    for index in 0..cluster.masters.len() {
        cluster.masters[index].kill()?;
        damage(&cluster.data_dir(index))?;
    }
    for master in &mut cluster.masters {
        master.start()?;
    }
    Ok(())
}

async fn damage_and_repair(masters: usize) -> Result<()> {
    let mut cluster = start(masters).await?;
    damage_all(&mut cluster).await?;

    let addresses = cluster.addresses();
    for master in &addresses {
        let page = wait_for("the violation", async || {
            let page = run(master, &["status"]).await.ok()?.out;
            page.contains("has the role of its key").then_some(page)
        })
        .await?;
        ensure!(!page.contains(WRONG_ROLE), "the ACLs may hide the role: {page}");
    }

    change_snapshots(&cluster, &["quota", "set", WRONG_ROLE, "--limit", "cpus:2"]).await?;
    wait_for("the end of the problem", async || {
        let ended = run(&addresses[0], &["status"]).await.ok()?;
        (ended.status == 0 && !ended.out.contains("violates")).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_master_reports_a_violated_invariant_until_a_check_passes() {
    damage_and_repair(3).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_only_master_checks_its_own_state() {
    damage_and_repair(1).await.unwrap();
}
