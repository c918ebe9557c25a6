//! `plan_commit_ms`: the time for a plan to go through the log of real masters.

use std::time::{Duration, Instant};

use anyhow::bail;

use crate::{
    cluster::{Cluster, Logs},
    idle_frameworks::IdleFrameworks,
    metrics,
    report::Report,
};

/// Polling interval for the leader's metrics. It is short enough to distinguish two consecutive plans.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Maximum time to wait for a plan.
const PLAN_DEADLINE: Duration = Duration::from_secs(30);
/// Number of plans that are ignored while the cluster settles.
const WARM_UP: usize = 5;

/// Measures `plans` plans. The frameworks set no filter longer than one allocation interval, so each plan
/// offers nearly all resources.
pub(super) async fn run(
    masters: usize,
    agents: u64,
    frameworks: u64,
    plans: u64,
    logs: &Logs,
) -> anyhow::Result<Report> {
    let cluster = Cluster::start(masters, logs).await?;
    let mut crowd =
        IdleFrameworks::join(&cluster, agents as usize, frameworks as usize, Some(Duration::ZERO)).await?;
    let mut took_ms = Vec::new();
    let mut offers = Vec::new();
    let mut last = Planned::read(&cluster).await?;
    for plan in 0..WARM_UP + plans as usize {
        let next = last.next(&cluster, &mut crowd).await?;
        if plan >= WARM_UP {
            let landed = next.plans - last.plans;
            took_ms.push((next.seconds - last.seconds) / landed * 1000.0);
            offers.push((next.offers - last.offers) / landed);
        }
        last = next;
    }
    drop(crowd);
    let mut report = Report::of_cluster("allocate", masters);
    for (name, value) in [("agents", agents), ("frameworks", frameworks)] {
        report.condition(name, value);
    }
    report.figure("plan_commit_ms", "ms", took_ms);
    report.figure("offers_per_plan", "", offers);
    Ok(report)
}

/// Totals since the start of the leader's term: plans with offers, their time, and their offers.
struct Planned {
    plans: f64,
    seconds: f64,
    offers: f64,
}

impl Planned {
    async fn read(cluster: &Cluster) -> anyhow::Result<Self> {
        let leader = &cluster.leader;
        Ok(Self {
            plans: metrics::read(leader, "mesarch_allocator_plan_seconds_count").await?,
            seconds: metrics::read(leader, "mesarch_allocator_plan_seconds_sum").await?,
            offers: metrics::read(leader, "mesarch_allocator_plan_offers_sum").await?,
        })
    }

    /// Waits until at least one more plan has been applied.
    async fn next(&self, cluster: &Cluster, crowd: &mut IdleFrameworks) -> anyhow::Result<Self> {
        let begin = Instant::now();
        while begin.elapsed() < PLAN_DEADLINE {
            tokio::time::sleep(ASK_EVERY).await;
            crowd.check()?;
            let now = Self::read(cluster).await?;
            if now.plans > self.plans {
                return Ok(now);
            }
        }
        bail!("the leader planned no offers for {} s", PLAN_DEADLINE.as_secs())
    }
}
