//! Runs simulations of many seeds in parallel, one per processor: `mesarch-sim --seeds N`.
//!
//! If an invariant is violated, the exit status is 1, and standard error shows the seed and the end of its
//! trace.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it is a command-line tool, which says how long it took; what it plays has its own clock"
)]

use std::{
    ops::Range,
    panic::catch_unwind,
    process::ExitCode,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use clap::{Parser, value_parser};
use mesarch_sim::{EditCounts, Options, Report, Returns, Workload, run};

/// Simulates a cluster in virtual time, with faults that are generated from a seed. The same seed with the
/// same options gives the same trace.
#[derive(Parser)]
#[command(name = "mesarch-sim")]
struct Arguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Run only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "first"], value_parser = value_parser!(u64).range(..u64::MAX))]
    seed: Option<u64>,
    /// Duration of the phase with faults, in ms of virtual time. The default is one minute, or four with
    /// --edits.
    #[arg(long)]
    chaos_ms: Option<u64>,
    /// Duration of the following phase without faults, in ms of virtual time.
    #[arg(long, default_value_t = Options::default().heal_ms)]
    heal_ms: u64,
    /// Number of agents, at most 200.
    #[arg(long, default_value_t = Options::default().agents, value_parser = agents)]
    agents: usize,
    /// Number of schedulers.
    #[arg(long, default_value_t = Options::default().schedulers)]
    schedulers: usize,
    /// Also simulate operators that drain, deactivate and reactivate agents.
    #[arg(long)]
    operators: bool,
    /// Also simulate stacks, and a user who deploys and scales them.
    #[arg(long)]
    stacks: bool,
    /// Instead of schedulers, simulate a user who edits, scales, rolls back and restores a stack with data.
    #[arg(long, conflicts_with_all = ["stacks", "schedulers"])]
    edits: bool,
    /// Instead of schedulers, simulate regular and preemptible frameworks, jobs and services that compete. A
    /// run lasts until their work is done, and fails after --heal-ms without progress.
    #[arg(long, conflicts_with_all = ["stacks", "edits", "schedulers"])]
    sharing: bool,
    /// Check the whole state only after some commands, and compare replicas only for some seeds, to run more
    /// seeds in the same time.
    #[arg(long)]
    quick: bool,
    /// Print the full trace of failed seeds, or of the seed given with --seed, instead of its last lines.
    #[arg(long)]
    trace: bool,
    /// Inject a known bug, to test that an invariant detects it.
    #[cfg(feature = "faults")]
    #[arg(long = "fault", value_name = "NAME", value_parser = fault)]
    faults: Vec<mesarch_fault_injection::Fault>,
}

#[cfg(feature = "faults")]
fn fault(name: &str) -> Result<mesarch_fault_injection::Fault, String> {
    mesarch_fault_injection::Fault::named(name).ok_or_else(|| "unknown fault".to_owned())
}

fn agents(text: &str) -> Result<usize, String> {
    let count = text.parse().map_err(|_| "not a number".to_owned())?;
    if (1..=200).contains(&count) { Ok(count) } else { Err("must be between 1 and 200".to_owned()) }
}

impl Arguments {
    fn seeds(&self) -> Range<u64> {
        match self.seed {
            Some(seed) => seed..seed.saturating_add(1),
            None => self.first..self.first.saturating_add(self.seeds),
        }
    }

    fn options(&self, seed: u64) -> Options {
        let workload = if self.edits {
            Workload::Edits
        } else if self.sharing {
            Workload::Sharing
        } else if self.stacks {
            Workload::Stacks
        } else {
            Workload::Frameworks
        };
        Options {
            seed,
            chaos_ms: self.chaos_ms.unwrap_or(workload.chaos_ms()),
            heal_ms: self.heal_ms,
            agents: self.agents,
            schedulers: self.schedulers,
            operators: self.operators,
            workload,
            quick: self.quick,
            trace: self.trace,
        }
    }
}

/// Interval between two progress messages.
const REPORT_EVERY: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    #[cfg(feature = "faults")]
    for fault in &arguments.faults {
        mesarch_fault_injection::switch_on(*fault);
    }
    let seeds = arguments.seeds();
    let began = Instant::now();
    let mut played = 0_u64;
    let mut failed = 0_u64;
    let mut last_progress = began;
    let mut returns = Returns::default();
    let mut edits = EditCounts::default();
    let mut preemptions = 0;
    let mut simulated_ms = 0_u64;
    play(&arguments, |seed, report| {
        played += 1;
        failed += u64::from(!is_good(&arguments, seed, report.as_ref()));
        if let Some(report) = report {
            returns.add(report.returns);
            edits.add(report.edits);
            preemptions += report.preemptions;
            simulated_ms += report.simulated_ms;
        }
        if last_progress.elapsed() > REPORT_EVERY {
            last_progress = Instant::now();
            eprintln!("{played} of {} seeds, {failed} failed", seeds.end - seeds.start);
        }
    });
    let took = began.elapsed().as_secs_f64();
    let minutes = simulated_ms as f64 / 60_000.0;
    println!(
        "seeds {} to {}: {failed} failed; {minutes:.0} simulated minutes in {took:.1} s, {:.0} a second; agents that came back: {returns:?}",
        seeds.start,
        seeds.end.saturating_sub(1),
        minutes / took
    );
    if arguments.edits {
        println!("{edits:?}");
    }
    if arguments.sharing {
        println!("{preemptions} preemptions");
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs all seeds and passes each report to `on_report`; `None` if the simulation panicked.
fn play(arguments: &Arguments, mut on_report: impl FnMut(u64, Option<Report>)) {
    let Range { start, end } = arguments.seeds();
    let (sender, receiver) = mpsc::channel();
    let next = AtomicU64::new(start);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            let next = &next;
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let options = arguments.options(seed);
                    if seed >= end || sender.send((seed, catch_unwind(|| run(options)).ok())).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for (seed, report) in receiver {
            on_report(seed, report);
        }
    });
}

/// Prints the result if it is a failure or if a single seed was requested. Returns true if no invariant was
/// violated.
fn is_good(arguments: &Arguments, seed: u64, report: Option<&Report>) -> bool {
    let Some(report) = report else {
        eprintln!("seed {seed} FAILED: panicked, see above");
        return false;
    };
    if arguments.seed.is_some() {
        println!(
            "seed {seed}: {} events, {} entries, {} terms, {} tasks, {} ids again, {} late, trace {:016x}",
            report.events,
            report.entries,
            report.terms,
            report.tasks,
            report.reused,
            report.late,
            report.trace_hash
        );
    }
    if report.violation.is_some() || arguments.trace && arguments.seed.is_some() {
        for line in &report.lines {
            eprintln!("  {line}");
        }
    }
    if let Some(violation) = &report.violation {
        eprintln!("seed {seed} FAILED: {violation}");
    }
    report.violation.is_none()
}
