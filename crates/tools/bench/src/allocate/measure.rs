//! Runs the rounds of one cluster and measures them.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use mesarch_allocator::{
    PlannedOffer, Policy,
    synthetic_cluster::{Shape, SyntheticCluster},
};
use mesarch_state::{
    Command,
    command::{IssueOffers, OfferItem},
};
use mesarch_types::Epoch;

/// Maximum number of offers in one command, as in a leader.
const OFFERS_PER_COMMAND_MAX: usize = 256;
/// Number of tasks that end per run, one after another.
const TASK_ENDS: usize = 400;
/// Distance between the agents of two ended tasks, so that they do not share cache lines.
const TASK_END_STRIDE: usize = 7;
/// Duration of the filters, in ms of cluster time. It is longer than all rounds.
const REFUSE_MS: u64 = 3_600_000;

/// Measured values of one or several runs.
#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) cycle_ms: Vec<f64>,
    /// CPU time per round. Each run gives one value, the mean over its rounds, because the system reports CPU
    /// time in coarse steps.
    pub(super) cycle_cpu_ms: Vec<f64>,
    pub(super) take_ms: Vec<f64>,
    pub(super) task_end_ms: Vec<f64>,
    /// Peak memory of the process after each run.
    pub(super) peak_rss_mb: Vec<f64>,
    /// Number of offers in the last round.
    pub(super) offers: usize,
    /// Number of offers after ended tasks.
    pub(super) task_end_offers: usize,
}

impl Run {
    /// Appends the values of another run.
    pub(super) fn add(&mut self, run: Self) {
        self.cycle_ms.extend(run.cycle_ms);
        self.cycle_cpu_ms.extend(run.cycle_cpu_ms);
        self.take_ms.extend(run.take_ms);
        self.task_end_ms.extend(run.task_end_ms);
        self.peak_rss_mb.extend(run.peak_rss_mb);
        self.offers = run.offers;
        self.task_end_offers += run.task_end_offers;
    }
}

/// Measures rounds in which all resources are declined and offered again, and then single ended tasks.
pub(super) fn full(shape: Shape, policy: &Policy, rounds: u64) -> anyhow::Result<Run> {
    let mut load = SyntheticCluster::new(shape, policy.clone());
    let plans = load.plan();
    load.take(plans);
    let mut run = Run::default();
    let mut used = Duration::ZERO;
    for _ in 0..rounds {
        let before = cpu()?;
        let begin = Instant::now();
        load.decline_all(None);
        let proposals = propose(load.plan());
        run.cycle_ms.push(ms(begin.elapsed()));
        used += cpu()?.saturating_sub(before);
        let plans = planned(proposals);
        run.offers = plans.len();
        // Record the offers as decoded from the log, not the planner's own copies.
        let begin = Instant::now();
        load.take(plans);
        run.take_ms.push(ms(begin.elapsed()));
    }
    run.cycle_cpu_ms.push(ms(used) / rounds as f64);
    task_ends(&mut load, &mut run);
    run.peak_rss_mb.push(peak_rss_mb()?);
    Ok(run)
}

fn task_ends(load: &mut SyntheticCluster, run: &mut Run) {
    let offers = load.offers().max(1);
    for number in 0..TASK_ENDS {
        let begin = Instant::now();
        load.free_one(number * TASK_END_STRIDE % offers);
        let proposals = propose(load.plan_now());
        run.task_end_ms.push(ms(begin.elapsed()));
        let plans = planned(proposals);
        run.task_end_offers += plans.len();
        load.take(plans);
    }
}

/// Measures plans over all agents while every framework has a filter for every agent.
pub(super) fn filtered(shape: Shape, policy: &Policy, rounds: u64) -> anyhow::Result<Run> {
    let mut load = SyntheticCluster::new(shape, policy.clone());
    load.refuse_everything(REFUSE_MS);
    let mut run = Run::default();
    let mut used = Duration::ZERO;
    // The first plan evaluates the filters and caches the result.
    if !load.plan().is_empty() {
        bail!("resources were offered although all agents are filtered");
    }
    for _ in 0..rounds {
        let before = cpu()?;
        let begin = Instant::now();
        load.allocator.end_interval();
        let plans = load.plan();
        run.cycle_ms.push(ms(begin.elapsed()));
        used += cpu()?.saturating_sub(before);
        run.offers += plans.len();
    }
    run.cycle_cpu_ms.push(ms(used) / rounds as f64);
    run.peak_rss_mb.push(peak_rss_mb()?);
    Ok(run)
}

/// Creates the commands that a leader would propose for a plan.
fn propose(plans: Vec<PlannedOffer>) -> Vec<Command> {
    let mut commands = Vec::with_capacity(plans.len().div_ceil(OFFERS_PER_COMMAND_MAX));
    let mut items = plans.into_iter().map(item);
    loop {
        let piece: Vec<OfferItem> = items.by_ref().take(OFFERS_PER_COMMAND_MAX).collect();
        if piece.is_empty() {
            return commands;
        }
        commands.push(Command::IssueOffers(IssueOffers { policy: Epoch::default(), items: piece }));
    }
}

fn item(plan: PlannedOffer) -> OfferItem {
    OfferItem {
        framework: plan.framework,
        role: plan.role,
        agent: plan.agent,
        resources: plan.resources,
        framework_version: Epoch(plan.framework_version),
        agent_version: Epoch(plan.agent_version),
    }
}

/// Extracts the planned offers from the commands.
fn planned(commands: Vec<Command>) -> Vec<PlannedOffer> {
    let items = commands.into_iter().flat_map(|command| match command {
        Command::IssueOffers(IssueOffers { items, .. }) => items,
        _ => Vec::new(),
    });
    let plan = |item: OfferItem| PlannedOffer {
        framework: item.framework,
        role: item.role,
        agent: item.agent,
        resources: item.resources,
        framework_version: item.framework_version.0,
        agent_version: item.agent_version.0,
    };
    items.map(plan).collect()
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// CPU time of this thread. It advances in steps of the kernel scheduler's tick.
fn cpu() -> anyhow::Result<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").context("no CPU times")?;
    let nanos =
        text.split_whitespace().next().context("no CPU times")?.parse().context("invalid CPU times")?;
    Ok(Duration::from_nanos(nanos))
}

/// Peak memory of this process, in MB (10^6 bytes).
fn peak_rss_mb() -> anyhow::Result<f64> {
    let text = std::fs::read_to_string("/proc/self/status").context("no process status")?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak memory")?;
    let kib: f64 = line.trim().trim_end_matches(" kB").parse().context("invalid peak memory")?;
    Ok(kib * 1024.0 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_split_into_proposals_without_loss() {
        let mut load =
            SyntheticCluster::new(Shape { agents: 600, frameworks: 3, ..Shape::default() }, Policy::Drf);
        let plans = load.plan();
        let proposals = propose(plans.clone());
        assert_eq!((plans.len(), proposals.len()), (600, 3));
        assert_eq!(planned(proposals), plans);
    }
}
