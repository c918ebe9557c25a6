//! The command-line tool of Mesos, as released on PyPI: lists tasks, and runs commands next to them.

use std::path::Path;
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, DEADLINE, Settings};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::support::long_running_task::LongRunningTask;
use crate::support::script::{folder, installed};

/// Runs a command of the tool with this input.
async fn mesos(python: &Path, config: &Path, arguments: &[&str], input: &str) -> Result<Output> {
    let mut command = Command::new(python);
    command
        .arg(folder("conformance/clients/mesos-cli").join("run.py"))
        .args(arguments)
        .env("MESOS_CLI_CONFIG", config);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut process = command.spawn()?;
    process.stdin.take().context("standard input is piped")?.write_all(input.as_bytes()).await?;
    Ok(timeout(DEADLINE, process.wait_with_output()).await.context("the tool does not end")??)
}

async fn commands_next_to_a_task() -> Result<()> {
    let place = installed("mesos-cli", "1.0.0").await?;
    let cluster = Cluster::start(1, 1, Settings::default()).await?;
    let _task = LongRunningTask::start(cluster.addresses(), "cli", 60.0, cluster.dir()).await?;
    let config = cluster.dir().join("mesos.toml");
    std::fs::write(&config, format!("[master]\naddress = {:?}\n", cluster.masters[0].address.to_string()))?;
    let python = place.join("bin/python");
    let run = async |arguments: &[&str], input: &str| mesos(&python, &config, arguments, input).await;
    let listed = run(&["task", "list"], "").await?;
    ensure!(String::from_utf8_lossy(&listed.stdout).contains("cli-task"), "{listed:?}");
    let ended = run(&["task", "exec", "cli-task", "sh", "-c", "echo out; echo err >&2; exit 3"], "").await?;
    ensure!(ended.status.code() == Some(3), "{ended:?}");
    ensure!(ended.stdout == b"out\n" && ended.stderr == b"err\n", "{ended:?}");
    let ended = run(&["task", "exec", "--interactive", "cli-task", "tr", "a-z", "A-Z"], "typed\n").await?;
    ensure!(ended.status.success() && ended.stdout == b"TYPED\n", "{ended:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "system: needs packages from PyPI"]
async fn the_mesos_cli_runs_commands_next_to_a_task() {
    commands_next_to_a_task().await.unwrap();
}
