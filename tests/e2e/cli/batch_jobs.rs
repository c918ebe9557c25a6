//! The commands of the batch queue, against real clusters.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::wait_for;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use super::daily_work::cluster;
use crate::support::command::{Running, WITHIN};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failed_indexes_are_named_read_and_repeated() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let fixed = cluster.dir().join("fixed");
    let script = format!(
        "echo frame $MESARCH_TASK_INDEX; case $MESARCH_TASK_INDEX in 2|7|8) test -e {} || exit 3; esac",
        fixed.display()
    );
    let ended = shell.exits(3, "run --name sweep --tasks 10 --max-concurrent 4", &script).await?;
    let mut lines: Vec<&str> = ended.out.lines().collect();
    lines.sort_unstable();
    let expected: Vec<String> = (0..10).map(|index| format!("[task.{index}] frame {index}")).collect();
    ensure!(lines == expected && ended.err.contains("failed indexes: 2, 7-8"), "{ended:?}");

    shell.exits(3, "job wait sweep", "").await?;
    shell.shows("job list --all", &["run-sweep-", "7 succeeded, 3 failed"]).await?;
    shell.shows("job status sweep", &["failed with exit status 3: 2, 7-8"]).await?;
    ensure!(shell.json("job status sweep").await?["tasks"][7]["exit_status"] == 3);
    ensure!(shell.out("logs sweep.7").await? == "frame 7\n");
    let failed = shell.out("job logs sweep --failed").await?;
    ensure!(failed == "[task.2] frame 2\n[task.7] frame 7\n[task.8] frame 8\n", "{failed}");

    std::fs::write(&fixed, "")?;
    let repeated = shell.out("job run sweep --failed").await?;
    ensure!(repeated.lines().count() == 3, "{repeated}");
    shell.shows("job status sweep", &["run 2 succeeded", "succeeded: 0-9"]).await?;

    let other = shell.exits(0, "job run sweep -- echo other", "").await?;
    ensure!(other.err.contains("the command succeeded") && !other.err.contains("run 1"), "{other:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_large_array_is_submitted_at_once_and_awaited_through_a_failover() -> Result<()> {
    let (mut cluster, shell) = cluster(3, 1, &["--resources=cpus:1"]).await?;
    let submitted = shell.exits(0, "run --detach --tasks 10000 --cpus 1 sleep 600", "").await?;
    let job = submitted.out.trim();
    ensure!(submitted.err.contains(&format!("mesarch job wait {job}")), "{submitted:?}");
    shell.shows("job list", &[job, "1 running, 9999 queued"]).await?;

    let mut command = shell.command(&format!("job wait {job}"), "")?;
    command.stderr(Stdio::piped());
    let mut waiting = Running::start(command)?;
    let mut messages = BufReader::new(waiting.errors().context("standard error is piped")?).lines();
    let mut next_message = async || -> Result<String> {
        timeout(WITHIN, messages.next_line()).await??.context("the command has ended")
    };
    while !next_message().await?.contains("0/10000") {}

    cluster.kill_leader().await?;
    cluster.wait_for_leader().await?;

    let stopped = shell.out(&format!("job cancel {job}")).await?;
    ensure!(stopped.contains(&format!("{job}: stopped run 1")) && !stopped.contains("revision"), "{stopped}");
    while !next_message().await?.contains("10000 stopped") {}
    ensure!(waiting.wait().await? == 125);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_job_has_retries_and_a_time_limit_and_outlives_its_client() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &["--resources=cpus:1"]).await?;
    let following =
        Running::start(shell.command("run --name slow --retries 1 --time-limit 1s sleep 600", "")?)?;
    shell.shows("job list --all", &["run-slow-"]).await?;
    following.signal(Signal::INT)?;

    shell.shows("job status slow", &["run 1 failed"]).await?;
    ensure!(shell.json("job status slow").await?["tasks"][0]["attempts"] == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn job_logs_fails_if_the_output_is_gone() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &[]).await?;
    shell.exits(0, "run --name tidy --retries 0", "rm stdout").await?;
    let logs = shell.exits(1, "job logs tidy --stdout", "").await?;
    ensure!(logs.err.contains("the output is incomplete"), "{logs:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_job_that_fits_no_agent_says_so_when_it_is_submitted() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &["--resources=cpus:1"]).await?;
    // The command waits only briefly for the reason, which a busy master may not have yet.
    wait_for("the reason", async || {
        let submitted = shell.exits(0, "run --detach --quiet --cpus 2 true", "").await;
        submitted.ok().filter(|submitted| submitted.err.contains("cannot start"))
    })
    .await?;
    Ok(())
}
