//! An agent on a hardened machine, which starts it with a strict umask and a low limit of open files.

use std::fs::{Permissions, read_to_string, set_permissions, write};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::{TaskBuilder, carve, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkInfo, TaskState};
use mesarch_testkit::cluster::binary;
use mesarch_testkit::{Cluster, DEADLINE, Settings};
use tokio::time::timeout;

/// Soft limit of open files at the start of the agent.
const OPEN_FILES: &str = "1000";

async fn other_users_can_use_their_sandboxes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let program = folder.path().join("mesarch");
    let script =
        format!("#!/bin/sh\numask 077\nulimit -Sn {OPEN_FILES}\nexec {} \"$@\"\n", binary()?.display());
    write(&program, script)?;
    set_permissions(&program, Permissions::from_mode(0o700))?;
    let cluster = Cluster::start(1, 1, Settings { program: Some(program), ..Settings::default() }).await?;
    set_permissions(cluster.dir(), Permissions::from_mode(0o755))?;

    let agent = cluster.agents[0].pid().context("the agent runs")?;
    let limits = read_to_string(format!("/proc/{agent}/limits"))?;
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files")).context("no limit")?;
    let limit: Vec<&str> = limit.split_whitespace().collect();
    ensure!(limit[0] == limit[1], "the agent has not raised its limit: {limits}");

    let info = FrameworkInfo { user: "nobody".into(), ..framework("hardened") };
    let mut scheduler = Scheduler::connect(Options::new(cluster.addresses(), info)).await?;
    let status = loop {
        match timeout(DEADLINE, scheduler.next()).await?? {
            Event::Offers(offers) => {
                let offer = offers.into_iter().next().context("an OFFERS event holds offers")?;
                let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is large enough")?;
                let line =
                    "id -un; umask; ulimit -Sn; echo text > $MESOS_SANDBOX/file; cat $MESOS_SANDBOX/file";
                let task = TaskBuilder::command("t", line).resources(resources).on(&offer.agent_id);
                scheduler.calls().launch([offer.id], vec![task]).await?;
            }
            Event::Update(status) if is_terminal(status.state()) => break status,
            _ => {}
        }
    };
    let files = crate::support::command::files_below(cluster.dir());
    let output = files.iter().find(|file| file.ends_with("stdout")).context("the task has no output")?;
    let output = read_to_string(output)?;
    ensure!(status.state() == TaskState::TaskFinished, "{status:?}: {output}");
    ensure!(output == format!("nobody\n0022\n{OPEN_FILES}\ntext\n"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root"]
async fn tasks_of_other_users_run_on_a_hardened_machine() {
    other_users_can_use_their_sandboxes().await.unwrap();
}
