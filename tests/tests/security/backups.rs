//! The retention of backups.

use anyhow::{Result, ensure};
use mesarch_testkit::Cluster;

use super::{administer, secure};

async fn second_cluster() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let save = ["snapshot", "save", &folder.path().display().to_string(), "--keep=2"];
    let mut expected = 0;
    for _ in 0..2 {
        let cluster = Cluster::start(1, 0, secure()).await?;
        for _ in 0..3 {
            administer(&cluster, &save).await?;
        }
        expected += 2;
        let files: Vec<_> = std::fs::read_dir(&folder)?.collect();
        ensure!(files.len() == expected, "two backups of each cluster stay: {files:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_another_cluster_are_never_deleted() {
    second_cluster().await.unwrap();
}
