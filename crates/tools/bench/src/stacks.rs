//! `stacks`: measures restarts on a real agent, and large, crashing and idle stacks on simulated agents.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use mesarch_client::{builders, operator::Operator, v1};
use mesarch_proto::{
    cluster::{Freshness, Kind, ListRequest, StackService, stack_service::Rollout},
    stack::{self as pb, change_request::Change},
};
use mesarch_testkit::{Cluster, wait_for_within};
use tokio::time::sleep;

use crate::{
    cluster::{Logs, MASTERS, memory_kb},
    failover::probe,
    idle::share_of_a_core,
    metrics, populate,
    report::Report,
    scale::applied,
    security,
    sim_agent::{Finish, Fleet, Spec},
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of restarts of a crashing program on a real agent. Each takes a second.
    #[arg(long, default_value_t = 10)]
    restarts: u32,
    /// Number of simulated agents.
    #[arg(long, default_value_t = 100)]
    agents: usize,
    /// Number of instances of the large service, and of the crashing one.
    #[arg(long, default_value_t = 1000)]
    instances: u32,
    /// Number of idle stacks.
    #[arg(long, default_value_t = 1000)]
    stacks: usize,
    /// Number of instances of each idle stack.
    #[arg(long, default_value_t = 10)]
    replicas: u32,
    /// Number of leader kills in each run without the idle stacks, and again with them.
    #[arg(long, default_value_t = 5)]
    kills: usize,
    /// Duration of each measurement of the log and the CPU, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of runs, each with new clusters.
    #[arg(long, default_value_t = 2)]
    runs: usize,
}

/// Maximum time for each step.
const DEADLINE: Duration = Duration::from_secs(120);
/// The delay of all restarts. It is the least `backoff_max`, so crashing instances cause the greatest
/// possible load.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Pause before a measurement.
const CALM: Duration = Duration::from_secs(1);
/// The stack whose instances end as soon as they run.
const CRASHING: &str = "crashing";
/// Number of small stacks whose deploys are measured, and their number of instances.
const SMALL_STACKS: usize = 10;
const SMALL_REPLICAS: u32 = 3;
/// Maximum number of concurrent deploys of idle stacks.
const DEPLOYS_MAX: usize = 16;

/// The values of all runs, by name, unit and the stacks in the cluster.
#[derive(Default)]
struct Figures(BTreeMap<(&'static str, &'static str, &'static str), Vec<f64>>);

impl Figures {
    fn add(&mut self, name: &'static str, unit: &'static str, stacks: &'static str, value: f64) {
        self.0.entry((name, unit, stacks)).or_default().push(value);
    }

    fn add_time(&mut self, name: &'static str, stacks: &'static str, time: Duration) {
        self.add(name, "ms", stacks, time.as_secs_f64() * 1e3);
    }
}

pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let mut report = Report::of_cluster("stacks", MASTERS);
    let mut figures = Figures::default();
    report.condition("agents", args.agents);
    report.condition("instances", args.instances);
    report.condition("stacks", args.stacks);
    report.condition("replicas", args.replicas);
    report.figure("restart_after_delay_ms", "ms", restarts(args.restarts, logs).await?);
    for run in 1..=args.runs {
        eprintln!("run {run}: a large and a crashing stack");
        Scene::start(&args, logs, &mut figures).await?.busy_stacks().await?;
        eprintln!("run {run}: idle stacks");
        Scene::start(&args, logs, &mut figures).await?.idle_stacks().await?;
    }
    for ((name, unit, stacks), values) in figures.0 {
        report.labelled(name, unit, &[("stacks", stacks)], values);
    }
    Ok(report)
}

pub(crate) fn definition(command: &str, replicas: u32) -> Change {
    let command = v1::CommandInfo { value: Some(command.to_owned()), ..Default::default() };
    let service = pb::Service {
        name: "web".to_owned(),
        task: Some(v1::TaskInfo { command: Some(command), ..Default::default() }),
        replicas: Some(replicas),
        update: Some(pb::Update { monitor_ms: Some(1000), ..Default::default() }),
        restart_delay_ms: Some(RESTART_DELAY.as_millis() as u64),
        backoff_max_ms: Some(RESTART_DELAY.as_millis() as u64),
        ..Default::default()
    };
    Change::Deploy(pb::Definition {
        services: vec![service],
        user: builders::framework("").user,
        ..Default::default()
    })
}

/// Returns the times from one crash of a program to its next start, without the restart delay, in ms. The
/// program reads the clock.
async fn restarts(count: u32, logs: &Logs) -> anyhow::Result<Vec<f64>> {
    let cluster = security::start_cluster(MASTERS, 1, logs.settings()).await?;
    let file = cluster.dir().join("starts");
    let command = format!("date +%s.%N >> {}; exit 1", file.display());
    cluster.operator().change_stack(CRASHING, definition(&command, 1)).await?;
    wait_for_within(DEADLINE + RESTART_DELAY * count, "the restarts", async || {
        let text = std::fs::read_to_string(&file).ok()?;
        let starts: Vec<f64> = text.lines().map(|line| line.parse().ok()).collect::<Option<_>>()?;
        let delays = starts.windows(2).map(|pair| (pair[1] - pair[0] - RESTART_DELAY.as_secs_f64()) * 1e3);
        (starts.len() > count as usize).then(|| delays.collect())
    })
    .await
}

/// A cluster with simulated agents.
struct Scene<'a> {
    args: &'a Args,
    figures: &'a mut Figures,
    fleet: Fleet,
    cluster: Cluster,
    operator: Operator,
}

impl<'a> Scene<'a> {
    async fn start(args: &'a Args, logs: &Logs, figures: &'a mut Figures) -> anyhow::Result<Self> {
        let mut fleet = Fleet::new(args.agents, MASTERS)?;
        let cluster = security::start_cluster(MASTERS, 0, logs.settings()).await?;
        let host = |number| Spec { finish: Finish::Named(CRASHING), ..populate::host(number) };
        fleet.add(&cluster.addresses(), &(0..args.agents).map(host).collect::<Vec<_>>(), 1, DEADLINE).await?;
        let operator = cluster.operator().with_leader_timeout(DEADLINE);
        Ok(Self { args, figures, fleet, cluster, operator })
    }

    async fn busy_stacks(mut self) -> anyhow::Result<()> {
        self.deploy_small_stacks("none").await?;
        let took = self.deploy("large", self.args.instances).await?;
        self.figures.add_time("deploy_large_ms", "none", took);
        self.operator.change_stack(CRASHING, definition("false", self.args.instances)).await?;
        self.measure_load(CRASHING).await?;
        self.deploy_small_stacks(CRASHING).await
    }

    async fn idle_stacks(mut self) -> anyhow::Result<()> {
        self.kill_leaders("none").await?;
        let before_mb = self.measure_load("none").await?;
        let deploy = async |number| {
            self.operator
                .change_stack(&format!("idle-{number}"), definition("true", self.args.replicas))
                .await
        };
        let deploys = stream::iter(0..self.args.stacks).map(&deploy).buffer_unordered(DEPLOYS_MAX);
        let index = deploys.try_collect::<Vec<_>>().await?.iter().map(|reply| reply.index).max();
        self.wait_until("idle-", index, CALM, |service| service.rollout() == Rollout::Done).await?;
        let after_mb = self.measure_load("idle").await?;
        self.figures.add("leader_growth_mb", "MB", "idle", after_mb - before_mb);
        self.kill_leaders("idle").await
    }

    /// Returns the time from the request until all instances are ready.
    async fn deploy(&self, name: &str, replicas: u32) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let reply = self.operator.change_stack(name, definition("true", replicas)).await?;
        self.wait_until(name, Some(reply.index), Duration::from_millis(10), |service| {
            service.ready == replicas
        })
        .await?;
        Ok(began.elapsed())
    }

    async fn deploy_small_stacks(&mut self, beside: &'static str) -> anyhow::Result<()> {
        for number in 0..SMALL_STACKS {
            let took = self.deploy(&format!("small-{beside}-{number}"), SMALL_REPLICAS).await?;
            self.figures.add_time("deploy_small_ms", beside, took);
        }
        Ok(())
    }

    /// Polls until a condition holds in all stacks with `search` in their names.
    async fn wait_until(
        &self,
        search: &str,
        mut min_index: Option<u64>,
        interval: Duration,
        holds: impl Fn(&StackService) -> bool,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let freshness = min_index.take().map(|index| Freshness { min_index: Some(index), wait_ms: 0 });
            let request = ListRequest {
                freshness,
                kind: Kind::Stack.into(),
                search: search.to_owned(),
                ..Default::default()
            };
            let stacks = self.operator.list_all(&request).await?.stacks;
            ensure!(!stacks.is_empty(), "the masters list no stack {search}");
            let Some(late) = stacks.iter().find(|stack| !stack.services.iter().all(&holds)) else {
                return Ok(());
            };
            ensure!(began.elapsed() < DEADLINE, "not ready after {} s: {late:?}", DEADLINE.as_secs());
            sleep(interval).await;
        }
    }

    /// Measures the growth of the log and the leader's CPU use. Returns the leader's memory in MB.
    async fn measure_load(&mut self, stacks: &'static str) -> anyhow::Result<f64> {
        sleep(CALM).await;
        let leader =
            &self.cluster.masters[self.cluster.leader().await.context("the cluster has no leader")?];
        let address = leader.address.to_string();
        let pid = leader.pid().context("the leader is not running")?;
        let log_kb = async || {
            anyhow::Ok(metrics::read(&address, "mesarch_raft_log_appended_bytes_total").await? / 1e3)
        };
        let kb = log_kb().await?;
        let entries = applied(&address).await?;
        let began = Instant::now();
        self.figures.add("leader_cpu", "%", stacks, share_of_a_core(pid, self.args.seconds).await?);
        let kb = log_kb().await? - kb;
        let entries = applied(&address).await? - entries;
        self.figures.add("log_entries", "1/s", stacks, entries as f64 / began.elapsed().as_secs_f64());
        self.figures.add("log_growth", "KB/s", stacks, kb / began.elapsed().as_secs_f64());
        Ok(memory_kb(pid)? / 1024.0)
    }

    /// Measures the times from SIGKILL of the leader until the next commit, and until all agents are back.
    async fn kill_leaders(&mut self, stacks: &'static str) -> anyhow::Result<()> {
        for _ in 0..self.args.kills {
            sleep(CALM).await;
            let leader = self.cluster.leader().await.context("the cluster has no leader")?;
            let mut others = self.cluster.addresses();
            others.remove(leader);
            let probes = probe::start(others, None).await;
            let term = self.fleet.term();
            let at = Instant::now();
            self.cluster.masters[leader].kill()?;
            let (commands, attached) = tokio::join!(
                probes.success_after(at, DEADLINE),
                self.fleet.all_attached_above(term, DEADLINE)
            );
            self.figures.add_time("failover_commit_ms", stacks, commands.commit?);
            self.figures.add_time("failover_agents_ms", stacks, attached?.saturating_duration_since(at));
            self.cluster.masters[leader].start()?;
            self.cluster.wait_until_joined(leader).await?;
        }
        Ok(())
    }
}
