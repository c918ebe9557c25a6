//! The files with which a client reaches a cluster.

use std::fs;

use anyhow::{Result, ensure};
use mesarch_testkit::Cluster;

use super::{administer, run_as, secure};

async fn settings_from_files() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let masters = cluster.dir().join("masters.txt");
    fs::write(&masters, format!("master@{}\n", cluster.masters[0].address))?;
    let flag = format!("--master=file://{}", masters.display());
    let token = administer(&cluster, &["user", "add", "annabel"]).await? + "\n";
    let file = cluster.dir().join("annabel.token");
    fs::write(&file, &token)?;
    for secret in [token, format!("file://{}", file.display())] {
        let ended = run_as(&cluster, Some(&secret), &["whoami", &flag]).await?;
        ensure!(ended.status == 0 && ended.out.contains("annabel"), "{ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn masters_and_tokens_can_come_from_files() {
    settings_from_files().await.unwrap();
}
