//! A master with a wrong state, which no checksum can detect, must notice the difference and stop. The others
//! continue.

use anyhow::{Context, Result, ensure};
use mesarch_state::command::SetWeights;
use mesarch_state::{Command, snapshot};
use mesarch_storage::SnapshotStore;
use mesarch_testkit::{Cluster, Settings, wait_for};
use mesarch_types::{CommandStamp, Role, Weight};

use crate::support::admin::{set_weight, status};

/// Adds a weight that was never set to the newest snapshot of a data directory. The snapshot is otherwise
/// valid.
fn damage(data_dir: &std::path::Path) -> Result<()> {
    let store = SnapshotStore::open(&data_dir.join("snapshots"))?;
    let newest = store.newest().context("there is a snapshot")?;
    let mut state = snapshot::decode(&mut newest.state()?)?;
    let weights = vec![(Role::from("nobody"), Weight::from_thousandths(7)?)];
    let last = newest.meta().last_log_id.context("it covers entries")?;
    let at = CommandStamp {
        index: last.index,
        position: 0,
        term: state.term(),
        now: state.now(),
        wall: state.wall(),
    };
    state.apply(at, Command::SetWeights(SetWeights { weights }));
    store.write(newest.meta(), |out| snapshot::encode(&state, out))?;
    Ok(())
}

/// Starts three masters that compare their states often.
pub(crate) async fn start() -> Result<Cluster> {
    let flags = ["--snapshot-entries=10".to_owned(), "--state-digest-interval=100ms".to_owned()];
    let settings = Settings { master_flags: flags.into(), ..Settings::default() };
    Cluster::start(3, 0, settings).await
}

/// Damages the state of a follower, and checks that only this master stops.
pub(crate) async fn stop_the_damaged(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.wait_for_leader().await?;
    let wrong = (leader + 1) % 3;
    let address = cluster.masters[leader].address;
    for number in 1..40 {
        set_weight(address, "eng", number).await?;
    }
    let has_snapshot =
        async || (status(cluster.masters[wrong].address).await.ok()?.snapshot > 0).then_some(());
    wait_for("a snapshot", has_snapshot).await?;
    cluster.masters[wrong].terminate().await?;
    damage(&cluster.dir().join(&cluster.masters[wrong].name))?;
    // The master may notice the difference as soon as it has joined.
    cluster.masters[wrong].start()?;
    let mut number = 100;
    let ended = wait_for("the damaged master to stop", async || {
        if let Some(ended) = cluster.masters[wrong].ended() {
            return Some(ended);
        }
        let leader = cluster.masters[cluster.leader().await?].address;
        let damaged = status(cluster.masters[wrong].address).await.ok()?;
        // If the damaged master fell behind, the leader could send it a correct snapshot instead of the log.
        if damaged.applied >= status(leader).await.ok()?.applied {
            number += 1;
            drop(set_weight(leader, "eng", number).await);
        }
        None
    })
    .await?;
    ensure!(ended.code() == Some(1), "it ends with {ended}");
    let log = cluster.masters[wrong].log();
    ensure!(log.contains("on a majority of the masters: this one is damaged"), "{log}");
    let names_it = |log: String| log.contains("differs from the majority, which includes this one");
    let is_named = async || cluster.masters.iter().any(|master| names_it(master.log())).then_some(());
    wait_for("another master to name the damaged one", is_named).await?;
    let leader = wait_for("another leader", async || {
        let leader = cluster.wait_for_leader().await.ok()?;
        (leader != wrong).then_some(leader)
    })
    .await?;
    set_weight(cluster.masters[leader].address, "eng", 1).await?;
    for (index, master) in cluster.masters.iter_mut().enumerate() {
        ensure!(index == wrong || master.ended().is_none(), "{} stopped as well", master.name);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_master_with_a_damaged_state_stops_and_logs_the_reason() {
    stop_the_damaged(&mut start().await.unwrap()).await.unwrap();
}
