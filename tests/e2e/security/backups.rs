//! The retention of backups, and who may download them.

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, cluster::binary};
use tokio::process::Command;

use super::{administer, administer_with, run_as, secure};
use crate::support::command::finish;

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

async fn failed_save() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let folder = tempfile::tempdir()?;
    let save = ["snapshot", "save", &folder.path().display().to_string(), "--keep=1"];
    let files = || std::fs::read_dir(&folder)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>();
    administer(&cluster, &save).await?;
    let first = files()?;

    // With this limit on the size of files, the download begins, and its first write fails.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"trap '' XFSZ; ulimit -f 0; exec "$@""#, "sh"]).arg(binary()?).args(save);
    limited.env_clear().env("MESARCH_CONFIG", cluster.admin_config()).kill_on_drop(true);
    let ended = finish(limited).await?;
    ensure!(ended.status == 1 && ended.err.contains("cannot write"), "{ended:?}");
    ensure!(first.len() == 1 && files()? == first, "the only backup is lost: {first:?}");

    administer(&cluster, &save).await?;
    let second = files()?;
    ensure!(second.len() == 1 && second != first, "{second:?}");
    Ok(())
}

async fn download_by_user() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let ann = administer(&cluster, &["user", "add", "ann"]).await?;
    administer_with(&cluster, &["acl", "set", "--yes"], r#"{"permissive": true}"#).await?;
    let file = cluster.dir().join("backup");
    let save = ["snapshot", "save", &file.display().to_string(), "--stale"];
    for arguments in [&save[..3], &save] {
        let ended = run_as(&cluster, Some(&ann), arguments).await?;
        ensure!(
            ended.status == 1 && ended.err.contains("only administrators") && !file.exists(),
            "{ended:?}"
        );
    }
    administer(&cluster, &save).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_failed_save_keeps_the_last_backup() {
    failed_save().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_administrators_download_the_state_also_if_it_may_be_stale() {
    download_by_user().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn backups_of_another_cluster_are_never_deleted() {
    second_cluster().await.unwrap();
}
