//! `allocate`: measures the cost of allocation decisions in the allocator alone, without masters.
//!
//! - `cycle_ms`: time from the first decline of a round to the last planned offer. It includes the index
//!   updates for the declines, and complete `IssueOffers` commands with at most 256 offers. Nothing is
//!   prepared in advance. With `--filtered`, frameworks have filters for everything: time from the start of a
//!   tick to the end of a plan that visits all agents and offers nothing.
//! - `task_end_ms`: time from the end of a task on a full cluster to the offer of its resources.
//! - `peak_rss_mb`: peak memory of the process, including the offers as decoded from the log.
//! - `take_ms`: time for recording all offers between two rounds.
//!
//! With `--masters`, the result is `plan_commit_ms`, measured on real masters with simulated agents: the time
//! from the start of a leader's plan until its last offer is committed and applied. Agents and frameworks
//! share the machine with the masters.
//!
//! Without `--masters`, no plan goes through a log. A real leader also limits the size of its commands, and
//! the cost of estimating the size is not included.
//!
//! Start reading at `measure.rs`.

mod commit;
mod measure;

use std::path::PathBuf;

use anyhow::bail;
use clap::error::ErrorKind;
use mesarch_allocator::{Policy, Script, synthetic_cluster::Shape};
use mesarch_types::FILTERS_MAX;

use crate::{cluster::Logs, report::Report};
use measure::Run;

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of agents, all alike and with free resources only.
    #[arg(long, default_value_t = 10_000, value_parser = count(1, 200_000))]
    agents: u64,
    /// Number of frameworks. Each declines every offer without a filter.
    #[arg(long, default_value_t = 1000, value_parser = count(1, 20_000))]
    frameworks: u64,
    /// Number of roles, assigned to frameworks in turn: `one`, `each` (one per framework) or a number.
    #[arg(long, default_value = "one", value_parser = roles)]
    roles: Roles,
    /// Number of runs, each with a new cluster.
    #[arg(long, default_value_t = 5, value_parser = count(1, 1000))]
    runs: u64,
    /// Rounds of declines and offers per run. Each gives one value of `cycle_ms`.
    #[arg(long, default_value_t = 9, value_parser = count(1, 10_000))]
    rounds: u64,
    /// Fraction of the frameworks that suppress their role, 0 to 0.5.
    #[arg(long, default_value_t = 0.0, value_parser = share)]
    suppressed: f64,
    /// Give every framework a filter of one hour for every agent.
    #[arg(long, conflicts_with = "reservations")]
    filtered: bool,
    /// Number of reservations with distinct labels per agent.
    #[arg(long, default_value_t = 0, value_parser = count(0, 99))]
    reservations: u64,
    /// Number of roles with quota. Together, their guarantees and limits are half of the cluster, in equal
    /// parts.
    #[arg(long, default_value_t = 0, value_parser = count(0, 20_000))]
    quota_roles: u64,
    /// Number of levels in the role hierarchy.
    #[arg(long, default_value_t = 1, value_parser = count(1, 8))]
    depth: u64,
    /// Use this script as the allocation policy, instead of the built-in DRF.
    #[arg(long, value_name = "FILE", conflicts_with = "masters")]
    policy: Option<PathBuf>,
    /// Measure plan_commit_ms instead, with this number of real masters: the time for `--rounds` plans to go
    /// through the log. Each agent has its own connection.
    #[arg(
        long,
        value_parser = clap::value_parser!(u32).range(1..=5),
        conflicts_with_all = ["roles", "runs", "suppressed", "filtered", "reservations", "quota_roles", "depth"]
    )]
    masters: Option<u32>,
}

/// Number of roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Roles {
    Each,
    Number(u64),
}

/// Maximum number of roles.
const ROLES_MAX: u64 = 20_000;

fn count(least: u64, most: u64) -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(least..=most)
}

fn roles(text: &str) -> Result<Roles, String> {
    match (text, text.parse()) {
        ("one", _) => Ok(Roles::Number(1)),
        ("each", _) => Ok(Roles::Each),
        (_, Ok(number)) if (1..=ROLES_MAX).contains(&number) => Ok(Roles::Number(number)),
        _ => Err(format!("must be `one`, `each` or a number from 1 to {ROLES_MAX}")),
    }
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse().unwrap_or(f64::NAN);
    (0.0..=0.5).contains(&share).then_some(share).ok_or_else(|| "must be from 0 to 0.5".to_owned())
}

impl Args {
    /// Returns the requested cluster shape, or an error if the options contradict each other.
    fn shape(&self) -> Result<Shape, String> {
        let roles = match self.roles {
            Roles::Each => self.frameworks,
            Roles::Number(number) => number,
        };
        if self.quota_roles > roles {
            return Err(format!("--quota-roles {} exceeds the number of roles ({roles})", self.quota_roles));
        }
        if self.filtered && self.agents * self.frameworks > FILTERS_MAX as u64 {
            return Err(format!("--filtered: agents times frameworks must be at most {FILTERS_MAX}"));
        }
        Ok(Shape {
            agents: self.agents as usize,
            frameworks: self.frameworks as usize,
            roles: roles as usize,
            role_levels: self.depth as usize,
            quota_roles: self.quota_roles as usize,
            reservations_per_agent: self.reservations as usize,
            // Every second framework suppresses its role, up to this index.
            suppressed: (2.0 * self.suppressed * self.frameworks as f64).round() as usize,
        })
    }
}

/// Measures one cluster shape.
pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    if let Some(masters) = args.masters {
        return commit::run(masters as usize, args.agents, args.frameworks, args.rounds, logs).await;
    }
    let shape =
        args.shape().unwrap_or_else(|why| clap::Error::raw(ErrorKind::ValueValidation, why + "\n").exit());
    let policy = match &args.policy {
        Some(file) => Policy::Script(Script::compile(&std::fs::read_to_string(file)?)?.into()),
        None => Policy::Drf,
    };

    let mut all = Run::default();
    for _ in 0..args.runs {
        let run = if args.filtered {
            measure::filtered(shape, &policy, args.rounds)?
        } else {
            measure::full(shape, &policy, args.rounds)?
        };
        all.add(run);
    }
    if !args.filtered && all.offers == 0 {
        bail!("no round had an offer, so there is no result");
    }
    Ok(report(&args, shape, all))
}

fn report(args: &Args, shape: Shape, all: Run) -> Report {
    let mut report = Report::new("allocate");
    for (name, value) in [
        ("agents", shape.agents),
        ("frameworks", shape.frameworks),
        ("roles", shape.roles),
        ("role_levels", shape.role_levels),
        ("quota_roles", shape.quota_roles),
        ("reservations_per_agent", shape.reservations_per_agent),
        ("offers_per_round", all.offers),
        ("rounds_per_run", args.rounds as usize),
    ] {
        report.condition(name, value);
    }
    report.condition(
        "policy",
        args.policy.as_ref().map_or("drf".into(), |file| file.to_string_lossy()).as_ref(),
    );
    report.condition("suppressed", args.suppressed);
    report.condition("filtered", args.filtered);
    report.condition("masters", 0);
    report.figure("cycle_ms", "ms", all.cycle_ms);
    report.figure("cycle_cpu_ms", "ms", all.cycle_cpu_ms);
    if !args.filtered {
        report.figure("take_ms", "ms", all.take_ms);
        report.condition("task_end_offers", all.task_end_offers);
        report.figure("task_end_ms", "ms", all.task_end_ms);
    }
    report.figure("peak_rss_mb", "MB", all.peak_rss_mb);
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn shape(line: &str) -> Result<Shape, String> {
        let words = std::iter::once("allocate").chain(line.split_whitespace());
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        line.args.shape()
    }

    #[test]
    fn options_are_parsed_and_contradictions_are_rejected() {
        let parsed =
            shape("--agents 20 --frameworks 10 --roles each --suppressed 0.5 --quota-roles 10 --depth 3");
        let expected = Shape {
            agents: 20,
            frameworks: 10,
            roles: 10,
            role_levels: 3,
            quota_roles: 10,
            reservations_per_agent: 0,
            suppressed: 10,
        };
        assert_eq!(parsed, Ok(expected));
        for bad in [
            "--agents 0",
            "--roles many",
            "--roles 0",
            "--suppressed 0.6",
            "--suppressed NaN",
            "--quota-roles 2",
            "--reservations 100",
            "--filtered --reservations 1",
            "--filtered --agents 2001 --frameworks 1000",
            "--masters 0",
            "--masters 3 --roles each",
        ] {
            assert!(shape(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn every_shape_produces_all_results() {
        for line in [
            "--agents 30 --frameworks 6",
            "--agents 30 --frameworks 6 --roles each --suppressed 0.5 --reservations 10",
            "--agents 30 --frameworks 6 --roles 3 --quota-roles 3 --depth 3",
        ] {
            let run = measure::full(shape(line).unwrap(), &Policy::Drf, 2).unwrap();
            assert_eq!((run.cycle_ms.len(), run.take_ms.len(), run.cycle_cpu_ms.len()), (2, 2, 1), "{line}");
            assert!(run.offers > 0 && run.task_end_offers > 0 && run.peak_rss_mb[0] > 1.0, "{line}");
        }
        let run = measure::filtered(shape("--agents 30 --frameworks 6 --filtered").unwrap(), &Policy::Drf, 2)
            .unwrap();
        assert_eq!((run.cycle_ms.len(), run.offers), (2, 0));
    }
}
