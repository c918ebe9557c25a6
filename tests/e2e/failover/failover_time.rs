//! The time from the death of the leader to the next committed change.

use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};
use tokio::time::Instant;

use crate::support::admin::set_weight;

/// Usually about 0.1 s; generous for a busy machine, and far below the election timeout.
const FAILOVER_MAX: Duration = Duration::from_secs(10);
/// Without the crash detector a failover takes at least the shortest election timeout.
const SLOW_TIMERS: [&str; 3] = ["--heartbeat=1s", "--election-min=15s", "--election-max=20s"];

async fn kill_the_leader() -> Result<()> {
    let settings = Settings { master_flags: SLOW_TIMERS.map(str::to_owned).into(), ..Settings::default() };
    let mut cluster = Cluster::start(3, 0, settings).await?;
    let killed = cluster.kill_leader().await?;
    let began = Instant::now();
    wait_for("a change that the next leader commits", async || {
        for (_, master) in cluster.masters.iter().enumerate().filter(|(index, _)| *index != killed) {
            if set_weight(master.address, "eng", 2_000).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await?;
    let took = began.elapsed();
    ensure!(took < FAILOVER_MAX, "the failover took {took:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_before_the_election_timeout() {
    kill_the_leader().await.unwrap();
}
