//! Simulation of consensus clusters: real Raft, gRPC, crash detector and state machine in a simulated network
//! and virtual time.
//!
//! Each seed determines a mix of crashes, partitions, late messages, handovers and changes of members, and
//! always produces the same run. There is one exception: `h2` remembers reset streams for a second of real
//! time. If the process stops for that long, a few seeds produce another run.
//!
//! `cargo xtask turmoil` builds and runs the simulation. `MESARCH_TURMOIL_SEEDS` selects the seeds, for
//! example `7` or `1..100`. `RUST_LOG=openraft=debug` shows the nodes' logs.
//!
//! Each seed runs in its own process. When a node crashes, tokio drops its tasks in the order of their ids,
//! and ids are never reused within a process. Several seeds in one process would therefore influence each
//! other.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]
#![allow(clippy::print_stdout, reason = "this program reports its results itself, without a test harness")]

#[path = "../../../../core/state/tests/integration/support/mod.rs"]
mod commands;
mod faults;
mod node;
mod operator;
mod replica;
mod story;

use std::process::{Command, ExitCode, Output, Stdio};
use std::thread;

use faults::play;
use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;

/// Number of seeds by default.
const SEEDS: u64 = 20;
/// Argument with which this program runs a single seed.
const STORY: &str = "--story";
/// Argument after the seed with which this program also pauses in real time.
const PAUSES: &str = "--pauses";

fn main() -> ExitCode {
    let mut words = std::env::args().skip_while(|word| word != STORY).skip(1);
    if let Some(seed) = words.next() {
        return run_and_print(seed.parse().expect("a seed"), words.next().is_some_and(|word| word == PAUSES));
    }
    the_same_seed_is_the_same_story();
    every_seed_keeps_the_promises()
}

/// Runs a seed in this process. Prints its log, with a summary as the last line.
fn run_and_print(seed: u64, pauses: bool) -> ExitCode {
    // The simulation has its own time, so real time stamps are useless.
    let log = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env()).without_time();
    log.with_writer(std::io::stderr).init();
    match play(seed, pauses) {
        Ok(story) => {
            println!("{}{}", story.results(), story.summary());
            ExitCode::SUCCESS
        }
        Err(why) => {
            println!("{why}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a seed in another process.
fn results(seed: u64, more: &[&str]) -> Output {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args([STORY, &seed.to_string()])
        .args(more)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .unwrap()
}

/// The seeds to run.
fn seeds() -> Vec<u64> {
    let Ok(asked) = std::env::var("MESARCH_TURMOIL_SEEDS") else {
        return (1..=SEEDS).collect();
    };
    let number = |text: &str| text.parse().expect("a seed, or two with .. between them");
    match asked.split_once("..") {
        Some((first, end)) => (number(first)..number(end)).collect(),
        None => vec![number(&asked)],
    }
}

/// Runs all seeds, using all processors.
fn every_seed_keeps_the_promises() -> ExitCode {
    let seeds = seeds();
    assert!(!seeds.is_empty(), "no seed was asked for");
    let seeds = Mutex::new(seeds.into_iter());
    let failed = Mutex::new(Vec::new());
    let play_on = || {
        while let Some(seed) = { seeds.lock().next() } {
            let output = results(seed, &[]);
            let text = String::from_utf8_lossy(&output.stdout);
            if output.status.success() {
                println!("seed {seed}: {}", text.lines().last().unwrap_or_default());
            } else {
                println!("seed {seed}: FAILED: {text}");
                failed.lock().push(seed);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(play_on);
        }
    });
    let failed = failed.into_inner();
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("these seeds failed: {failed:?}");
    ExitCode::FAILURE
}

/// The second run pauses in real time, as on a busy machine. Only virtual time may have an effect.
fn the_same_seed_is_the_same_story() {
    let first = results(3, &[]).stdout;
    let second = results(3, &[PAUSES]).stdout;
    assert!(first.iter().filter(|byte| **byte == b'\n').count() > 100, "{}", String::from_utf8_lossy(&first));
    assert!(first == second, "seed 3 is two stories");
}
