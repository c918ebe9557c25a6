//! Drained and removed agents: the next leader completes what an operator requested from the previous one.

use anyhow::{Context, Result, bail, ensure};
use mesarch_client::Ended;
use mesarch_client::builders::{TaskBuilder, carve, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{AgentId, TaskState, TaskStatus, task_status::Reason};
use mesarch_testkit::{Cluster, DEADLINE, Settings, wait_for};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::admin::operate;
use crate::support::command::run;
use crate::support::long_running_task::LongRunningTask;

/// A task that ignores SIGTERM, so that its end takes the whole grace period.
const STUBBORN: &str = "trap '' TERM; while :; do sleep 0.1; done";

async fn next(scheduler: &mut Scheduler) -> Result<Event> {
    Ok(timeout(DEADLINE, scheduler.next()).await.context("no event in time")??)
}

/// Launches a task that never ends by itself. Returns the task's agent.
async fn launch(scheduler: &mut Scheduler) -> Result<AgentId> {
    let calls = scheduler.calls();
    loop {
        match next(scheduler).await? {
            Event::Offers(offers) => {
                let offer = offers.into_iter().next().context("an OFFERS event holds offers")?;
                let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is large enough")?;
                let task = TaskBuilder::command("stubborn", STUBBORN).resources(resources);
                calls.launch([offer.id], [task.on(&offer.agent_id)]).await?;
                calls.suppress(&[]).await?;
            }
            Event::Update(status) if status.state() == TaskState::TaskRunning => {
                return status.agent_id.context("an agent's update names it");
            }
            _ => {}
        }
    }
}

async fn until_ended(scheduler: &mut Scheduler) -> Ended {
    loop {
        if let Err(ended) = scheduler.next().await {
            return ended;
        }
    }
}

async fn end_of_task(scheduler: &mut Scheduler) -> Result<TaskStatus> {
    loop {
        if let Event::Update(status) = next(scheduler).await?
            && is_terminal(status.state())
        {
            return Ok(status);
        }
    }
}

async fn slave(cluster: &Cluster) -> Option<Value> {
    let slaves = cluster.operator().get_json("/slaves").await.ok()?;
    slaves["slaves"].get(0).cloned()
}

async fn drain_over_a_failover() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let mut scheduler = Scheduler::connect(Options::new(cluster.addresses(), framework("drained"))).await?;
    let agent = launch(&mut scheduler).await?;
    let drain = json!({"agent_id": {"value": agent.value}, "max_grace_period": {"seconds": 2}});
    ensure!(operate(&cluster, "DRAIN_AGENT", drain).await? == 200, "the drain was refused");
    cluster.kill_leader().await?;

    let status = end_of_task(&mut scheduler).await?;
    ensure!(status.state() == TaskState::TaskKilled, "{status:?}");
    ensure!(status.reason() == Reason::AgentDraining, "{status:?}");
    let drained = wait_for("the drain's end at the next leader", async || {
        let slave = slave(&cluster).await?;
        (slave["drain_info"]["state"] == "DRAINED").then_some(())
    });
    tokio::select! {
        drained = drained => drained?,
        // The scheduler must continue to receive and acknowledge updates, because an agent is drained only
        // after that.
        ended = until_ended(&mut scheduler) => bail!("the scheduler ended: {ended}"),
    }
    let slave = slave(&cluster).await.context("an agent")?;
    ensure!(slave["deactivated"] == true && slave["active"] == false, "{slave}");
    let reactivate = json!({"agent_id": {"value": agent.value}});
    ensure!(operate(&cluster, "REACTIVATE_AGENT", reactivate).await? == 200, "it is drained");
    scheduler.calls().revive(&[]).await?;
    loop {
        if let Event::Offers(offers) = next(&mut scheduler).await? {
            ensure!(offers[0].agent_id == agent, "another agent's offer");
            return Ok(());
        }
    }
}

/// A drain waits until the framework acknowledges the end of its task, so it outlasts every timeout while the
/// framework is away.
async fn drain_with_timeout() -> Result<()> {
    let cluster = Cluster::start(1, 1, Settings::default()).await?;
    drop(LongRunningTask::start_in(&cluster, "absent", 600.0).await?);
    wait_for("the framework to disconnect", async || {
        (cluster.operator().state().await.ok()?["frameworks"][0]["connected"] == false).then_some(())
    })
    .await?;
    let agent = slave(&cluster).await.context("the agent is registered")?;
    let id = agent["id"].as_str().context("an agent has an id")?;
    let ended = run(&cluster.addresses()[0], &["drain", id, "--yes", "--wait", "--timeout=500ms"]).await?;
    ensure!(ended.status == 1 && ended.err.contains("is not drained after"), "{ended:?}");
    Ok(())
}

async fn end_a_gone_agent() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let mut scheduler = Scheduler::connect(Options::new(cluster.addresses(), framework("gone"))).await?;
    let agent = launch(&mut scheduler).await?;
    let gone = json!({"agent_id": {"value": agent.value}});
    ensure!(operate(&cluster, "MARK_AGENT_GONE", gone.clone()).await? == 200, "refused");
    let status = end_of_task(&mut scheduler).await?;
    ensure!(status.reason() == Reason::AgentRemovedByOperator, "{status:?}");
    wait_for("the agent's process to end", async || cluster.agents[0].ended().map(drop)).await?;
    wait_for("its task's process to end", async || (cluster.executor_processes() == 0).then_some(())).await?;
    ensure!(operate(&cluster, "MARK_AGENT_GONE", gone).await? == 200, "it is gone already");

    // The agent is started again although it was marked gone. Every leader must refuse it.
    cluster.kill_leader().await?;
    cluster.wait_for_leader().await?;
    cluster.agents[0].kill()?;
    cluster.agents[0].start()?;
    wait_for("the agent's process to end again", async || cluster.agents[0].ended().map(drop)).await?;
    ensure!(cluster.agents[0].log().contains("marked the agent gone"), "{}", cluster.agents[0].log_tail());
    ensure!(slave(&cluster).await.is_none(), "it is registered");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_survives_a_failover() {
    drain_over_a_failover().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_gone_agent_ends_with_its_tasks_and_cannot_return() {
    end_a_gone_agent().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn waiting_for_a_drain_fails_at_its_timeout() {
    drain_with_timeout().await.unwrap();
}
