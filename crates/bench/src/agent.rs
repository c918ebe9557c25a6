//! `agent`: measures how fast a real agent starts tasks.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use mesarch_client::{
    builders::{TaskBuilder, carve, framework, is_terminal},
    scheduler::{Event, Options, Scheduler},
    v1::{Offer, TaskState},
};
use mesarch_testkit::{Cluster, Settings};
use tokio::{process::Command, time::timeout};

use crate::{cluster::Logs, report::Report};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of tasks of each kind. They run one after the other.
    #[arg(long, default_value_t = 50)]
    tasks: usize,
    /// Also measures `docker run` and tasks in Docker containers with this image, which must contain the program `true`.
    #[arg(long, value_name = "IMAGE")]
    docker: Option<String>,
}

/// Maximum time for one task.
const TASK_MAX: Duration = Duration::from_secs(60);

/// Measures the time from ACCEPT to TASK_RUNNING, in ms.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let mut report = Report::of_cluster("agent", 1);
    let program = |id: &str| TaskBuilder::program(id, "true", &["true".to_owned()]);
    let mut add = |kind, values| report.labelled("accept_to_running_ms", "ms", &[("task", kind)], values);
    add("command", start_times(args.tasks, logs, &[], program).await?);
    add("command without limits", start_times(args.tasks, logs, &["--no-limits"], program).await?);
    if let Some(image) = args.docker {
        let container = |id: &str| TaskBuilder::docker(id, &image, &["true".to_owned()]);
        add("Docker container", start_times(args.tasks, logs, &[], container).await?);
        report.labelled(
            "duration_ms",
            "ms",
            &[("command", "docker run")],
            docker_runs(args.tasks, &image).await?,
        );
    }
    Ok(report)
}

/// Runs tasks on a new agent with these flags.
async fn start_times(
    count: usize,
    logs: &Logs,
    flags: &[&str],
    task: impl Fn(&str) -> TaskBuilder,
) -> anyhow::Result<Vec<f64>> {
    let agent_flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    let cluster = Cluster::start(1, 1, Settings { agent_flags, ..logs.settings() }).await?;
    let mut scheduler = Scheduler::connect(Options::new(cluster.addresses(), framework("bench"))).await?;
    let (mut times, mut offers) = (Vec::new(), Vec::new());
    for number in 0..count {
        let task = task(&format!("task-{number}"));
        let time = timeout(TASK_MAX, start_time(&mut scheduler, task, &mut offers)).await;
        times.push(time.context("a task hangs")??);
    }
    scheduler.calls().teardown().await?;
    Ok(times)
}

/// Runs a task to its end. Returns the time from ACCEPT to TASK_RUNNING, in ms.
///
/// `offers` keeps the offers that arrive meanwhile. If they were declined, the agent would not be offered again for 5 s.
async fn start_time(
    scheduler: &mut Scheduler,
    task: TaskBuilder,
    offers: &mut Vec<Offer>,
) -> anyhow::Result<f64> {
    let offer = loop {
        match offers.pop() {
            Some(offer) => break offer,
            None => {
                if let Event::Offers(new) = scheduler.next().await? {
                    offers.extend(new);
                }
            }
        }
    };
    let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is too small")?;
    let task = task.resources(resources).on(&offer.agent_id);
    let (began, mut time) = (Instant::now(), None);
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
