//! `read`: measures reads of the cluster state, and their effect on the leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    cluster::{Cluster, Logs, MASTERS, cpu_used, memory_kb},
    commit_latency::Commits,
    http1::{Connection, get, post},
    idle::share_of_a_core,
    populate::{self, Shape},
    report::Report,
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    shape: Shape,
    /// Number of reads of each kind, one after another on the same connection.
    #[arg(long, default_value_t = 20)]
    reads: usize,
    /// Number of clients that poll `/state` during the measurement of commits.
    #[arg(long, default_value_t = 20)]
    pollers: usize,
    /// Polling interval of each client, in ms; 0 sends the next request immediately after a response.
    #[arg(long, default_value_t = 1000)]
    poll_every_ms: u64,
    /// Let clients poll without gzip, which is the default of clients in Go and Python.
    #[arg(long)]
    poll_plain: bool,
    /// Number of running tasks that are killed per second during the benchmark.
    #[arg(long, default_value_t = 100)]
    changes: u32,
    /// Duration of the measurement of commits, in seconds, both without and with polling clients.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Measure only kinds of reads whose names have this prefix.
    #[arg(long, default_value = "")]
    only: String,
    /// Time between filling the cluster and the first measurement, in seconds.
    #[arg(long, default_value_t = 3)]
    settle: u64,
}

/// Polling interval for the leader's memory.
const LOOK_EVERY: Duration = Duration::from_millis(50);

const JSON: &str = "Content-Type: application/json\r\nAccept: application/json\r\n";
const GZIP: &str = "Accept-Encoding: gzip\r\n";
const PROTOBUF: &str = "Content-Type: application/json\r\nAccept: application/x-protobuf\r\n";

/// A kind of read: the names of its results, and its request.
struct Kind {
    ms: &'static str,
    mb: &'static str,
    request: Vec<u8>,
}

fn kinds(leader: &str) -> Vec<Kind> {
    let operator = |call: &str, headers: &str| {
        post(leader, "/api/v1", headers, format!("{{\"type\":\"{call}\"}}").as_bytes())
    };
    let kind = |ms, mb, request| Kind { ms, mb, request };
    vec![
        kind("state_ms", "state_mb", get(leader, "/state", "")),
        kind("state_gzip_ms", "state_gzip_mb", get(leader, "/state", GZIP)),
        kind("state_summary_ms", "state_summary_mb", get(leader, "/state-summary", "")),
        kind("get_state_json_ms", "get_state_json_mb", operator("GET_STATE", JSON)),
        kind("get_state_protobuf_ms", "get_state_protobuf_mb", operator("GET_STATE", PROTOBUF)),
        kind("get_tasks_ms", "get_tasks_mb", operator("GET_TASKS", JSON)),
    ]
}

/// Measures each kind of read alone, then the leader's commits without and with polling clients.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let cluster = Cluster::start(MASTERS, logs).await?;
    let filled = populate::fill(&cluster, args.shape).await?;
    sleep(Duration::from_secs(args.settle)).await;
    let mut report = Report::of_cluster("read", MASTERS);
    for (name, value) in [
        ("agents", args.shape.agents),
        ("running", args.shape.running),
        ("completed", args.shape.completed),
        ("frameworks", args.shape.frameworks()),
        ("pollers", args.pollers),
    ] {
        report.condition(name, value);
    }
    report.condition("poll_every_ms", args.poll_every_ms);
    report.condition("poll_plain", args.poll_plain);
    report.condition("changes_per_s", args.changes);
    report.condition("filled_in_s", filled.took.as_secs());
    let leader = cluster.leader_pid()?;
    report.figure("leader_memory_mb", "MB", vec![memory_kb(leader)? / 1024.0]);
    tokio::select! {
        measured = measure(&cluster, &args, &mut report) => measured?,
        stirred = filled.stir(args.changes) => match stirred? {},
    }
    Ok(report)
}

async fn measure(cluster: &Cluster, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    for kind in kinds(&cluster.leader).iter().filter(|kind| kind.ms.starts_with(&args.only)) {
        alone(cluster, kind, args.reads, report).await?;
    }
    with_pollers(cluster, args, report).await
}

async fn alone(cluster: &Cluster, kind: &Kind, reads: usize, report: &mut Report) -> anyhow::Result<()> {
    let mut connection = Connection::open(&cluster.leader).await?;
    let mut times = Vec::new();
    let mut bytes = 0;
    let before = cpu_used(cluster.leader_pid()?)?;
    for _ in 0..reads {
        let (answer, took) = connection.timed(&kind.request).await?;
        ensure!(answer.status == 200, "{}: status {}", kind.ms, answer.status);
        times.push(took.as_secs_f64() * 1e3);
        bytes = answer.bytes;
    }
    let cpu = (cpu_used(cluster.leader_pid()?)? - before).as_secs_f64() * 1e3 / reads.max(1) as f64;
    eprintln!("{}: {bytes} bytes", kind.ms);
    report.figure(kind.ms, "ms", times);
    report.figure(kind.mb, "MB", vec![bytes as f64 / 1e6]);
    report.labelled("leader_cpu_ms_per_read", "ms", &[("of", kind.ms)], vec![cpu]);
    Ok(())
}

/// Measures commits, first without and then with polling clients.
async fn with_pollers(cluster: &Cluster, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let mut probe = Commits::subscribe(&cluster.masters, &cluster.leader).await?;
    let leader = cluster.leader_pid()?;
    // The first commits run with cold caches and are ignored.
    probe.during(sleep(Duration::from_secs(1))).await?;
    let duration = Duration::from_secs(args.seconds);
    report.figure("commit_alone_ms", "ms", probe.during(sleep(duration)).await?.0);
    let polled = Arc::new(Polled::default());
    let stop = Arc::new(AtomicBool::new(false));
    let mut pollers = JoinSet::new();
    for number in 0..args.pollers {
        let every = Duration::from_millis(args.poll_every_ms);
        let wait = every * u32::try_from(number)? / u32::try_from(args.pollers)?;
        let headers = if args.poll_plain { "" } else { GZIP };
        let request = get(&cluster.leader, "/state", headers);
        let poller = Poller { request, every, wait, stop: stop.clone(), polled: polled.clone() };
        pollers.spawn(poller.run(cluster.leader.clone()));
    }
    let peak = Arc::new(AtomicU64::new(0));
    let watched = stop.clone();
    let watch = tokio::spawn(watch_memory(leader, peak.clone(), watched));
    let (commits, cpu) = tokio::join!(probe.during(sleep(duration)), share_of_a_core(leader, args.seconds));
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = pollers.join_next().await {
        if let Err(error) = ended? {
            eprintln!("a poller failed: {error:#}");
            report.failed();
        }
    }
    watch.await??;
    report.figure("commit_with_pollers_ms", "ms", commits?.0);
    report.figure("leader_cpu_with_pollers", "%", vec![cpu?]);
    report.figure(
        "polls_per_s",
        "1/s",
        vec![polled.count.load(Ordering::Relaxed) as f64 / args.seconds as f64],
    );
    let times = std::mem::take(&mut *polled.times.lock().await);
    report.figure("poll_ms", "ms", times);
    report.figure("leader_memory_peak_mb", "MB", vec![peak.load(Ordering::Relaxed) as f64 / 1024.0]);
    Ok(())
}

/// Results of all polling clients.
#[derive(Default)]
struct Polled {
    count: AtomicU64,
    times: tokio::sync::Mutex<Vec<f64>>,
}

struct Poller {
    request: Vec<u8>,
    every: Duration,
    /// Delay before the first request, which distributes the clients evenly over the interval.
    wait: Duration,
    stop: Arc<AtomicBool>,
    polled: Arc<Polled>,
}

impl Poller {
    async fn run(self, leader: String) -> anyhow::Result<()> {
        let mut connection = Connection::open(&leader).await?;
        let mut next = tokio::time::Instant::now() + self.wait;
        while !self.stop.load(Ordering::Relaxed) {
            tokio::time::sleep_until(next).await;
            let (answer, took) = connection.timed(&self.request).await?;
            ensure!(answer.status == 200, "status {}", answer.status);
            self.polled.count.fetch_add(1, Ordering::Relaxed);
            self.polled.times.lock().await.push(took.as_secs_f64() * 1e3);
            next = (next + self.every).max(tokio::time::Instant::now());
        }
        Ok(())
    }
}

async fn watch_memory(leader: u32, peak: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> anyhow::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        peak.fetch_max(memory_kb(leader)? as u64, Ordering::Relaxed);
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}
