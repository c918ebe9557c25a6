//! `idle`: measures the CPU use of an idle leader, with all masters running and with one dead follower.

use std::time::Duration;

use crate::{
    cluster::{Cluster, Logs, MASTERS, cpu_used},
    populate,
    report::Report,
    scale::FLEET_WITHIN,
    sim_agent::{Fleet, Spec},
};

/// Delay between the arrival of the last agent and the first measurement.
const CALM: Duration = Duration::from_secs(5);

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of simulated agents. Each has its own connections, and answers the leader's pings.
    #[arg(long, default_value_t = 0)]
    agents: usize,
    /// Duration of each of the two phases, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of runs, each with a new cluster.
    #[arg(long, default_value_t = 3)]
    runs: usize,
}

/// Measures the leader's CPU use in percent of one core.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let mut healthy = Vec::new();
    let mut degraded = Vec::new();
    for _ in 0..args.runs {
        let mut fleet = Fleet::new(args.agents, MASTERS)?;
        let mut cluster = Cluster::start(MASTERS, logs).await?;
        if args.agents > 0 {
            let hosts: Vec<Spec> = (0..args.agents).map(populate::host).collect();
            fleet.add(&cluster.masters, &hosts, 1, FLEET_WITHIN).await?;
            tokio::time::sleep(CALM).await;
        }
        let leader = cluster.leader_pid()?;
        healthy.push(share_of_a_core(leader, args.seconds).await?);
        cluster.kill_follower()?;
        degraded.push(share_of_a_core(leader, args.seconds).await?);
    }
    let mut report = Report::of_cluster("idle", MASTERS);
    report.condition("agents", args.agents);
    report.condition("seconds", args.seconds);
    report.figure("leader_cpu_all_up", "%", healthy);
    report.figure("leader_cpu_follower_dead", "%", degraded);
    Ok(report)
}

/// CPU use of a process over `seconds`, in percent of one core.
pub(crate) async fn share_of_a_core(pid: u32, seconds: u64) -> anyhow::Result<f64> {
    let before = cpu_used(pid)?;
    let began = std::time::Instant::now();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok((cpu_used(pid)? - before).as_secs_f64() / began.elapsed().as_secs_f64() * 100.0)
}
