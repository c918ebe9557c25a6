//! Feature levels: the cluster switches to the new level by itself when the last old master has been
//! upgraded.
//!
//! New masters are those that may use the next level, which only debug builds have.

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};

use crate::support::admin::{make_leader, set_weight, status};

const OLD_LEVEL: u32 = mesarch_state::FEATURE_LEVEL_MAX;
const NEW_LEVEL: u32 = OLD_LEVEL + 1;

async fn levels(cluster: &Cluster) -> Option<Vec<u32>> {
    let mut levels = Vec::new();
    for master in &cluster.masters {
        levels.push(status(master.address).await.ok()?.level);
    }
    Some(levels)
}

async fn wait_for_levels(cluster: &Cluster, expect: u32) -> Result<()> {
    wait_for(&format!("feature level {expect} everywhere"), async || {
        levels(cluster).await?.into_iter().all(|level| level == expect).then_some(())
    })
    .await
}

async fn restart(cluster: &mut Cluster, who: usize) -> Result<()> {
    cluster.masters[who].terminate().await?;
    cluster.masters[who].start()?;
    cluster.wait_until_joined(who).await
}

async fn rolling_upgrade() -> Result<()> {
    let new = format!("--feature-level-max={NEW_LEVEL}");
    let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
    wait_for_levels(&cluster, OLD_LEVEL).await?;
    for who in 0..3 {
        cluster.masters[who].add_flag(&new);
        restart(&mut cluster, who).await?;
        // The leader asks all others for their levels. Here the leader is a master that knows the new level.
        make_leader(&cluster, who).await?;
        set_weight(cluster.masters[who].address, "eng", 1000 + who as u64).await?;
        if who < 2 {
            wait_for("the leader to compare what all masters know", async || {
                cluster.masters[who].log().contains("the feature level stays").then_some(())
            })
            .await?;
            for master in &cluster.masters {
                let level = status(master.address).await?.level;
                ensure!(
                    level == OLD_LEVEL,
                    "{} is at feature level {level} beside older masters",
                    master.name
                );
            }
        }
    }
    wait_for_levels(&cluster, NEW_LEVEL).await?;
    cluster.kill_leader().await?;
    for master in &mut cluster.masters {
        master.kill()?;
        // From now on the flag has no effect, because the cluster already uses the new level.
        master.forget_flag(&new);
        master.start()?;
    }
    cluster.wait_for_leader().await?;
    wait_for_levels(&cluster, NEW_LEVEL).await?;
    let rose = |log: &str| log.matches("the feature level rises").count();
    let rises: usize = cluster.masters.iter().map(|master| rose(&master.log())).sum();
    ensure!(rises == 1, "it rose {rises} times");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; only a debug build has a next feature level"]
async fn the_feature_level_rises_after_the_last_master_is_upgraded() {
    rolling_upgrade().await.unwrap();
}
