//! Masters and agents must keep working while nobody reads their standard error.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Result, ensure};
use mesarch_client::operator;
use mesarch_testkit::{Cluster, Node, Settings, wait_for};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};

use crate::support::admin::set_weight;
use crate::support::command::run;

/// Restarts a node with a full pipe as its log. Returns the pipe.
async fn restart_with_full_pipe(node: &mut Node, dir: &Path) -> Result<File> {
    node.terminate().await?;
    let path = node.log_file().to_owned();
    let fifo = dir.join(format!("{}.pipe", node.name));
    mkfifoat(CWD, &fifo, Mode::RWXU)?;
    let mut pipe = File::from(rustix::fs::open(
        &fifo,
        OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    while pipe.write(b"\n").is_ok() {}
    std::fs::rename(&fifo, &path)?;
    // This causes a warning before the flags are parsed.
    let unknown = ["MESARCH_MASTER_UNKNOWN", "MESARCH_AGENT_UNKNOWN"];
    node.add_environment(unknown.map(|name| (name.to_owned(), "1".to_owned())));
    node.start()?;
    // The testkit reads the log after a failure.
    std::fs::remove_file(&path)?;
    Ok(pipe)
}

async fn dropped_lines(node: &Node) -> Option<u64> {
    let page = operator::get(&node.address.to_string(), "/metrics").await.ok()?.body;
    let page = String::from_utf8_lossy(&page);
    page.lines().find_map(|line| line.strip_prefix("mesarch_log_lines_dropped_total ")?.parse().ok())
}

#[tokio::test]
#[ignore = "slow"]
async fn masters_and_agents_work_while_their_log_is_not_read() -> Result<()> {
    let mut cluster = Cluster::start(1, 1, Settings::default()).await?;
    let dir = cluster.dir().to_owned();
    let mut master_log = restart_with_full_pipe(&mut cluster.masters[0], &dir).await?;
    let _agent_log = restart_with_full_pipe(&mut cluster.agents[0], &dir).await?;
    cluster.wait_until_complete().await?;
    set_weight(cluster.masters[0].address, "audited", 2_000).await?;
    let ended = run(&cluster.addresses().join(","), &["run", "--", "echo", "works"]).await?;
    ensure!((ended.status, ended.out.as_str()) == (0, "works\n"), "{ended:?}");
    ensure!(dropped_lines(&cluster.masters[0]).await == Some(0), "the queue has room");
    ensure!(dropped_lines(&cluster.agents[0]).await == Some(0), "the queue has room");

    let mut text = Vec::new();
    wait_for("the audit line", async || {
        // The pipe has no end, so the read ends with an error when the pipe is empty.
        drop(master_log.read_to_end(&mut text));
        String::from_utf8_lossy(&text).contains("audited").then_some(())
    })
    .await?;
    ensure!(cluster.agents[0].terminate().await?.success(), "the agent stops although its log is blocked");
    Ok(())
}
