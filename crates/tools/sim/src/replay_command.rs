//! The subcommand `replay`: reads a job log, and replays its windows on all processors.

use std::{
    fs,
    path::PathBuf,
    process::ExitCode,
    sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Instant,
};

use clap::{Args, value_parser};
use mesarch_sim::replay::{Comparison, Job, Log, ReplayError, Settings, Table, Workload, compare};

/// Number of machines if no option gives the cluster's shape.
const MACHINES_DEFAULT: u32 = 5;
/// The exit status for a log or an option that cannot be used.
const INVALID_INPUT: u8 = 2;

#[derive(Args)]
pub(crate) struct Arguments {
    /// The log, uncompressed.
    #[arg(value_name = "FILE")]
    log: PathBuf,
    /// Number of machines [default: 5, or as many as the log's MaxProcs needs with --cpus]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=10_000))]
    machines: Option<u32>,
    /// CPUs of each machine. A wider job is a gang of equal tasks [default: the log's MaxProcs, divided
    /// among the machines]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=100_000))]
    cpus: Option<u32>,
    /// Number of windows, which are spread evenly over the log. Each starts with an empty cluster.
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = value_parser!(u32).range(1..))]
    windows: u32,
    /// Number of jobs in each window.
    #[arg(long, value_name = "N", default_value_t = 1500, value_parser = value_parser!(u32).range(1..))]
    jobs: u32,
    /// Replay only these windows, counted from 1.
    #[arg(long, value_name = "N,...", value_delimiter = ',')]
    only: Vec<usize>,
    /// Give each user a team, instead of one team for all.
    #[arg(long)]
    team_per_user: bool,
    /// Percentage of the jobs that Mesarch gets without a time limit. EASY always has the requested times.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u64).range(..=100))]
    no_limit: u64,
    /// Maximum factor by which the intervals of periodic wake-ups grow. 1 is exact, and very slow.
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = value_parser!(u64).range(1..=3600))]
    stretch: u64,
}

impl Arguments {
    fn settings(&self, log: &Log) -> Settings {
        let needed_machines = self.cpus.map(|cpus| log.processors().div_ceil(cpus));
        let machines = self.machines.or(needed_machines).unwrap_or(MACHINES_DEFAULT);
        Settings {
            machines,
            machine_cpus: self.cpus.unwrap_or(log.processors().div_ceil(machines)),
            has_team_per_user: self.team_per_user,
            no_limit_percent: self.no_limit,
            stretch: self.stretch,
        }
    }
}

/// Consecutive jobs of the log.
struct Window<'a> {
    number: usize,
    jobs: &'a [Job],
}

pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    let log = match read_log(arguments) {
        Ok(log) => log,
        Err(error) => {
            eprintln!("cannot read {}: {error}", arguments.log.display());
            return ExitCode::from(INVALID_INPUT);
        }
    };

    let settings = arguments.settings(&log);
    let workload = Workload::new(log, &settings);
    print_workload(&workload);
    let windows = match select_windows(arguments, &workload) {
        Ok(windows) => windows,
        Err(error) => {
            eprintln!("cannot replay {}: {error}", arguments.log.display());
            return ExitCode::from(INVALID_INPUT);
        }
    };
    print_settings(&settings, &windows);

    let began = Instant::now();
    let mut table = Table::default();
    replay_in_parallel(&windows, &settings, |number, result| match result {
        Ok(comparison) => {
            table.0.insert(number, comparison);
            let seconds = began.elapsed().as_secs();
            eprintln!("{} of {} windows after {seconds} s", table.0.len(), windows.len());
        }
        Err(error) => eprintln!("FAILED: window {number}: {error}"),
    });

    // A median without the failed windows would look too good.
    if table.0.len() < windows.len() {
        return ExitCode::FAILURE;
    }
    print!("\n{table}");
    ExitCode::SUCCESS
}

fn read_log(arguments: &Arguments) -> Result<Log, Box<dyn std::error::Error>> {
    let bytes = fs::read(&arguments.log)?;
    if bytes.starts_with(b"\x1f\x8b") {
        return Err("the file is compressed; unpack it with gunzip".into());
    }

    // The comments of old logs are not always UTF-8.
    Ok(Log::parse(&String::from_utf8_lossy(&bytes))?)
}

fn select_windows<'a>(arguments: &Arguments, workload: &'a Workload) -> Result<Vec<Window<'a>>, String> {
    let all = workload.windows(arguments.windows as usize, arguments.jobs as usize);
    if all.is_empty() {
        return Err("the log has no job that the cluster can run".to_owned());
    }
    if let Some(number) = arguments.only.iter().find(|number| !(1..=all.len()).contains(number)) {
        return Err(format!("--only names window {number}, but the windows are 1 to {}", all.len()));
    }

    let windows = (1..).zip(all).map(|(number, jobs)| Window { number, jobs });
    Ok(windows
        .filter(|window| arguments.only.is_empty() || arguments.only.contains(&window.number))
        .collect())
}

fn print_workload(workload: &Workload) {
    println!(
        "jobs:     {} usable, {} skipped",
        workload.jobs.len(),
        workload.skipped.values().sum::<usize>()
    );
    for (reason, count) in &workload.skipped {
        println!("skipped:  {count} ({reason})");
    }
}

fn print_settings(settings: &Settings, windows: &[Window<'_>]) {
    let teams = if settings.has_team_per_user { "a team for each user" } else { "one team" };
    println!("windows:  {} of {} jobs", windows.len(), windows[0].jobs.len());
    println!("machines: {} of {} CPUs", settings.machines, settings.machine_cpus);
    println!("users:    {teams}, time limits removed from {} % of the jobs", settings.no_limit_percent);
}

/// Replays the windows on all processors, and passes each result to `on_result` with the window's number.
fn replay_in_parallel(
    windows: &[Window<'_>],
    settings: &Settings,
    mut on_result: impl FnMut(usize, Result<Comparison, ReplayError>),
) {
    let (sender, receiver) = mpsc::channel();
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            let next = &next;
            scope.spawn(move || {
                while let Some(window) = windows.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if sender.send((window.number, compare(window.jobs, settings))).is_err() {
                        return;
                    }
                }
            });
        }

        drop(sender);
        for (number, result) in receiver {
            on_result(number, result);
        }
    });
}
