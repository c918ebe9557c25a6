//! Repeated leadership transfers while tasks are launched. No call of a framework may fail or have an unknown
//! outcome.

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Settings};

use crate::support::admin::transfer_leader;
use crate::support::long_running_task::LongRunningTask;
use crate::support::task_load::TaskLoad;

const TIMES: usize = 4;
/// A metric that a new leader must report from its first moment, even before any agent has connected.
const RUNNING: &str = "master/tasks_running";

/// Transfers the leadership on request, or by ending the leader with SIGTERM, as a service manager does.
async fn hand_over(cluster: &mut Cluster, on_request: bool) -> Result<usize> {
    if on_request {
        transfer_leader(cluster).await?;
        return cluster.wait_for_leader().await;
    }
    let leader = cluster.wait_for_leader().await?;
    let ended = cluster.masters[leader].terminate().await?;
    ensure!(ended.success(), "{} ended with {ended}", cluster.masters[leader].name);
    let next = cluster.wait_for_leader().await?;
    cluster.masters[leader].start()?;
    Ok(next)
}

async fn running_tasks(cluster: &Cluster, master: usize) -> Result<f64> {
    let address = cluster.masters[master].address.to_string();
    let page = mesarch_client::operator::get(&address, "/metrics/snapshot").await?;
    let page: serde_json::Value = serde_json::from_slice(&page.body)?;
    page[RUNNING].as_f64().with_context(|| format!("no {RUNNING}"))
}

async fn hand_over_again_and_again() -> Result<()> {
    let settings = Settings {
        // A short interval, so that at every moment some launches are in flight.
        master_flags: vec!["--allocation-interval=20ms".to_owned()],
        agent_flags: vec!["--resources=cpus:8;mem:4096".to_owned()],
        ..Settings::default()
    };
    let mut cluster = Cluster::start(3, 1, settings).await?;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    let load = TaskLoad::start(cluster.addresses(), &cluster.dir().join("marks"), "true").await?;
    for time in 0..TIMES {
        load.wait_for_more(1 + time % 4).await?;
        let leader = hand_over(&mut cluster, time % 2 == 0).await?;
        ensure!(running_tasks(&cluster, leader).await? >= 1.0, "the next leader does not count what runs");
        load.wait_for_more(1).await?;
        for master in 0..3 {
            cluster.wait_until_joined(master).await?;
        }
    }
    ensure!(load.in_doubt() == 0, "{} tasks were in doubt", load.in_doubt());
    long_task.check_runs().await?;
    load.settle().await?;
    load.check()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn frameworks_do_not_notice_a_leader_transfer() {
    hand_over_again_and_again().await.unwrap();
}
