//! `reconcile`: measures how long a framework takes to learn the state of all its tasks.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use mesarch_client::{
    builders::{self, TaskBuilder},
    scheduler::{Event, Scheduler},
    v1::{AgentId, TaskId, TaskState, task_status::Reason},
};
use tokio::time::timeout;

use crate::{
    cluster::{Cluster, Logs, MASTERS},
    populate,
    report::Report,
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of simulated agents.
    #[arg(long, default_value_t = 100)]
    agents: usize,
    /// Number of running tasks on each agent.
    #[arg(long, default_value_t = 100)]
    tasks_per_agent: usize,
    /// Number of tasks in each call of an explicit reconciliation. Each gives one result.
    #[arg(long, value_delimiter = ',', default_values = ["100", "10000"])]
    tasks_per_call: Vec<std::num::NonZeroUsize>,
    /// Number of reconciliations of each kind.
    #[arg(long, default_value_t = 10)]
    runs: usize,
}

/// Maximum time to wait for the next event.
const EVENT_WAIT: Duration = Duration::from_secs(60);
const TASK_CPUS: f64 = 0.001;
const TASK_MEM_MB: f64 = 1.0;

/// A task, as a reconciliation names it.
type TaskKey = (TaskId, Option<AgentId>);

/// Launches the tasks, and then measures implicit and explicit reconciliations.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let cluster = Cluster::start(MASTERS, logs).await?;
    let _agents = populate::start_agents(&cluster, args.agents).await?;
    let options =
        crate::security::scheduler_options(cluster.masters.clone(), builders::framework("reconciles"));
    let mut scheduler = Scheduler::connect(options).await?;
    let tasks = launch(&mut scheduler, &args).await?;

    let mut report = Report::of_cluster("reconcile", MASTERS);
    report.condition("agents", args.agents);
    report.condition("tasks", tasks.len());

    // A call without tasks asks for all of them.
    let mut kinds: Vec<(String, Vec<&[TaskKey]>)> = vec![("implicit".to_owned(), vec![&[]])];
    for size in &args.tasks_per_call {
        kinds.push((size.to_string(), tasks.chunks(size.get()).collect()));
    }
    for (kind, batches) in &kinds {
        let mut times_ms = Vec::new();
        for _ in 0..args.runs {
            times_ms.push(reconcile(&mut scheduler, batches, tasks.len()).await?.as_secs_f64() * 1e3);
        }
        report.labelled("reconcile_ms", "ms", &[("tasks_per_call", kind)], times_ms);
    }
    Ok(report)
}

/// Accepts one offer of each agent, and waits until all tasks run.
async fn launch(scheduler: &mut Scheduler, args: &Args) -> anyhow::Result<Vec<TaskKey>> {
    let calls = scheduler.calls();
    let offers = crate::calls::offers(scheduler, args.agents).await?;
    calls.suppress(&[]).await?;

    let mut tasks = Vec::new();
    for offer in offers {
        let task = |number: usize| {
            let task = TaskBuilder::command(&format!("task-{}", tasks.len() + number), "sleep 1000");
            task.cpus(TASK_CPUS).mem_mb(TASK_MEM_MB).on(&offer.agent_id)
        };
        let batch: Vec<_> = (0..args.tasks_per_agent).map(task).collect();
        let mut starting: Vec<TaskId> = batch.iter().map(|task| task.task_id.clone()).collect();
        tasks.extend(starting.iter().map(|task| (task.clone(), Some(offer.agent_id.clone()))));

        calls.launch([offer.id], batch).await?;
        while !starting.is_empty() {
            if let Event::Update(status) = next_event(scheduler).await? {
                ensure!(!builders::is_terminal(status.state()), "a task has ended: {}", status.message());
                starting.retain(|task| *task != status.task_id || status.state() != TaskState::TaskRunning);
            }
        }
    }
    Ok(tasks)
}

/// Sends one call after the other. Returns the time until all answers have arrived.
async fn reconcile(
    scheduler: &mut Scheduler,
    batches: &[&[TaskKey]],
    tasks: usize,
) -> anyhow::Result<Duration> {
    let calls = scheduler.calls();
    let began = Instant::now();
    let send = async {
        for batch in batches {
            calls.reconcile(batch.iter().cloned()).await?;
        }
        anyhow::Ok(())
    };
    let receive = async {
        let mut answers = 0;
        while answers < tasks {
            if let Event::Update(status) = next_event(scheduler).await?
                && status.reason() == Reason::Reconciliation
            {
                ensure!(status.state() == TaskState::TaskRunning, "a task does not run: {status:?}");
                answers += 1;
            }
        }
        anyhow::Ok(())
    };

    tokio::try_join!(send, receive)?;
    Ok(began.elapsed())
}

async fn next_event(scheduler: &mut Scheduler) -> anyhow::Result<Event> {
    Ok(timeout(EVENT_WAIT, scheduler.next()).await.context("the leader has sent no event for a minute")??)
}
