//! `delay-scheduling`: simulates frameworks that decline agents until one stores their input data, with the
//! real allocator, with the real decisions of the SDK's pool, and in virtual time.
//!
//! **Reproduced experiment.** The data-locality experiment of Hindman et al., "Mesos: A Platform for
//! Fine-Grained Resource Sharing in the Data Center" (NSDI 2011, section 6, "Data Locality through
//! Fine-Grained Sharing and Resource Offers"). Its technique comes from Zaharia et al., "Delay Scheduling"
//! (EuroSys 2010). In the experiment, 16 instances of Hadoop scan a file of 100 GB each on 93 nodes with 4
//! cores. Published results: with a static partition of 5 or 6 nodes per instance, 18 % of the tasks read
//! from their own node. On Mesos without waiting the share is higher (the text gives no number). It is above
//! 90 % with a wait of 1 s, and 95 % with a wait of 5 s. With 5 s, jobs are 1.7 times as fast as with
//! partitions.
//!
//! **The model** ([`Model`]). From the paper: 4 slots per node, 16 jobs that all start at the beginning, and
//! partitions of 5 or 6 nodes. Usual values at that time: blocks of 128 MB (800 for 100 GB) with 3 replicas,
//! here on uniformly chosen nodes, and one file per job. Own assumptions: a task takes 8 s with local data
//! and 15.6 s over the network, uniformly distributed within ±20 %. The ratio of the two times is *derived*
//! from the published factor 1.7: (0.18 + 0.82 r) / (0.95 + 0.05 r) = 1.7 gives r = 1.95. Therefore the job
//! times only show that the model is consistent, and only the locality is a prediction. The allocator's
//! interval is one second, the default. Each job is one pool, which answers offers immediately.
//!
//! **92 nodes instead of 93.** The locality without waiting depends on this number. 16 jobs share 368 slots
//! evenly. A free slot therefore returns to the job that had it, because this job now has the smallest share
//! ("sticky slots"). With 372 slots, four jobs always have one slot more. When one of their tasks ends, 13
//! jobs have the smallest share, and the job with the fewest allocations gets the slot. This mixes the slots,
//! and alone raises the share of local tasks to two thirds or more (`--nodes 93`). The other results are the
//! same with both numbers.
//!
//! **Not modelled.** Disks and networks do not get slower under load, nodes do not fail, slow tasks are not
//! run twice, and masters and frameworks need no time. Therefore the locality with waiting is better than in
//! the published results.
//!
//! **Explanation of the results.** A partition of 5.75 nodes has a replica of 1 - (1 - 5.75/92)³ = 18 % of
//! the blocks. A framework that accepts every offer mostly keeps its first slots, and their nodes run out of
//! its blocks. A framework that declines nodes gets slots on other nodes, and only the last few blocks of a
//! job are difficult to place. The pool also places a few tasks elsewhere, so that none starves.
//!
//! Results depend only on the seed. The framework is in `job.rs`, the simulated cluster in `cluster.rs`.

mod cluster;
mod job;

use mesarch_client::pool::queue::REFUSE;
use mesarch_types::Millis;
use rand::{SeedableRng, rngs::StdRng};

use crate::report::Report;
use cluster::{Cluster, Stalled};
use job::{File, Job};

/// Options of the simulation.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Random seed for the positions of blocks and the duration of tasks. Run n uses the seed plus n.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Times that frameworks wait for a node with input data, in seconds, 0 to 3600. Each is a separate
    /// scenario.
    #[arg(long, value_delimiter = ',', default_value = "0,1,5", value_parser = wait)]
    waits: Vec<Millis>,
    /// Number of runs, each with new files.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    runs: u64,
    /// Number of nodes, 16 to 1000.
    #[arg(long, default_value_t = PAPER.nodes as u64, value_parser = clap::value_parser!(u64).range(16..=1000))]
    nodes: u64,
    /// Number of blocks in each job's file.
    #[arg(long, default_value_t = PAPER.blocks as u64, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    blocks: u64,
}

fn wait(text: &str) -> Result<Millis, String> {
    let seconds: f64 = text.parse().map_err(|_| "must be a number of seconds".to_owned())?;
    if (0.0..=3600.0).contains(&seconds) {
        Ok(Millis((seconds * 1e3).round() as u64))
    } else {
        Err("must be between 0 and 3600 seconds".to_owned())
    }
}

/// Parameters of the cluster and its jobs. The module's documentation explains the values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Model {
    nodes: usize,
    slots: usize,
    jobs: usize,
    blocks: usize,
    replication: usize,
    /// Duration of a task that reads from its own node, in ms.
    local_ms: u64,
    /// Duration of a task that reads from another node, in ms.
    remote_ms: u64,
    /// Random variation of task durations, in percent.
    spread_percent: u64,
    /// Allocation interval, in ms.
    interval_ms: u64,
}

const PAPER: Model = Model {
    nodes: 92,
    slots: 4,
    jobs: 16,
    blocks: 800,
    replication: 3,
    local_ms: 8000,
    remote_ms: 15_600,
    spread_percent: 20,
    interval_ms: 1000,
};

/// Method of sharing the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// Each job has its own nodes.
    Partitions,
    /// All jobs share all nodes, and wait this long for input data.
    Shared(Millis),
}

impl Scenario {
    /// A label such as `static`, `0s` or `1.5s`.
    fn label(self) -> String {
        match self {
            Self::Partitions => "static".to_owned(),
            Self::Shared(wait) => format!("{}s", wait.0 as f64 / 1e3),
        }
    }
}

/// Results of one scenario.
#[derive(Clone, Debug, Default, PartialEq)]
struct Outcome {
    /// Percentage of tasks that read from their own node, per run.
    locality_percent: Vec<f64>,
    /// Time from the start to the end of a job's last task, in seconds, per run and job.
    job_s: Vec<f64>,
}

/// Simulates all scenarios with the same files.
pub(crate) fn run(args: Args) -> anyhow::Result<Report> {
    let model = Model { nodes: args.nodes as usize, blocks: args.blocks as usize, ..PAPER };
    let mut report = Report::new("delay-scheduling");
    conditions(&mut report, &model, args.seed);
    let waits = args.waits.into_iter().map(Scenario::Shared);
    for scenario in std::iter::once(Scenario::Partitions).chain(waits) {
        let outcome = simulate(&model, scenario, args.seed, args.runs)?;
        let label = scenario.label();
        let labels = [("scenario", label.as_str())];
        report.labelled("locality", "%", &labels, outcome.locality_percent);
        report.labelled("job_time", "s", &labels, outcome.job_s);
    }
    Ok(report)
}

fn conditions(report: &mut Report, model: &Model, seed: u64) {
    for (name, value) in [
        ("nodes", model.nodes as u64),
        ("slots_per_node", model.slots as u64),
        ("jobs", model.jobs as u64),
        ("blocks_per_job", model.blocks as u64),
        ("replicas", model.replication as u64),
        ("local_ms", model.local_ms),
        ("remote_ms", model.remote_ms),
        ("spread_percent", model.spread_percent),
        ("filter_ms", REFUSE.as_millis() as u64),
        ("allocation_interval_ms", model.interval_ms),
        ("seed", seed),
    ] {
        report.condition(name, value);
    }
    report.condition("time", "virtual");
}

fn simulate(model: &Model, scenario: Scenario, seed: u64, runs: u64) -> Result<Outcome, Stalled> {
    let mut outcome = Outcome::default();
    for run in 0..runs {
        let jobs = play(model, scenario, seed.wrapping_add(run))?;
        let local: usize = jobs.iter().map(Job::local).sum();
        outcome.locality_percent.push(100.0 * local as f64 / (model.jobs * model.blocks) as f64);
        let ends = jobs.iter().filter_map(Job::finished_at);
        outcome.job_s.extend(ends.map(|end| end.0 as f64 / 1e3));
    }
    Ok(outcome)
}

fn play(model: &Model, scenario: Scenario, seed: u64) -> Result<Vec<Job>, Stalled> {
    let mut random = StdRng::seed_from_u64(seed);
    let file = |_| File::draw(model.blocks, model.replication, model.nodes, &mut random);
    let files: Vec<File> = (0..model.jobs).map(file).collect();
    match scenario {
        Scenario::Shared(wait) => {
            let jobs = files.iter().map(|file| Job::new(file, wait)).collect();
            Cluster::new(model, 0..model.nodes, jobs, random).play()
        }
        Scenario::Partitions => {
            let mut done = Vec::new();
            for (number, file) in files.iter().enumerate() {
                let bound = |number| number * model.nodes / model.jobs;
                let nodes = bound(number)..bound(number + 1);
                let jobs = vec![Job::new(file, Millis::ZERO)];
                done.extend(Cluster::new(model, nodes, jobs, &mut random).play()?);
            }
            Ok(done)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(scenario: Scenario) -> (f64, f64) {
        let Outcome { locality_percent, job_s } = simulate(&PAPER, scenario, 7, 1).unwrap();
        assert_eq!(job_s.len(), PAPER.jobs, "every job ends");
        (locality_percent[0], job_s.iter().sum::<f64>() / job_s.len() as f64)
    }

    #[test]
    fn the_results_depend_only_on_the_seed() {
        let few = Model { blocks: 100, ..PAPER };
        let of = |seed| simulate(&few, Scenario::Shared(Millis(1000)), seed, 1).unwrap();
        let first = of(3);
        assert_eq!(first, of(3));
        assert_ne!(first, of(4));
    }

    #[test]
    fn waits_are_seconds_within_bounds() {
        for (text, expected) in [("0", Some(0)), ("1.5", Some(1500)), ("3600", Some(3_600_000))] {
            assert_eq!(wait(text).ok(), expected.map(Millis), "{text}");
        }
        for text in ["-1", "3601", "NaN", "inf", "", "x"] {
            assert!(wait(text).is_err(), "{text}");
        }
    }

    mod long {
        use super::*;

        #[test]
        #[ignore = "long"]
        fn waiting_makes_tasks_local_and_jobs_fast_as_published() {
            let [fixed, at_once, one, five] = [
                Scenario::Partitions,
                Scenario::Shared(Millis(0)),
                Scenario::Shared(Millis(1000)),
                Scenario::Shared(Millis(5000)),
            ]
            .map(outcome);
            assert!((16.0..20.0).contains(&fixed.0), "partitions: {fixed:?}");
            assert!(at_once.0 > fixed.0 && at_once.0 < 45.0, "without waiting: {at_once:?}");
            assert!(one.0 > 90.0, "1 s: {one:?}");
            assert!(five.0 >= one.0, "5 s: {five:?} after {one:?}");
            assert!(fixed.1 > at_once.1 && at_once.1 > one.1, "times: {fixed:?} {at_once:?} {one:?}");
            assert!((1.5..1.9).contains(&(fixed.1 / five.1)), "5 s against partitions: {fixed:?} {five:?}");
        }
    }
}
