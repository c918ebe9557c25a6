//! `launch` and `lifecycle`: one framework launches tasks on simulated agents as fast as possible.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::bail;
use mesarch_client::{
    CallError,
    builders::{self, TaskBuilder},
    scheduler::{Calls, Event, Scheduler},
    v1::{Offer, TaskState},
};
use tokio::{sync::Semaphore, task::JoinSet};

use crate::{
    cluster::{Cluster, Logs, cpu_used},
    report::Report,
    sim_agent::{Finish, SimAgent, Spec},
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of tasks per run.
    #[arg(long, default_value_t = 1000)]
    tasks: usize,
    /// Number of simulated agents.
    #[arg(long, default_value_t = 1)]
    agents: usize,
    /// Maximum number of tasks in one ACCEPT (the masters' limit is 1,000).
    #[arg(long, default_value_t = 1000)]
    per_accept: usize,
    /// Number of runs. Each gives one value per rate.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Number of masters, each with its own sled log and fsync.
    #[arg(long, default_value_t = 3)]
    masters: usize,
}

/// Timeout for a run. A failed run counts with this duration.
const RUN_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout for the TEARDOWN of a failed run's framework.
const TEARDOWN_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent calls.
const CALLS_MAX: usize = 16;
/// Resources of each task. They are small, so that one agent can run thousands of tasks.
const TASK_CPUS: f64 = 0.001;
const TASK_MEM_MB: f64 = 1.0;

/// Results of one run. In a failed run, missing events count as if they had happened at the deadline.
struct Run {
    failed: bool,
    launches_per_s: f64,
    lifecycles_per_s: f64,
    leader_cpu_us: f64,
    follower_cpu_us: f64,
    accept_to_running_ms: Vec<f64>,
}

/// Runs the benchmark, and reports launches per second, life cycles per second and the time from ACCEPT to
/// RUNNING.
pub(crate) async fn run(bench: &'static str, args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let cluster = Cluster::start(args.masters, logs).await?;
    let mut agents = Vec::new();
    for number in 0..args.agents {
        let spec = Spec::new(format!("sim-{number}"), 64.0, 1_048_576.0, Finish::All);
        agents.push(SimAgent::start(&cluster.leader, spec).await?);
    }
    let mut report = Report::of_cluster(bench, args.masters);
    for (name, value) in [("agents", args.agents), ("tasks", args.tasks), ("per_accept", args.per_accept)] {
        report.condition(name, value);
    }
    let mut runs = Vec::new();
    for number in 0..args.runs {
        let run = one_run(&cluster, &args, number).await?;
        if run.failed {
            report.failed();
        }
        runs.push(run);
    }
    report.figure("launches_per_s", "1/s", runs.iter().map(|run| run.launches_per_s).collect());
    report.figure("lifecycles_per_s", "1/s", runs.iter().map(|run| run.lifecycles_per_s).collect());
    report.figure("leader_cpu_us_per_task", "us", runs.iter().map(|run| run.leader_cpu_us).collect());
    report.figure("follower_cpu_us_per_task", "us", runs.iter().map(|run| run.follower_cpu_us).collect());
    report.figure(
        "accept_to_running_ms",
        "ms",
        runs.into_iter().flat_map(|run| run.accept_to_running_ms).collect(),
    );
    Ok(report)
}

/// State of a framework that launches tasks.
struct Launcher<'a> {
    args: &'a Args,
    /// Calls in flight. Events and other offers do not wait for them, and concurrent calls share log entries.
    calls: JoinSet<Result<(), CallError>>,
    /// Permits for concurrent calls.
    places: Arc<Semaphore>,
    run: usize,
    launched: usize,
    /// Time of the first offer.
    began: Option<Instant>,
    /// Time at which the last task was running.
    all_running: Option<Instant>,
    accepted_at: HashMap<String, Instant>,
    latencies: Vec<f64>,
    /// Tasks that were launched and have not finished.
    open: HashSet<String>,
}

/// CPU time of the leader and of one follower.
struct CpuUsed(Duration, Duration);

impl CpuUsed {
    fn now(cluster: &Cluster) -> anyhow::Result<Self> {
        let follower = cluster.follower_pid().map(cpu_used).transpose()?.unwrap_or_default();
        Ok(Self(cpu_used(cluster.leader_pid()?)?, follower))
    }
}

async fn one_run(cluster: &Cluster, args: &Args, number: usize) -> anyhow::Result<Run> {
    let info = builders::framework(&format!("bench launch {number}"));
    let mut scheduler =
        Scheduler::connect(crate::security::scheduler_options(cluster.masters.clone(), info)).await?;
    let calls = scheduler.calls();
    let before = CpuUsed::now(cluster)?;
    let mut launcher = Launcher {
        args,
        calls: JoinSet::new(),
        places: Arc::new(Semaphore::new(CALLS_MAX)),
        run: number,
        launched: 0,
        began: None,
        all_running: None,
        accepted_at: HashMap::new(),
        latencies: Vec::new(),
        open: HashSet::new(),
    };
    let worked = tokio::time::timeout(RUN_DEADLINE, launcher.work(&mut scheduler, &calls)).await;
    let failure = match worked {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(format!("{error:#}")),
        Err(_) => Some(format!("timeout after {} s", RUN_DEADLINE.as_secs())),
    };
    let run = launcher.figures(failure.is_some(), &before, &CpuUsed::now(cluster)?);
    match failure {
        None => calls.teardown().await?,
        Some(failure) => {
            eprintln!("run {number} failed: {failure}");
            // Remaining tasks would disturb the next run.
            if !matches!(tokio::time::timeout(TEARDOWN_WAIT, calls.teardown()).await, Ok(Ok(()))) {
                eprintln!("cannot tear down the framework of run {number}");
            }
        }
    }
    Ok(run)
}

impl Launcher<'_> {
    /// Handles events until all tasks have finished.
    async fn work(&mut self, scheduler: &mut Scheduler, calls: &Calls) -> anyhow::Result<()> {
        while self.launched < self.args.tasks || !self.open.is_empty() {
            let event = tokio::select! {
                event = scheduler.next() => event?,
                Some(answer) = self.calls.join_next() => {
                    answer??;
                    continue;
                }
            };
            match event {
                Event::Offers(offers) => {
                    for offer in offers {
                        self.began.get_or_insert_with(Instant::now);
                        self.take(calls, offer);
                    }
                }
                Event::Update(status) => self.update(status.task_id.value.clone(), status.state())?,
                _ => {}
            }
            if self.latencies.len() == self.args.tasks {
                self.all_running.get_or_insert_with(Instant::now);
            }
        }
        Ok(())
    }

    fn figures(mut self, failed: bool, before: &CpuUsed, after: &CpuUsed) -> Run {
        let tasks = self.args.tasks as f64;
        let took = |until: Option<Instant>| match (self.began, until) {
            (Some(began), Some(until)) => until.duration_since(began),
            _ => RUN_DEADLINE,
        };
        let finished = (!failed).then(Instant::now);
        let per_s = |took: Duration| tasks / took.as_secs_f64();
        let per_task = |used: Duration| used.as_secs_f64() * 1e6 / tasks;
        let launches_per_s = per_s(took(self.all_running));
        let lifecycles_per_s = per_s(took(finished));
        self.latencies.resize(self.args.tasks, RUN_DEADLINE.as_secs_f64() * 1e3);
        Run {
            failed,
            launches_per_s,
            lifecycles_per_s,
            leader_cpu_us: per_task(after.0.saturating_sub(before.0)),
            follower_cpu_us: per_task(after.1.saturating_sub(before.1)),
            accept_to_running_ms: self.latencies,
        }
    }

    /// Launches as many tasks on an offer as one ACCEPT may contain.
    fn take(&mut self, calls: &Calls, offer: Offer) {
        let room = (builders::total(&offer.resources, "cpus") / TASK_CPUS) as usize;
        let count = room.min(self.args.per_accept).min(self.args.tasks - self.launched);
        let calls = calls.clone();
        let places = self.places.clone();
        if count == 0 {
            self.calls.spawn(async move {
                let _place = places.acquire().await;
                calls.decline([offer.id], None).await
            });
            return;
        }
        let now = Instant::now();
        let tasks = (self.launched..self.launched + count).map(|number| {
            let id = format!("run{}-{number}", self.run);
            self.accepted_at.insert(id.clone(), now);
            self.open.insert(id.clone());
            TaskBuilder::command(&id, "true").cpus(TASK_CPUS).mem_mb(TASK_MEM_MB).on(&offer.agent_id)
        });
        let tasks: Vec<_> = tasks.collect();
        self.launched += count;
        self.calls.spawn(async move {
            let _place = places.acquire().await;
            calls.launch([offer.id], tasks).await
        });
    }

    fn update(&mut self, task: String, state: TaskState) -> anyhow::Result<()> {
        match state {
            TaskState::TaskRunning => {
                if let Some(accepted) = self.accepted_at.remove(&task) {
                    self.latencies.push(accepted.elapsed().as_secs_f64() * 1e3);
                }
            }
            // Updates may be repeated.
            TaskState::TaskFinished => drop(self.open.remove(&task)),
            other => bail!("task {task} changed to {}", other.as_str_name()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launcher(args: &Args, latencies: Vec<f64>) -> Launcher<'_> {
        Launcher {
            args,
            calls: JoinSet::new(),
            places: Arc::new(Semaphore::new(CALLS_MAX)),
            run: 0,
            launched: 0,
            began: None,
            all_running: None,
            accepted_at: HashMap::new(),
            latencies,
            open: HashSet::new(),
        }
    }

    #[test]
    fn a_missing_answer_counts_as_the_deadline() {
        let args = Args { tasks: 3, agents: 1, per_accept: 1, runs: 1, masters: 1 };
        let before = CpuUsed(Duration::ZERO, Duration::ZERO);
        let after = CpuUsed(Duration::from_micros(6), Duration::ZERO);
        let run = launcher(&args, vec![1.0]).figures(true, &before, &after);
        assert!(run.failed);
        assert_eq!(run.accept_to_running_ms, [1.0, 60_000.0, 60_000.0]);
        assert_eq!((run.launches_per_s, run.lifecycles_per_s), (0.05, 0.05));
        assert_eq!((run.leader_cpu_us, run.follower_cpu_us), (2.0, 0.0));
    }
}
