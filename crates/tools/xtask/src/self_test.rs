//! The command `self-test`: enables known bugs one after the other, and checks that the chaos suite detects
//! each.

use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::packages;
use crate::steps::{cargo, root, say};

/// Target folder for the program with the known bugs. It is separate, so that no other build can be confused
/// with it.
pub(crate) const TARGET: &str = "target/faults";
/// Default for the number of runs per bug.
pub(crate) const SEEDS: u64 = 5;
/// Default duration of a run, in seconds.
const SECONDS: u64 = 15;
/// Duration of a run in which the masters compare their states, in seconds.
const STATES_COMPARED: u64 = 90;
/// Exit status of a run without an anomaly.
const CLEAN: i32 = 0;
/// Exit status of a run with an anomaly.
const CAUGHT: i32 = 1;
/// Exit status of an inconclusive run.
const PROVES_NOTHING: i32 = 2;

/// A known bug, with the workload and the nemesis that reveal it.
struct Bug {
    /// Value for `mesarch-jepsen --fault`. Empty for the control run without a bug, which must be clean.
    fault: &'static str,
    workload: &'static str,
    nemesis: &'static str,
    seconds: u64,
    /// Additional arguments for `mesarch-jepsen`.
    also: &'static [&'static str],
}

const fn bug(fault: &'static str, workload: &'static str, nemesis: &'static str) -> Bug {
    Bug { fault, workload, nemesis, seconds: SECONDS, also: &[] }
}

const BUGS: [Bug; 19] = [
    bug("", "launch", "kill-leader"),
    bug("ack-before-sync", "register", "kill-all"),
    bug("sync-skipped", "register", "power-loss-all"),
    bug("vote-unsaved", "register", "kill-all"),
    bug("barrier-ignored", "register", "isolate-leader"),
    bug("answer-before-commit", "launch", "isolate-leader"),
    bug("quota-at-the-edge", "register", "none"),
    bug("update-acknowledged-early", "updates", "none"),
    bug("open-work-forgotten", "launch", "kill-agent-and-leader"),
    bug("duplicate-launch", "launch", "none"),
    bug("launch-unstored", "launch", "kill-agent"),
    bug("over-offer", "launch", "none"),
    bug("start-beside-victims", "preemption", "none"),
    bug("preempt-regular", "preemption", "none"),
    Bug { seconds: STATES_COMPARED, ..bug("replica-differs@master-3", "launch", "none") },
    bug("index-unapplied", "stale-reads", "none"),
    Bug {
        also: &["--target", "leader", "--firewall", "drop"],
        ..bug("handover-skipped", "register", "block-clients")
    },
    Bug {
        also: &["--target", "all", "--delay", "1000", "--then", "kill-leader"],
        ..bug("election-time-fixed", "launch", "slow-disk")
    },
    Bug {
        also: &["--target", "follower", "--firewall", "reject"],
        ..bug("refusal-trusted", "register", "block-outgoing")
    },
];

/// Result of the runs for one bug.
struct Hunt {
    /// The first anomaly of each run that detected the bug.
    anomalies: Vec<String>,
    runs: u64,
}

/// Builds both programs, tests the bugs with `seeds` seeds each, and prints a Markdown table.
///
/// With `only`, a single bug is tested.
pub(crate) fn self_test(only: Option<&str>, seeds: u64) -> Result<ExitCode> {
    let bugs: Vec<&Bug> = BUGS.iter().filter(|bug| only.is_none_or(|only| is_of(bug, only))).collect();
    ensure!(!bugs.is_empty(), "--only {}: no such bug", only.unwrap_or_default());

    packages::install()?;
    say("self-test: building the chaos suite, and a mesarch with known bugs")?;
    built(&["build", "--workspace", "--bins"])?;
    built(&["build", "--workspace", "--bins", "--features", "mesarch/faults", "--target-dir", TARGET])?;

    let mut rows = Vec::new();
    let mut good = true;
    for bug in bugs {
        let hunt = hunt(bug, seeds)?;
        // The control run without a bug must be clean. It shows that the bugs cause the anomalies of the
        // other runs.
        let is_good = hunt.anomalies.is_empty() == bug.fault.is_empty();
        good &= is_good;
        rows.push(row(bug, &hunt));
        say(&format!("self-test: {}", rows.last().map_or("", String::as_str)))?;
    }
    say("| bug | workload | nemesis | runs with an anomaly | first anomaly |\n|---|---|---|---|---|")?;
    rows.iter().try_for_each(|row| say(row))?;
    say(if good { "self-test: good" } else { "self-test: FAILED" })?;
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns true if `name` names the bug, with or without the node in which it is enabled.
fn is_of(bug: &Bug, name: &str) -> bool {
    bug.fault.split('@').next() == Some(name) || bug.fault == name
}

fn built(arguments: &[&str]) -> Result<()> {
    ensure!(cargo(arguments)?.status().context("cannot start cargo")?.success(), "it cannot be built");
    Ok(())
}

/// Runs the chaos suite with each seed, also after a detection: the share of detections shows how many clean
/// runs it takes to rule such a bug out.
fn hunt(bug: &Bug, seeds: u64) -> Result<Hunt> {
    let mut anomalies = Vec::new();
    for seed in 1..=seeds {
        anomalies.extend(run(bug, seed)?);
    }
    Ok(Hunt { anomalies, runs: seeds })
}

/// Runs the chaos suite once and returns the first anomaly, if there is any.
fn run(bug: &Bug, seed: u64) -> Result<Option<String>> {
    let mut suite = Command::new(program("target", "mesarch-jepsen")?);
    suite.args(["--workload", bug.workload, "--nemesis", bug.nemesis, "--time", &bug.seconds.to_string()]);
    suite.args(["--seed", &seed.to_string()]).args(bug.also);
    suite.arg("--binary").arg(program(TARGET, "mesarch")?);
    if !bug.fault.is_empty() {
        suite.args(["--fault", bug.fault]);
    }
    let output = suite.stdin(Stdio::null()).stderr(Stdio::inherit()).output().context("cannot start it")?;
    let said = String::from_utf8_lossy(&output.stdout);
    let anomaly = said.lines().find_map(|line| line.strip_prefix("ANOMALY "));
    match (output.status.code(), anomaly) {
        (Some(CLEAN), _) => Ok(None),
        (Some(CAUGHT), Some(anomaly)) => Ok(Some(anomaly.to_owned())),
        // A bug can prevent a run from doing anything. Such a run does not count as a detection.
        (Some(PROVES_NOTHING), _) => {
            say(&format!("self-test: {}, seed {seed}: {}", bug.fault, said.trim()))?;
            Ok(None)
        }
        _ => bail!("{:?}, seed {seed}: {}\n{said}", bug.fault, output.status),
    }
}

fn program(target: &str, name: &str) -> Result<PathBuf> {
    Ok(root()?.join(target).join("debug").join(name))
}

fn row(bug: &Bug, hunt: &Hunt) -> String {
    let fault = if bug.fault.is_empty() { "none".to_owned() } else { format!("`{}`", bug.fault) };
    let workload = [&[bug.workload], bug.also].concat().join(" ");
    let anomaly = hunt.anomalies.first().map(|anomaly| anomaly.replace('|', "/")).unwrap_or_default();
    let detections = format!("{} of {}", hunt.anomalies.len(), hunt.runs);
    format!("| {fault} | `{workload}` | `{}` | {detections} | {anomaly} |", bug.nemesis)
}
