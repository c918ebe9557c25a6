//! pymesos 0.3.15: scheduler, executor and operator calls, through a follower and across a change of the
//! leader.

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Node, Settings, wait_for};
use tokio::process::Command;

use crate::support::admin::transfer_leader;
use crate::support::script::{Script, folder, installed};
use crate::support::zookeeper::Listeners;

const PHASES: [&str; 7] =
    ["REGISTERED", "RUNNING", "RECONCILED", "MESSAGE", "FINISHED", "KILLED", "ACKNOWLEDGED"];

/// Starts a scenario of pymesos with these arguments.
async fn start(scenario: &str, arguments: &[&str]) -> Result<Script> {
    let python = installed("pymesos", "0.3.15").await?.join("bin/python");
    Script::start(
        Command::new(python).arg(folder("conformance/clients/pymesos").join(scenario)).args(arguments),
    )
}

async fn start_scheduler(master: &str, more: &[&str]) -> Result<Script> {
    let python = installed("pymesos", "0.3.15").await?.join("bin/python");
    let executor = format!(
        "exec {} {}",
        python.display(),
        folder("conformance/clients/pymesos").join("executor.py").display()
    );
    start("scheduler.py", &[&[master, executor.as_str()], more].concat()).await
}

/// Waits until the framework is completed and its executor has ended.
async fn is_gone(cluster: &Cluster) -> Result<()> {
    wait_for("the framework to be torn down and its executor to end", async || {
        let state = cluster.operator().state().await.ok()?;
        let open = state["frameworks"].as_array()?.len();
        (open == 0 && cluster.executor_processes() == 0).then_some(())
    })
    .await
}

/// The executor driver of pymesos does not send its token.
fn without_tokens() -> Settings {
    Settings { agent_flags: vec!["--executor-auth=optional".to_owned()], ..Settings::default() }
}

async fn through_a_follower() -> Result<()> {
    let cluster = Cluster::start(3, 1, without_tokens()).await?;
    let follower = (cluster.wait_for_leader().await? + 1) % 3;
    let scenario = start_scheduler(&cluster.masters[follower].address.to_string(), &[]).await?;
    scenario.finish(&PHASES).await?;
    is_gone(&cluster).await
}

/// Ways to change the leader. pymesos knows only one address, so the master there must answer as a follower
/// and name the leader.
#[derive(Clone, Copy)]
enum Change {
    /// The leader transfers its leadership and keeps running.
    Transfer,
    /// The leader is stopped with SIGTERM and restarts.
    Restart,
}

async fn across_a_change_of_leader(change: Change) -> Result<()> {
    let mut cluster = Cluster::start(3, 1, without_tokens()).await?;
    let leader = cluster.wait_for_leader().await?;
    let address = cluster.masters[leader].address.to_string();
    let mut scenario = start_scheduler(&address, &["--wait-for-failover"]).await?;
    for phase in &PHASES[..2] {
        scenario.expect(phase).await?;
    }
    match change {
        Change::Transfer => drop(transfer_leader(&cluster).await?),
        Change::Restart => {
            let status = cluster.masters[leader].terminate().await?;
            ensure!(status.success(), "a master that is asked to stop ends well, not with {status}");
            cluster.masters[leader].start()?;
        }
    }
    scenario.expect("RETURNED").await?;
    scenario.expect("REPEATED").await?;
    scenario.finish(&PHASES[2..]).await?;
    is_gone(&cluster).await
}

/// The scheduler finds the leader with `zk://`. `fail` is applied to the leader while tasks run.
async fn with_zk_across_a_failure(fail: fn(&mut Node) -> Result<()>) -> Result<()> {
    let (mut cluster, listeners) = Listeners::start(1, without_tokens()).await?;
    let mut scenario = start_scheduler(&listeners.url(), &["--wait-for-failover"]).await?;
    for phase in &PHASES[..2] {
        scenario.expect(phase).await?;
    }
    let leader = cluster.wait_for_leader().await?;
    fail(&mut cluster.masters[leader])?;
    scenario.expect("RETURNED").await?;
    scenario.expect("REPEATED").await?;
    scenario.finish(&PHASES[2..]).await
}

/// Runs every call and checks every event of pymesos' operator drivers. The agent is taken down for
/// maintenance meanwhile.
async fn operators_through_a_follower() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let follower = (cluster.wait_for_leader().await? + 1) % 3;
    let address = cluster.masters[follower].address.to_string();
    let mut scenario = start("operators.py", &[&address, &cluster.agents[0].address.to_string()]).await?;
    for phase in ["WATCHED", "READ", "AGENT", "SHARED", "RESERVED", "REPLACE AGENT"] {
        scenario.expect(phase).await?;
    }
    wait_for("the agent to end for maintenance", async || cluster.agents[0].ended()).await?;
    // The process has already ended; this only reaps it.
    cluster.agents[0].kill()?;
    cluster.agents[0].start()?;
    scenario.finish(&["MAINTAINED"]).await
}

#[tokio::test]
#[ignore = "system: needs packages from PyPI"]
async fn pymesos_operator_calls_and_events_work_through_a_follower() {
    operators_through_a_follower().await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs packages from PyPI"]
async fn pymesos_schedulers_work_through_a_follower() {
    through_a_follower().await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs packages from PyPI"]
async fn pymesos_keeps_its_framework_id_after_a_leader_transfer() {
    across_a_change_of_leader(Change::Transfer).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs packages from PyPI"]
async fn pymesos_keeps_its_framework_id_after_a_leader_restart() {
    across_a_change_of_leader(Change::Restart).await.unwrap();
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn pymesos_with_zk_keeps_its_tasks_when_the_leader_is_killed() {
        with_zk_across_a_failure(Node::kill).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn pymesos_with_zk_keeps_its_tasks_when_the_leader_is_frozen() {
        with_zk_across_a_failure(|leader| leader.pause()).await.unwrap();
    }
}
