//! The ways in which `mesarch run -i` ends.

use std::process::Stdio;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings};
use rustix::process::Signal;

use super::daily_work::{Shell, cluster};
use crate::support::command::Running;

/// A second SIGTERM would interrupt the cleanup.
const CLEANS_UP: &str =
    "trap 'trap : TERM; sleep 1 && echo cleaned up; exit 5' TERM; echo up; while :; do sleep 0.05; done";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_task_shows_the_command_and_ends_with_its_status() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &[]).await?;
    shell.exits(3, "run -i --name broken", "exit 3").await?;
    shell.shows("describe task broken", &["failed since", "exited with status 3", "sh -c 'exit 3'"]).await?;
    ensure!(shell.out("run -i --name fine --env PATH=/nowhere /bin/echo hi").await? == "hi\n");
    shell.shows("describe task fine", &["finished since"]).await?;
    // Without its named pipe, the task is killed instead.
    let ended =
        shell.exits(4, "run -i --quiet", "until rm .exit-status 2>&-; do sleep 0.05; done; exit 4").await?;
    ensure!(ended.err.is_empty(), "{ended:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_command_gets_one_sigterm_when_its_task_is_killed() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &[]).await?;
    let start = async |name: &str, script: &str| {
        let mut command = shell.command(&format!("run -i --quiet --name {name}"), script)?;
        command.stderr(Stdio::piped());
        let mut run = Running::start(command)?;
        run.skip_to("up").await.map(|()| run)
    };
    // The outer shell ends at once.
    let wrapped = format!("({CLEANS_UP}); echo never");
    let (mut stopped, mut interrupted) =
        tokio::try_join!(start("stopped", &wrapped), start("interrupted", CLEANS_UP))?;
    shell.out("stop stopped --grace-period 30s").await?;
    stopped.skip_to("cleaned up").await?;
    stopped.skip_errors_to("TASK_KILLED").await?;
    interrupted.signal(Signal::TERM)?;
    interrupted.skip_to("cleaned up").await?;
    ensure!([stopped.wait().await?, interrupted.wait().await?] == [128 + 15; 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_exit_status_and_sigterm_outlast_an_outage_of_the_masters() -> Result<()> {
    let mut cluster = Cluster::start(1, 1, Settings { secure: true, ..Settings::default() }).await?;
    let go = cluster.dir().join("go");
    // The end of the input shows that the agent has accepted it. The agent then caches the credential for
    // 10 s.
    let script =
        format!("cat; echo up; sleep 10; until [ -e {} ]; do sleep 0.05; done; exit 7", go.display());
    let start = async |script: &str| {
        let mut command = Shell::of(&cluster).command("run -i", script)?;
        command.stderr(Stdio::piped());
        let mut run = Running::start(command)?;
        run.skip_to("up").await.map(|()| run)
    };
    let mut interrupted = start(&format!("cat; {CLEANS_UP}")).await?;
    let mut run = start(&script).await?;
    cluster.masters[0].kill()?;
    std::fs::write(go, "")?;
    run.skip_errors_to("waiting for a master").await?;
    interrupted.signal(Signal::TERM)?;
    interrupted.skip_errors_to("to send SIGTERM").await?;
    cluster.masters[0].start()?;
    ensure!(run.wait().await? == 7);
    interrupted.skip_to("cleaned up").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_command_gets_sigterm_and_the_run_ends_without_a_master() -> Result<()> {
    let (mut cluster, shell) = cluster(1, 1, &[]).await?;
    let go = cluster.dir().join("go");
    let start = async |script: &str| {
        let mut run = Running::start(shell.command("run -i --quiet", script)?)?;
        run.skip_to("up").await.map(|()| run)
    };
    let waits = format!("echo up; until [ -e {} ]; do sleep 0.05; done; exit 7", go.display());
    let (ending, mut interrupted) = tokio::try_join!(start(&waits), start(CLEANS_UP))?;
    cluster.masters[0].kill()?;
    std::fs::write(go, "")?;
    interrupted.signal(Signal::TERM)?;
    interrupted.skip_to("cleaned up").await?;
    ensure!(ending.wait().await? == 7);
    interrupted.kill().await
}
