//! A master that has lost its disk, and still has the flag that creates a cluster.

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};

use super::secure;

async fn wiped(masters: usize, settings: Settings) -> Result<()> {
    let mut cluster = Cluster::start(masters, 0, settings).await?;
    let dir = cluster.data_dir(0);
    let master = &mut cluster.masters[0];
    master.kill()?;
    std::fs::remove_dir_all(&dir)?;
    master.forget_flag("--initial-masters");
    master.forget_flag("--bootstrap");
    master.add_flag("--bootstrap");
    // The default could be too short on a busy machine.
    master.add_environment([("MESARCH_MASTER_BOOTSTRAP_WAIT".to_owned(), "50s".to_owned())]);
    master.start()?;
    let status = wait_for("the master to refuse its start", async || master.newly_ended()).await?;
    ensure!(
        status.code() == Some(2) && master.log_tail().contains("a cluster exists"),
        "{}",
        master.log_tail()
    );
    ensure!(!dir.exists(), "it has written files");
    Ok(())
}

/// One of two masters cannot lead, but still holds elections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_wiped_master_creates_no_cluster_while_the_old_one_runs() {
    for (masters, settings) in [(3, secure()), (2, secure()), (3, Settings::default())] {
        wiped(masters, settings).await.unwrap();
    }
}
