//! Task groups: their tasks are launched, delivered and ended together, even if the leader changes.

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::{TaskBuilder, allocation_role, framework, is_terminal, scalar};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{
    CommandInfo, ContainerInfo, ExecutorId, ExecutorInfo, Offer, Resource, TaskInfo, TaskState, TaskStatus,
    task_status::Reason,
};
use mesarch_testkit::{Cluster, DEADLINE, Settings};
use tokio::time::timeout;

const RESOURCES: &str = "--resources=cpus:4;mem:2048;disk:1024";

async fn next(scheduler: &mut Scheduler) -> Result<Event> {
    Ok(timeout(DEADLINE, scheduler.next()).await.context("no event in time")??)
}

/// The executor for task groups that is built into the agent.
fn default_executor() -> ExecutorInfo {
    ExecutorInfo {
        executor_id: ExecutorId { value: "e".to_owned() },
        r#type: Some(mesarch_client::v1::executor_info::Type::Default as i32),
        ..ExecutorInfo::default()
    }
}

/// A custom executor that supports task groups.
fn custom_executor() -> Result<ExecutorInfo> {
    let command = CommandInfo {
        shell: Some(false),
        value: Some(mesarch_testkit::cluster::binary()?.display().to_string()),
        arguments: ["mesarch", "default-executor"].map(str::to_owned).to_vec(),
        ..CommandInfo::default()
    };
    let kind = Some(mesarch_client::v1::executor_info::Type::Custom as i32);
    Ok(ExecutorInfo { r#type: kind, command: Some(command), ..default_executor() })
}

/// Resources of these amounts, allocated to the offer's role.
fn of(offer: &Offer, amounts: &[(&str, f64)]) -> Vec<Resource> {
    let role = offer.resources.first().and_then(allocation_role).map(str::to_owned);
    let allocation = mesarch_client::v1::resource::AllocationInfo { role };
    let one = |(name, amount): &(&str, f64)| Resource {
        allocation_info: Some(allocation.clone()),
        ..scalar(name, *amount)
    };
    amounts.iter().map(one).collect()
}

/// Launches two tasks as a group on the first offer, each in a container with these settings.
async fn launch(
    scheduler: &mut Scheduler,
    executor: ExecutorInfo,
    container: Option<ContainerInfo>,
    commands: [&str; 2],
) -> Result<()> {
    let calls = scheduler.calls();
    loop {
        let Event::Offers(offers) = next(scheduler).await? else { continue };
        let offer = offers.into_iter().next().context("an OFFERS event holds offers")?;
        let task = |(id, command): (&str, &str)| {
            let amounts = of(&offer, &[("cpus", 0.1), ("mem", 32.0)]);
            let task = TaskBuilder::command(id, command).resources(amounts).on(&offer.agent_id);
            TaskInfo { container: container.clone(), ..task }
        };
        let tasks: Vec<_> = ["a", "b"].into_iter().zip(commands).map(task).collect();
        let resources = of(&offer, &[("cpus", 0.1), ("mem", 32.0), ("disk", 16.0)]);
        calls.launch_group([offer.id.clone()], ExecutorInfo { resources, ..executor }, tasks).await?;
        calls.suppress(&[]).await?;
        return Ok(());
    }
}

/// Waits until both tasks are in a wanted state, and returns their last statuses.
async fn both(scheduler: &mut Scheduler, wanted: impl Fn(TaskState) -> bool) -> Result<[TaskStatus; 2]> {
    let mut last = [None, None];
    while last.iter().any(|known: &Option<TaskStatus>| !known.as_ref().is_some_and(|s| wanted(s.state()))) {
        if let Event::Update(status) = next(scheduler).await? {
            let place = usize::from(status.task_id.value == "b");
            last[place] = Some(status);
        }
    }
    Ok(last.map(Option::unwrap_or_default))
}

async fn start() -> Result<(Cluster, Scheduler)> {
    let settings = Settings { agent_flags: vec![RESOURCES.to_owned()], ..Settings::default() };
    let cluster = Cluster::start(3, 1, settings).await?;
    let scheduler = Scheduler::connect(Options::new(cluster.addresses(), framework("groups"))).await?;
    Ok((cluster, scheduler))
}

/// Kills the leader while both tasks run. The tasks end when a file appears.
async fn outlives_its_leader(executor: ExecutorInfo) -> Result<()> {
    let (mut cluster, mut scheduler) = start().await?;
    let go = cluster.dir().join("go");
    let command = format!("until [ -e {} ]; do sleep 0.05; done", go.display());
    launch(&mut scheduler, executor, None, [&command, &command]).await?;
    both(&mut scheduler, |state| state == TaskState::TaskRunning).await?;
    cluster.kill_leader().await?;
    cluster.wait_for_leader().await?;
    std::fs::write(&go, "")?;
    let ended = both(&mut scheduler, is_terminal).await?;
    for status in ended {
        ensure!(status.state() == TaskState::TaskFinished, "{status:?}");
        ensure!(status.executor_id.as_ref().is_some_and(|id| id.value == "e"), "{status:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_task_group_of_a_custom_executor_survives_a_failover() {
    outlives_its_leader(custom_executor().unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_group_of_the_default_executor_survives_a_failover() {
    outlives_its_leader(default_executor()).await.unwrap();
}

async fn fails_together() -> Result<()> {
    let (_cluster, mut scheduler) = start().await?;
    launch(&mut scheduler, default_executor(), None, ["sleep 0.2; exit 7", "exec sleep 1000"]).await?;
    let [failed, killed] = both(&mut scheduler, is_terminal).await?;
    ensure!(failed.state() == TaskState::TaskFailed, "{failed:?}");
    ensure!(failed.message.as_deref() == Some("Command exited with status 7"), "{failed:?}");
    ensure!(killed.state() == TaskState::TaskKilled, "{killed:?}");
    Ok(())
}

async fn exceeds_its_memory() -> Result<()> {
    let (_cluster, mut scheduler) = start().await?;
    // The executor and the tasks may use 96 MB together. `tail` has to keep everything, because there is no
    // line break.
    let commands = [
        "head -c 60000000 /dev/zero | tail > /dev/null; exec sleep 1000",
        "head -c 200000000 /dev/zero | tail",
    ];
    launch(&mut scheduler, default_executor(), None, commands).await?;
    let mut ended = both(&mut scheduler, is_terminal).await?;
    // The kernel chooses the process that ends, which may belong to either task.
    ended.sort_by_key(|status| status.state() == TaskState::TaskFailed);
    let [killed, failed] = ended;
    ensure!(killed.state() == TaskState::TaskKilled, "{killed:?}");
    ensure!(failed.reason() == Reason::ContainerLimitationMemory, "{failed:?}");
    ensure!(failed.message().starts_with("Memory limit exceeded: Requested: 96MB"), "{failed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs control groups"]
async fn a_task_group_shares_a_memory_limit() {
    exceeds_its_memory().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_task_that_fails_ends_its_group() {
    fails_together().await.unwrap();
}

async fn shares_a_directory() -> Result<()> {
    let (_cluster, mut scheduler) = start().await?;
    let container = r#"{ "type": "MESOS", "volumes": [{ "mode": "RW", "container_path": "common",
        "source": { "type": "SANDBOX_PATH", "sandbox_path": { "type": "PARENT", "path": "shared" } } }] }"#;
    let container = mesarch_mesos_api::json::decode(container.as_bytes())?;
    let commands = ["touch common/file", "until [ -e common/file ]; do sleep 0.05; done"];
    launch(&mut scheduler, default_executor(), Some(container), commands).await?;
    let ended = both(&mut scheduler, is_terminal).await?;
    ensure!(ended.iter().all(|status| status.state() == TaskState::TaskFinished), "{ended:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root"]
async fn tasks_of_a_group_can_share_a_directory_of_their_executor() {
    shares_a_directory().await.unwrap();
}
