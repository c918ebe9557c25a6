//! `submit`: measures the cost of single submissions to a full cluster.

use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::time::sleep;

use crate::{
    cluster::{Cluster, Logs, MASTERS, cpu_used},
    populate,
    report::Report,
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of simulated agents. Each has room for one job.
    #[arg(long, default_value_t = 10)]
    agents: usize,
    /// Number of jobs in each measurement.
    #[arg(long, default_value = "250")]
    jobs: std::num::NonZeroU32,
    /// Number of measurements. The jobs of earlier ones stay in the queue.
    #[arg(long, default_value_t = 4)]
    rounds: u32,
}

/// Time in which the leader finishes the work of the last submission.
const SETTLING_TIME: Duration = Duration::from_millis(200);

pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let cluster = Cluster::start(MASTERS, logs).await?;
    let _agents = populate::start_agents(&cluster, args.agents).await?;
    let leader = cluster.leader_pid()?;
    let jobs = args.jobs.get();
    let submission = format!("run --detach --cpus {} sleep 1000", populate::AGENT_CPUS);

    let mut report = Report::of_cluster("submit", MASTERS);
    report.condition("agents", args.agents);
    for round in 1..=args.rounds {
        let cpu_before = cpu_used(leader)?;
        let mut times_ms = Vec::new();
        for _ in 0..jobs {
            let began = Instant::now();
            let output = cluster.command(&submission).output().await?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            times_ms.push(began.elapsed().as_secs_f64() * 1e3);
        }
        sleep(SETTLING_TIME).await;

        let cpu_per_job = (cpu_used(leader)? - cpu_before) / jobs;
        let stored = (round * jobs).to_string();
        report.labelled("leader_cpu_ms", "ms", &[("jobs", &stored)], vec![cpu_per_job.as_secs_f64() * 1e3]);
        report.labelled("command_ms", "ms", &[("jobs", &stored)], times_ms);
    }
    Ok(report)
}
