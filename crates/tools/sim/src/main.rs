//! Runs a campaign of many seeds in parallel, or one scenario.
//!
//! After a violation, the exit status is 1, and the output has a shrunk scenario that repeats it.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it is a command-line tool, which says how long it took; what it plays has its own clock"
)]

mod replay_command;

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    panic::catch_unwind,
    path::PathBuf,
    process::ExitCode,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use clap::{Parser, Subcommand, value_parser};
use mesarch_sim::{
    Coverage, Options, Report, Scenario, run,
    search::{Bounds, Exploration, search},
};

/// Interval between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Number of seeds from which each kind of step, wait and hold must occur.
const COVERAGE_SEEDS_MIN: u64 = 2000;
/// Number of seeds that a campaign lists for each violated check.
const SEEDS_SHOWN: usize = 20;
/// Time by which the failure of a shrunk scenario may come later.
const SHRINK_SLACK_MS: u64 = 20_000;
/// The name of the failure of a run that panics.
const NO_PANIC: &str = "nothing panics";

/// Simulates clusters in virtual time. Each seed draws a cluster, its workloads, its operators and its
/// faults. A failing seed is shrunk to a few steps.
#[derive(Parser)]
#[command(name = "mesarch-sim", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Number of seeds to run. From 2000 on, the campaign fails if a kind of step, wait or hold never occurs.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(1..1 << 62))]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u64).range(..1 << 62))]
    first: u64,
    /// Run only this seed, and print its scenario.
    #[arg(long, group = "single", conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Run the scenario in this file.
    #[arg(long, value_name = "FILE", group = "single", conflicts_with_all = ["seeds", "first"])]
    scenario: Option<PathBuf>,
    /// Print each event of the run that --seed or --scenario names.
    #[arg(long, requires = "single")]
    trace: bool,
    /// Report failing seeds as they are, without shrinking them.
    #[arg(long)]
    no_shrink: bool,
    /// Time after which the shrinking of a scenario ends with its best result so far.
    #[arg(long, value_name = "SECONDS", default_value_t = 120, conflicts_with = "no_shrink")]
    shrink_seconds: u64,
    /// Inject a known bug, to test that a check detects it.
    #[cfg(feature = "faults")]
    #[arg(long = "fault", global = true, value_name = "NAME", value_parser = fault)]
    faults: Vec<mesarch_fault_injection::Fault>,
}

#[derive(Subcommand)]
enum Command {
    /// Replays a job log in the Standard Workload Format, and compares the waits with FCFS and EASY.
    Replay(replay_command::Arguments),
    /// Tries every order of the launch, kill, updates and acknowledgements of one task.
    Search {
        /// Number of deaths of the leader in one run.
        #[arg(long, default_value_t = 1)]
        failovers: u8,
        /// Number of crashes of the agent in one run.
        #[arg(long, default_value_t = 0)]
        agent_restarts: u8,
        /// Let the executor and the scheduler react without delay. Without this, two failures need too long.
        #[arg(long)]
        prompt_clients: bool,
    },
}

#[cfg(feature = "faults")]
fn fault(name: &str) -> Result<mesarch_fault_injection::Fault, String> {
    mesarch_fault_injection::Fault::named(name).ok_or_else(|| "unknown fault".to_owned())
}

/// The sums of all runs.
#[derive(Default)]
struct Campaign {
    seeds: u64,
    simulated_ms: u64,
    coverage: Coverage,
    /// The seeds that violate each check.
    failures: BTreeMap<&'static str, Vec<u64>>,
}

impl Campaign {
    fn add(&mut self, seed: u64, report: Option<Report>) {
        self.seeds += 1;
        if let Some(failure) = failure_of(report.as_ref()) {
            self.failures.entry(failure).or_default().push(seed);
        }

        let Some(report) = report else { return };
        self.simulated_ms += report.simulated_ms;
        self.coverage.add(&report.coverage);
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    #[cfg(feature = "faults")]
    for fault in &arguments.faults {
        mesarch_fault_injection::switch_on(*fault);
    }

    match &arguments.command {
        Some(Command::Replay(replay)) => return replay_command::run(replay),
        &Some(Command::Search { failovers, agent_restarts, prompt_clients }) => {
            return run_search(Bounds { failovers, agent_restarts, has_prompt_clients: prompt_clients });
        }
        None => {}
    }

    let has_passed = match (&arguments.scenario, arguments.seed) {
        (Some(path), _) => match read_scenario(path) {
            Ok(scenario) => run_one(&arguments, &scenario),
            Err(error) => {
                eprintln!("cannot read {}: {error}", path.display());
                return ExitCode::from(2);
            }
        },
        (None, Some(seed)) => run_one(&arguments, &Scenario::draw(seed)),
        (None, None) => run_campaign(&arguments),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_search(bounds: Bounds) -> ExitCode {
    let began = Instant::now();
    let Exploration { states, steps, states_at_rest, violation } = search(bounds);
    let seconds = began.elapsed().as_secs();
    println!(
        "{bounds:?}: {states} states, {states_at_rest} of them at rest, and {steps} steps in {seconds} s"
    );

    let Some(violation) = violation else { return ExitCode::SUCCESS };
    println!("FAILED: {violation}");
    ExitCode::FAILURE
}

fn read_scenario(path: &PathBuf) -> Result<Scenario, Box<dyn std::error::Error>> {
    Ok(Scenario::parse(fs::read_to_string(path)?.leak())?)
}

/// Returns `None` if the simulation panics.
fn try_run(scenario: &Scenario, options: Options) -> Option<Report> {
    catch_unwind(|| run(scenario, options)).ok()
}

fn failure_of(report: Option<&Report>) -> Option<&'static str> {
    match report {
        Some(report) => report.violation.as_ref().map(|violation| violation.invariant),
        None => Some(NO_PANIC),
    }
}

/// Runs a scenario, shrinks it if it fails, and prints it with its result. Returns true if it passes.
fn run_one(arguments: &Arguments, scenario: &Scenario) -> bool {
    let options = Options::default();
    let report = try_run(scenario, options);
    let failure = failure_of(report.as_ref());
    let scenario = if failure.is_some() && !arguments.no_shrink {
        // A simpler scenario need not fail much later.
        let short =
            Options { ends_at: report.map(|report| report.simulated_ms + SHRINK_SLACK_MS), ..options };
        let began = Instant::now();
        let has_time = || began.elapsed().as_secs() < arguments.shrink_seconds;
        scenario.shrink(|candidate| has_time() && failure_of(try_run(candidate, short).as_ref()) == failure)
    } else {
        scenario.clone()
    };

    println!("{scenario}");
    let Some(report) = try_run(&scenario, Options { traces_events: arguments.trace, ..options }) else {
        println!("FAILED: {NO_PANIC}");
        return false;
    };
    if failure.is_some() || arguments.trace || arguments.scenario.is_some() {
        println!("  {}", report.lines.join("\n  "));
    }

    match &report.violation {
        Some(violation) => println!("FAILED: {violation}"),
        None => println!("passed after {} s and {} events", report.simulated_ms / 1000, report.events),
    }
    failure.is_none()
}

fn run_campaign(arguments: &Arguments) -> bool {
    let seeds = arguments.first..arguments.first.saturating_add(arguments.seeds);
    let began = Instant::now();
    let mut last_progress = began;
    let mut campaign = Campaign::default();
    run_in_parallel(seeds.clone(), |seed, report| {
        campaign.add(seed, report);
        if last_progress.elapsed() > PROGRESS_INTERVAL {
            last_progress = Instant::now();
            let failed: Vec<_> = campaign.failures.values().flatten().collect();
            eprintln!("{} of {} seeds; failed so far: {failed:?}", campaign.seeds, arguments.seeds);
        }
    });

    print!("{}", campaign.coverage);
    let missing = campaign.coverage.missing();
    if !missing.is_empty() {
        println!("never occurred: {}", missing.join(", "));
    }
    print_failures(&mut campaign.failures);
    println!(
        "seeds {} to {}: {:.1} simulated hours in {:.0} s",
        seeds.start,
        seeds.end - 1,
        campaign.simulated_ms as f64 / 3_600_000.0,
        began.elapsed().as_secs_f64(),
    );

    if !arguments.no_shrink {
        for (failure, seeds) in &campaign.failures {
            println!("\nShrinking seed {}, which violates \"{failure}\":", seeds[0]);
            run_one(arguments, &Scenario::draw(seeds[0]));
        }
    }
    campaign.failures.is_empty() && (missing.is_empty() || arguments.seeds < COVERAGE_SEEDS_MIN)
}

fn print_failures(seeds_by_check: &mut BTreeMap<&'static str, Vec<u64>>) {
    for (check, seeds) in seeds_by_check {
        seeds.sort_unstable();
        println!(
            "FAILED: {check}: {} seeds, first {:?}",
            seeds.len(),
            &seeds[..seeds.len().min(SEEDS_SHOWN)]
        );
    }
}

/// Runs the seeds on all processors, and passes each result of [`try_run`] to `on_report`.
fn run_in_parallel(seeds: Range<u64>, mut on_report: impl FnMut(u64, Option<Report>)) {
    let (sender, receiver) = mpsc::channel();
    let next = AtomicU64::new(seeds.start);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            let next = &next;
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end
                        || sender.send((seed, try_run(&Scenario::draw(seed), Options::default()))).is_err()
                    {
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
