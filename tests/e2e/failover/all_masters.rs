//! All masters are killed at once under load. Everything that was acknowledged must still exist after their
//! restart.

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Node, Settings, wait_for};

use crate::support::allocation::{all_tasks, check_allocation};
use crate::support::long_running_task::LongRunningTask;
use crate::support::task_load::TaskLoad;

const ROUNDS: usize = 2;

/// Kills all masters. They are paused first, so that none can react to the end of another one.
fn kill_all(masters: &mut [Node]) -> Result<()> {
    masters.iter().try_for_each(Node::pause)?;
    masters.iter_mut().try_for_each(Node::kill)
}

async fn kill_all_at_once() -> Result<()> {
    let settings = Settings {
        master_flags: vec!["--allocation-interval=200ms".to_owned()],
        agent_flags: vec!["--resources=cpus:4;mem:2048".to_owned()],
        ..Settings::default()
    };
    let mut cluster = Cluster::start(3, 1, settings).await?;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    let file = cluster.dir().join("marks");
    let load = TaskLoad::start(cluster.addresses(), &file, "sleep 0.5").await?;
    for _ in 0..ROUNDS {
        load.wait_for_more(10).await?;
        kill_all(&mut cluster.masters)?;
        // Without a leader, no task can be reported as ended.
        let live = load.live();
        long_task.check_runs().await?;
        cluster.masters.iter_mut().try_for_each(Node::start)?;
        let first = wait_for("an answer to /state", async || cluster.operator().state().await.ok()).await?;
        long_task.check_known(&first)?;
        check_allocation(&first)?;
        let known = all_tasks(&first);
        let missing: Vec<_> = live.iter().filter(|id| !known.contains(id.as_str())).collect();
        ensure!(missing.is_empty(), "accepted and live, but not in the first /state: {missing:?}");
        load.check_all_known().await?;
        cluster.wait_until_ready().await?;
    }
    load.wait_for_more(5).await?;
    long_task.check_runs().await?;
    load.settle().await?;
    load.check()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_data_survives_a_crash_of_all_masters() {
    kill_all_at_once().await.unwrap();
}
