//! A killed leader must not continue its old term after a restart.
//!
//! A leader sends entries to followers while its own disk still writes them. In its old term, the restarted
//! leader could miss entries that others store or that are committed, and reuse their indexes for new ones.

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings};

use crate::support::admin::status;

async fn kill_and_restart() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, Settings::default()).await?;
    let address = cluster.masters[0].address;
    for _ in 0..3 {
        let before = status(address).await?;
        ensure!(before.leading, "the only master leads: {before:?}");
        cluster.masters[0].kill()?;
        cluster.masters[0].start()?;
        cluster.wait_for_leader().await?;
        let after = status(address).await?;
        ensure!(after.term > before.term, "led on in term {} after a restart", before.term);
        ensure!(after.applied > before.applied, "entries are lost: {} of {}", after.applied, before.applied);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_leader_gets_a_new_term() {
    kill_and_restart().await.unwrap();
}
