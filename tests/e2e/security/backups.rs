//! The retention of backups, and who may download them.

use std::path::Path;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, cluster::binary, wait_for};
use tokio::process::Command;

use super::{administer, administer_with, run_as, secure};
use crate::support::command::{finish, run};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_outdated_key_is_refused_before_a_restore_and_a_restore_is_audited() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let key = cluster.data_dir(0).join("security/cluster.key").display().to_string();
    let [old_key, backup, restored] =
        ["old.key", "backup", "restored"].map(|name| cluster.dir().join(name).display().to_string());
    std::fs::copy(&key, &old_key)?;
    administer(&cluster, &["ca", "rotate", "--replace-cluster-key"]).await?;
    administer(&cluster, &["snapshot", "save", &backup]).await?;

    let inspect = ["snapshot", "inspect", &backup];
    let restore = ["snapshot", "restore", &backup, "--data-dir", &restored];
    for command in [&inspect[..], &restore] {
        let ended = run("", &[command, &["--cluster-key", &old_key]].concat()).await?;
        ensure!(ended.status == 1 && ended.err.contains("does not open this state"), "{ended:?}");
    }
    let without_key = run("", &restore).await?;
    ensure!(without_key.status == 2 && without_key.err.contains("--cluster-key"), "{without_key:?}");
    ensure!(!Path::new(&restored).exists(), "a refused restore has written something");

    cluster.masters[0].kill()?;
    cluster.restore_master_with(0, Path::new(&backup), &[format!("--cluster-key={key}")])?;
    for command in ["audit", "events"] {
        let lines = wait_for(command, async || administer(&cluster, &[command]).await.ok()).await?;
        ensure!(lines.lines().any(|line| line.contains("restore") && line.contains(&backup)), "{lines}");
    }
    Ok(())
}
