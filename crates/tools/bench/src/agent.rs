//! `agent`: measures how fast a real agent starts tasks.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use mesarch_client::{
    builders::{TaskBuilder, carve, framework, is_terminal},
    scheduler::{Event, Scheduler},
    v1::{Offer, TaskState},
};
use mesarch_testkit::{Settings, wait_for};
use tokio::{process::Command, time::timeout};

use crate::{
    cluster::{Logs, cpu_used},
    report::Report,
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of tasks of each kind. They run one after the other.
    #[arg(long, default_value_t = 50)]
    tasks: usize,
    /// Number of tasks that start at once, to measure the throughput and the CPU time of a task.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    burst: u32,
    /// Further flags for the agents, such as `--executor-program=FILE`.
    #[arg(last = true, value_name = "AGENT_FLAGS")]
    flags: Vec<String>,
    /// Also measures `docker run` and tasks in Docker containers with this image, which must contain the
    /// program `true`.
    #[arg(long, value_name = "IMAGE")]
    docker: Option<String>,
}

/// Maximum time for one task.
const TASK_MAX: Duration = Duration::from_secs(60);

/// Measures the time from ACCEPT to TASK_RUNNING, and the cost of many short tasks.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let mut report = Report::of_cluster("agent", 1);
    let mut add = |kind, values| report.labelled("accept_to_running_ms", "ms", &[("task", kind)], values);
    add("command", start_times(&args, logs, &[], program).await?);
    add("command without limits", start_times(&args, logs, &["--no-limits"], program).await?);
    if let Some(image) = &args.docker {
        let container = |id: &str| TaskBuilder::docker(id, image, &["true".to_owned()]);
        add("Docker container", start_times(&args, logs, &[], container).await?);
        report.labelled(
            "duration_ms",
            "ms",
            &[("command", "docker run")],
            docker_runs(args.tasks, image).await?,
        );
    }
    burst(&args, logs, &mut report).await?;
    Ok(report)
}

fn program(id: &str) -> TaskBuilder {
    TaskBuilder::program(id, "true", &["true".to_owned()])
}

/// Launches tasks in one ACCEPT, and waits for their end. The CPU time is that of the agent, its executors
/// and their tasks.
async fn burst(args: &Args, logs: &Logs, report: &mut Report) -> anyhow::Result<()> {
    let count = args.burst;
    let mut agent_flags = args.flags.clone();
    agent_flags.push(format!("--resources=cpus:{count};mem:{}", u64::from(count) * 32));
    let cluster = crate::security::start_cluster(1, 1, Settings { agent_flags, ..logs.settings() }).await?;
    let agent = cluster.agents.first().and_then(|agent| agent.pid()).context("the agent has ended")?;
    let mut scheduler =
        Scheduler::connect(crate::security::scheduler_options(cluster.addresses(), framework("bench")))
            .await?;
    let offer =
        timeout(TASK_MAX, next_offer(&mut scheduler, &mut Vec::new())).await.context("no offer")??;
    let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is too small")?;
    let task = |number| program(&format!("task-{number}")).resources(resources.clone()).on(&offer.agent_id);
    let began = Instant::now();
    let cpu_before = cpu_used(agent)?;
    let mut finished = 0;
    scheduler.calls().launch([offer.id.clone()], (0..count).map(task)).await?;
    while finished < count {
        if let Event::Update(status) = timeout(TASK_MAX, scheduler.next()).await.context("a task hangs")??
            && is_terminal(status.state())
        {
            ensure!(status.state() == TaskState::TaskFinished, "a task ended with {status:?}");
            finished += 1;
        }
    }
    report.figure("tasks_per_second", "1/s", vec![f64::from(count) / began.elapsed().as_secs_f64()]);
    let runs = cluster.work_dir(0).join("meta/runs");
    wait_for("the end of all executors", async || runs.read_dir().ok()?.next().is_none().then_some(()))
        .await?;
    let cpu = (cpu_used(agent)? - cpu_before) / count;
    report.figure("cpu_per_task_ms", "ms", vec![cpu.as_secs_f64() * 1000.0]);
    Ok(())
}

async fn next_offer(scheduler: &mut Scheduler, offers: &mut Vec<Offer>) -> anyhow::Result<Offer> {
    loop {
        if let Some(offer) = offers.pop() {
            return Ok(offer);
        }
        if let Event::Offers(new) = scheduler.next().await? {
            offers.extend(new);
        }
    }
}

/// Runs tasks on a new agent with these flags.
async fn start_times(
    args: &Args,
    logs: &Logs,
    flags: &[&str],
    task: impl Fn(&str) -> TaskBuilder,
) -> anyhow::Result<Vec<f64>> {
    let agent_flags = flags.iter().map(|&flag| flag.to_owned()).chain(args.flags.clone()).collect();
    let cluster = crate::security::start_cluster(1, 1, Settings { agent_flags, ..logs.settings() }).await?;
    let mut scheduler =
        Scheduler::connect(crate::security::scheduler_options(cluster.addresses(), framework("bench")))
            .await?;
    let mut times = Vec::new();
    let mut offers = Vec::new();
    for number in 0..args.tasks {
        let task = task(&format!("task-{number}"));
        let time = timeout(TASK_MAX, start_time(&mut scheduler, task, &mut offers)).await;
        times.push(time.context("a task hangs")??);
    }
    scheduler.calls().teardown().await?;
    Ok(times)
}

/// Runs a task to its end. Returns the time from ACCEPT to TASK_RUNNING, in ms.
///
/// `offers` keeps the offers that arrive meanwhile. If they were declined, the agent would not be offered
/// again for 5 s.
async fn start_time(
    scheduler: &mut Scheduler,
    task: TaskBuilder,
    offers: &mut Vec<Offer>,
) -> anyhow::Result<f64> {
    let offer = next_offer(scheduler, offers).await?;
    let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is too small")?;
    let task = task.resources(resources).on(&offer.agent_id);
    let began = Instant::now();
    let mut time = None;
    scheduler.calls().launch([offer.id], [task]).await?;
    loop {
        match scheduler.next().await? {
            Event::Offers(new) => offers.extend(new),
            Event::Update(status) if status.state() == TaskState::TaskRunning => {
                time = Some(began.elapsed().as_secs_f64() * 1000.0);
            }
            Event::Update(status) if is_terminal(status.state()) => match time {
                Some(time) if status.state() == TaskState::TaskFinished => return Ok(time),
                _ => bail!("a task ended with {status:?}"),
            },
            _ => {}
        }
    }
}

/// Runs containers without Mesarch. Returns the duration of each command, in ms.
async fn docker_runs(count: usize, image: &str) -> anyhow::Result<Vec<f64>> {
    let mut times = Vec::new();
    for _ in 0..count {
        let began = Instant::now();
        let status =
            Command::new("docker").args(["run", "--rm", "--network=host", image, "true"]).status().await?;
        ensure!(status.success(), "docker run ended with {status}");
        times.push(began.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(times)
}
