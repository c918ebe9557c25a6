//! `decline`: measures the leader while frameworks decline all offers of idle agents.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Context;
use mesarch_client::{
    builders,
    scheduler::{Event, Scheduler},
};

use tokio::task::JoinSet;

use crate::{
    cluster::{Cluster, Logs, MASTERS},
    idle::share_of_a_core,
    report::Report,
    sim_agent::{Finish, SimAgent, Spec},
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of frameworks. Each declines every offer with the default filter of five seconds.
    #[arg(long, default_value_t = 1000)]
    frameworks: usize,
    /// Number of simulated agents with free resources.
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Measured seconds per run. The first run is preceded by a warm-up of the same length.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of runs. Each gives one value per result.
    #[arg(long, default_value_t = 3)]
    runs: usize,
}

/// Measures the leader's CPU use, the declined offers per second, the CPU time per declined offer, and the
/// log entries per second.
///
/// The CPU use alone is not meaningful on a busy machine, where fewer offers are made.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let cluster = Cluster::start(MASTERS, logs).await?;
    let mut crowd = IdleFrameworks::join(&cluster, args.agents, args.frameworks, None).await?;
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let mut figures = Figures::default();
    for _ in 0..args.runs {
        figures.measure(&cluster, &crowd.declined, args.seconds).await?;
        crowd.check()?;
    }
    let mut report = Report::of_cluster("decline", MASTERS);
    for (name, value) in [("frameworks", args.frameworks), ("agents", args.agents)] {
        report.condition(name, value);
    }
    report.condition("seconds", args.seconds);
    report.figure("leader_cpu", "%", figures.cpu);
    report.figure("offers_declined_per_s", "1/s", figures.declined);
    report.figure("leader_cpu_us_per_offer", "us", figures.each);
    report.figure("log_entries_per_s", "1/s", figures.log);
    Ok(report)
}

/// Simulated agents with free resources, and frameworks that decline everything. Dropping the value ends
/// them.
pub(crate) struct IdleFrameworks {
    agents: Vec<SimAgent>,
    frameworks: JoinSet<anyhow::Result<()>>,
    declined: Arc<AtomicU64>,
}

impl IdleFrameworks {
    /// Connects agents and frameworks to the cluster. `refuse` is the filter duration; default five seconds.
    pub(crate) async fn join(
        cluster: &Cluster,
        agents: usize,
        frameworks: usize,
        refuse: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let declined = Arc::new(AtomicU64::new(0));
        let mut hosts = Vec::new();
        let mut clients = JoinSet::new();
        for number in 0..agents {
            let spec = Spec::new(format!("idle-{number}"), 4.0, 4096.0, Finish::All);
            hosts.push(SimAgent::start(&cluster.leader, spec).await?);
        }
        for number in 0..frameworks {
            let info = builders::framework(&format!("declines {number}"));
            let scheduler =
                Scheduler::connect(crate::security::scheduler_options(cluster.masters.clone(), info)).await?;
            clients.spawn(decline_everything(scheduler, refuse, declined.clone()));
        }
        Ok(Self { agents: hosts, frameworks: clients, declined })
    }
}

impl IdleFrameworks {
    /// Returns an error if a framework or an agent has disconnected, because the results would no longer be
    /// comparable.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        if let Some(ended) = self.frameworks.try_join_next() {
            ended?.context("a framework ended")?;
        }
        let gone = self.agents.iter().filter(|agent| agent.is_gone()).count();
        anyhow::ensure!(gone == 0, "{gone} agents lost the connection to the leader");
        Ok(())
    }
}

#[derive(Default)]
struct Figures {
    cpu: Vec<f64>,
    declined: Vec<f64>,
    each: Vec<f64>,
    log: Vec<f64>,
}

impl Figures {
    /// Measures one value of each result over `seconds`.
    async fn measure(&mut self, cluster: &Cluster, declined: &AtomicU64, seconds: u64) -> anyhow::Result<()> {
        let index = applied(cluster).await?;
        let offers = declined.load(Ordering::Relaxed);
        let begin = Instant::now();
        let cpu = share_of_a_core(cluster.leader_pid()?, seconds).await?;
        let offers = (declined.load(Ordering::Relaxed) - offers) as f64 / begin.elapsed().as_secs_f64();
        let entries = (applied(cluster).await? - index) / begin.elapsed().as_secs_f64();
        self.cpu.push(cpu);
        self.declined.push(offers);
        // Converts percent of a core to microseconds per second.
        self.each.push(cpu * 1e4 / offers.max(1.0));
        self.log.push(entries);
        Ok(())
    }
}

async fn decline_everything(
    mut scheduler: Scheduler,
    refuse: Option<Duration>,
    declined: Arc<AtomicU64>,
) -> anyhow::Result<()> {
    let calls = scheduler.calls();
    loop {
        if let Event::Offers(offers) = scheduler.next().await? {
            calls.decline_all(&offers, refuse).await?;
            declined.fetch_add(offers.len() as u64, Ordering::Relaxed);
        }
    }
}

/// The log index that the leader has applied.
async fn applied(cluster: &Cluster) -> anyhow::Result<f64> {
    crate::metrics::read(&cluster.leader, "mesarch_raft_applied_index").await
}
