//! `churn`: runs the tasks of a whole day within minutes, and measures whether the masters' memory and disk
//! use stay constant after the first hours.

use std::{sync::Arc, time::Instant};

use anyhow::Context;
use tokio::time::sleep;

use crate::{
    cluster::{Logs, MASTERS},
    footprint::Sizes,
    populate::{self, Progress},
    report::Report,
    scale::FLEET_WITHIN,
    sim_agent::{Fleet, Spec, connections},
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of tasks that start and end; the default equals 50 per second for 24 hours
    #[arg(long, default_value_t = 4_320_000)]
    tasks: usize,
    /// Number of simulated agents
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Number of frameworks that share the tasks
    #[arg(long, default_value_t = 10)]
    frameworks: usize,
    /// Number of measurements of memory and disk use, evenly distributed over all tasks
    #[arg(long, default_value_t = 8)]
    looks: usize,
}

pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let connections = connections(args.agents, populate::AGENTS_PER_CONNECTION);
    let mut fleet = Fleet::new(connections, MASTERS)?;
    let cluster = crate::security::start_cluster(MASTERS, 0, logs.settings()).await?;
    let masters = cluster.addresses();
    let hosts: Vec<Spec> = (0..args.agents).map(populate::host).collect();
    fleet.add(&masters, &hosts, populate::AGENTS_PER_CONNECTION, FLEET_WITHIN).await?;
    let mut report = Report::of_cluster("churn", MASTERS);
    for (name, value) in [
        ("agents", args.agents),
        ("connections", connections),
        ("tasks", args.tasks),
        ("frameworks", args.frameworks),
    ] {
        report.condition(name, value);
    }
    let progress = Arc::<Progress>::default();
    let began = Instant::now();
    let churn = populate::churn(&masters, args.tasks, args.frameworks, &progress);
    let looks = async {
        for look in 1..=args.looks {
            let tasks = args.tasks * look / args.looks;
            while progress.finished() < tasks {
                sleep(populate::LOOK_EVERY).await;
            }
            let leader = cluster.leader().await.context("the cluster has no leader")?;
            Sizes::of(&cluster, leader)?.add_figures(&mut report, &[("after", &tasks.to_string())]);
        }
        anyhow::Ok(())
    };
    tokio::try_join!(churn, looks)?;
    report.figure("tasks_per_s", "1/s", vec![args.tasks as f64 / began.elapsed().as_secs_f64()]);
    Ok(report)
}
