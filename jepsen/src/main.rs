//! Chaos tests for clusters of real processes.
//!
//! A run starts a cluster, applies a workload to it, and injects faults meanwhile. All operations are
//! recorded in a history. After the run, checkers search the history for broken guarantees.
//!
//! Start reading at [`checkers`], which lists the guarantees. The `README.md` of this crate defines the
//! possible outcomes of an operation, on which all checkers rely.
//!
//! | module | content |
//! |---|---|
//! | [`run`] | one complete run, which connects the other modules |
//! | [`cluster`] | the network, disks and clocks of the nodes, and clients for the masters |
//! | [`workloads`] | the load on the cluster |
//! | [`nemeses`] | the faults |
//! | [`history`] | the record of all operations and faults |
//! | [`checkers`] | the search for broken guarantees |
//! | [`report`] | the verdict, as text and as an HTML page |
//!
//! The exit status is 0 if the history is clean, 1 if it contains an anomaly, 2 if the run proves nothing,
//! and 64 for invalid arguments.
//!
//! # Invariants
//!
//! - A run whose fault did not take place is never reported as clean.
//! - Nothing is checked while the run is recorded. The checkers read only the finished history, the start and
//!   end marks that the tasks wrote, and the files that the masters left.
//! - The seed determines which tasks are launched and when faults start. The timing of real processes still
//!   varies.

mod checkers;
mod cluster;
mod history;
mod nemeses;
mod report;
mod run;
mod workloads;

use std::{ffi::OsString, path::PathBuf, process::ExitCode, time::Duration};

use clap::{CommandFactory, Parser, builder::PossibleValue, error::ErrorKind};

use cluster::{network, zones};
use nemeses::{Nemesis, sickness};
use report::Verdict;
use workloads::{preemption, service, stacks, tasks::TaskVariant};

/// Exit status for invalid arguments.
const STATUS_USAGE: u8 = 64;
/// With fewer agents, the loss of one would leave all replicas on the other, which `mesarch status` reports.
const SERVICE_AGENTS_MIN: u16 = 3;

/// Injects faults into a cluster of real processes under load, and checks the recorded history
#[derive(Parser)]
#[command(name = "mesarch-jepsen", version)]
struct Arguments {
    /// Load on the cluster
    #[arg(long, default_value = "launch")]
    workload: Workload,
    /// Fault to inject repeatedly
    #[arg(long, default_value = "none")]
    nemesis: Nemesis,
    /// Seed for the launched tasks and the times of faults
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Duration of the load and the faults, in seconds
    #[arg(long, default_value_t = 30, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    time: u64,
    /// Minimum number of faults; the run continues after --time until it has injected them
    #[arg(long, default_value_t = 0, value_name = "N")]
    min_faults: usize,
    /// Number of masters [default: 3; 1 for pause-single-master; 5 for lose-zone and overlap]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    masters: Option<u16>,
    /// Number of agents [default: 2; 3 for the workload service; 5 for lose-zone]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=20))]
    agents: Option<u16>,
    /// Network in which the nodes run
    #[arg(long, default_value = "auto")]
    network: NetworkKind,
    /// Run the cluster without TLS and credentials
    #[arg(long)]
    insecure: bool,
    /// Binary that the nodes run [default: the mesarch next to this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Known bug to enable in all nodes, or only in NODE, which the run must detect; the binary must be built
    /// with it
    #[arg(long = "fault", value_name = "NAME[@NODE]")]
    faults: Vec<String>,
    /// File for the recorded history [default: a new file in the temporary folder]
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    #[command(flatten)]
    choices: sickness::Choices,
}

/// Quotes the arguments after the program's name for a shell. The report shows the arguments as they were
/// given, so it cannot omit an option.
fn command_line(arguments: impl Iterator<Item = OsString>) -> String {
    let words: Vec<String> = arguments.skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    shlex::try_join(words.iter().map(String::as_str)).expect("the arguments of a process contain no NUL")
}

/// The name of a value on the command line.
fn value_name(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().map_or(String::new(), |value| value.get_name().to_owned())
}

/// Load on the cluster while faults are injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// Frameworks launch short tasks with unique names.
    Tasks(TaskVariant),
    /// Operators read and write the weights and quotas of roles as registers.
    Register,
    /// Operators write weights, and readers ask each master for its local copy.
    StaleReads,
    /// Masters join and leave, and readers ask each master for the list of members.
    Membership,
    /// A user deploys and scales a stack with services and jobs.
    Stacks,
    /// Clients use a service through the published port of every agent.
    Service,
    /// A regular service takes resources back from a preemptible job.
    Preemption,
}

impl Workload {
    /// Number of agents, unless the user chooses another number.
    fn default_agents(self, nemesis: Nemesis) -> u16 {
        if nemesis == Nemesis::LoseZone {
            return zones::AGENTS;
        }
        if self == Self::Service { SERVICE_AGENTS_MIN } else { 2 }
    }
}

impl clap::ValueEnum for Workload {
    fn value_variants<'a>() -> &'a [Self] {
        &[
            Self::Tasks(TaskVariant::Launch),
            Self::Tasks(TaskVariant::Updates),
            Self::Tasks(TaskVariant::Reconcile),
            Self::Tasks(TaskVariant::FailOver),
            Self::Tasks(TaskVariant::ReuseIds),
            Self::Register,
            Self::StaleReads,
            Self::Membership,
            Self::Stacks,
            Self::Service,
            Self::Preemption,
        ]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let (name, help) = match self {
            Self::Tasks(TaskVariant::Launch) => {
                ("launch", "Two frameworks launch uniquely named short tasks")
            }
            Self::Tasks(TaskVariant::Updates) => (
                "updates",
                "Same as launch, but half of the status updates are acknowledged only at their second delivery",
            ),
            Self::Tasks(TaskVariant::Reconcile) => {
                ("reconcile", "Same as launch, with continuous reconciliation of all unfinished tasks")
            }
            Self::Tasks(TaskVariant::FailOver) => {
                ("failover-framework", "Same as launch, with schedulers that fail and are replaced")
            }
            Self::Tasks(TaskVariant::ReuseIds) => {
                ("reuse-ids", "Same as launch, but most tasks get the id of an earlier one that has ended")
            }
            Self::Register => {
                ("register", "Operators read and write weights and quotas of roles as registers")
            }
            Self::StaleReads => {
                ("stale-reads", "Operators write weights while the local copy of every master is read")
            }
            Self::Stacks => ("stacks", "A user deploys and scales a stack with services and jobs"),
            Self::Service => ("service", "Clients use a service through the published port of every agent"),
            Self::Preemption => {
                ("preemption", "A regular service takes resources back from a preemptible job")
            }
            Self::Membership => {
                ("membership", "Masters join and leave while the list of members is read from every master")
            }
        };
        Some(PossibleValue::new(name).help(help))
    }
}

/// Network in which the nodes run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum NetworkKind {
    /// Private network if available, otherwise loopback
    Auto,
    /// Network namespaces connected by a bridge, which allows network faults
    Private,
    /// Loopback for all nodes, without network faults
    Loopback,
}

/// Moves the run into a private network if that is requested and available, and prints the result. Returns
/// true for a private network.
#[expect(clippy::print_stdout, reason = "part of the result")]
fn enter_network(requested: NetworkKind, is_needed: bool) -> anyhow::Result<bool> {
    let private = match requested {
        NetworkKind::Loopback => Err(anyhow::anyhow!("--network loopback")),
        NetworkKind::Auto | NetworkKind::Private => network::enter(),
    };

    match private {
        Ok(()) => println!("network: a namespace for each node, clients on the bridge between them"),
        Err(error) if requested == NetworkKind::Private || is_needed => {
            return Err(error.context("there is no private network, which this workload or fault needs"));
        }
        Err(error) => {
            println!("network: loopback, without network faults: {error:#}");
            return Ok(false);
        }
    }
    Ok(true)
}

fn main() -> ExitCode {
    let arguments = match Arguments::try_parse().and_then(validate) {
        Ok(arguments) => arguments,
        Err(error) => return print_usage(&error),
    };

    let needs_network = arguments.nemesis.is_private() || arguments.workload == Workload::Service;
    let is_private = match enter_network(arguments.network, needs_network) {
        Ok(is_private) => is_private,
        Err(error) => return finish(&Verdict::of_harness(error)),
    };

    let plan = run::Plan {
        command_line: command_line(std::env::args_os()),
        is_private,
        workload: arguments.workload,
        nemesis: arguments.nemesis,
        choices: arguments.choices,
        is_secure: !arguments.insecure,
        seed: arguments.seed,
        min_faults: arguments.min_faults,
        time: Duration::from_secs(arguments.time),
        masters: arguments.masters.unwrap_or(arguments.nemesis.default_masters()).into(),
        agents: arguments.agents.unwrap_or(arguments.workload.default_agents(arguments.nemesis)).into(),
        binary: arguments.binary,
        faults: arguments.faults,
        history: arguments.history,
    };

    let verdict = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime.block_on(until_interrupted(plan)).unwrap_or_else(Verdict::of_harness),
        Err(error) => Verdict::of_harness(error.into()),
    };
    finish(&verdict)
}

/// Executes the plan. Ctrl-C fails the run, and all processes that the run started end with it.
async fn until_interrupted(plan: run::Plan) -> anyhow::Result<Verdict> {
    tokio::select! {
        verdict = run::run(plan) => verdict,
        signal = tokio::signal::ctrl_c() => {
            signal?;
            anyhow::bail!("interrupted")
        }
    }
}

fn finish(verdict: &Verdict) -> ExitCode {
    report::print(verdict);
    ExitCode::from(verdict.status())
}

/// Rejects a fault that does not fit the number of masters, the workload or another flag.
fn validate(arguments: Arguments) -> Result<Arguments, clap::Error> {
    let nemesis = arguments.nemesis;
    let masters = arguments.masters.unwrap_or(nemesis.default_masters());
    let masters_min = nemesis.masters_min();
    let is_service = arguments.workload == Workload::Service;

    let text = if masters < masters_min {
        format!("--masters {masters}: this fault needs at least {masters_min}\n")
    } else if nemesis == Nemesis::PauseSingleMaster
        && (masters > 1 || arguments.workload == Workload::Membership)
    {
        format!("--masters {masters}: this fault needs a single master, and no other one may join\n")
    } else if arguments.workload == Workload::Stacks && !stacks::allows(nemesis) {
        "--workload: stacks allows only signals, transfers, partitions, distance and power losses of masters\n"
            .to_owned()
    } else if arguments.workload == Workload::Preemption && !preemption::allows(nemesis) {
        "--workload: preemption allows only kills of the leader, of all masters and of agents\n".to_owned()
    } else if is_service && !service::allows(nemesis) {
        "--workload: service allows only faults of workers, losses of a zone, the leader or the quorum, and distance\n".to_owned()
    } else if !is_service && nemesis.needs_service() {
        "--workload: this fault needs the workload service\n".to_owned()
    } else if is_service && arguments.agents.is_some_and(|agents| agents < SERVICE_AGENTS_MIN) {
        format!("--agents: the workload service needs at least {SERVICE_AGENTS_MIN}\n")
    } else if nemesis == Nemesis::None && arguments.min_faults > 0 {
        "--min-faults: this needs a --nemesis\n".to_owned()
    } else if nemesis.loses_commits() && !matches!(arguments.workload, Workload::Tasks(_)) {
        "--workload: this fault takes back changes, so it needs a workload with tasks\n".to_owned()
    } else if nemesis.needs_security() && arguments.insecure {
        "--insecure: this fault needs TLS and credentials\n".to_owned()
    } else if nemesis.needs_security() && arguments.workload == Workload::Membership {
        "--workload: no master may join while this fault replaces the CA\n".to_owned()
    } else if matches!(nemesis, Nemesis::LoseZone | Nemesis::ResetDisk)
        && arguments.workload == Workload::Membership
    {
        "--workload: no other master may join or leave during this fault\n".to_owned()
    } else if let Some(flag) = arguments.choices.unused_by(nemesis) {
        format!("{flag}: this fault does not allow this setting\n")
    } else {
        return Ok(arguments);
    };

    Err(Arguments::command().error(ErrorKind::ValueValidation, text))
}

fn print_usage(error: &clap::Error) -> ExitCode {
    // A closed terminal is the only possible error, and there is no other place to report it.
    let _ = error.print();
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(STATUS_USAGE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_command_has_every_argument() {
        let given = ["mesarch-jepsen", "--workload", "register", "--binary", "old build/mesarch"];
        let reported = command_line(given.into_iter().map(OsString::from));
        assert_eq!(reported, "--workload register --binary 'old build/mesarch'");
    }

    #[test]
    fn impossible_plans_are_rejected_as_usage_errors() {
        for (nemesis, masters, good) in [
            ("none", "1", true),
            ("kill-all", "1", true),
            ("kill-follower", "1", false),
            ("kill-follower", "2", true),
            ("kill-leader", "2", false),
            ("kill-leader", "3", true),
            ("pause-leader", "2", false),
            ("term-follower", "2", true),
            ("rolling", "2", false),
            ("kill-agent", "1", true),
            ("mix", "2", false),
            ("reset-disk", "2", false),
            ("lose-zone", "4", false),
            ("lose-zone", "5", true),
            ("pause-single-master", "1", true),
            ("pause-single-master", "3", false),
        ] {
            let requested = ["mesarch-jepsen", "--nemesis", nemesis, "--masters", masters];
            let checked = Arguments::try_parse_from(requested).and_then(validate);
            assert_eq!(checked.is_ok(), good, "{nemesis} with {masters}");
        }
        for (workload, good) in [("launch", true), ("register", false)] {
            let requested = ["mesarch-jepsen", "--nemesis", "restore", "--workload", workload];
            assert_eq!(Arguments::try_parse_from(requested).and_then(validate).is_ok(), good, "{workload}");
        }
    }
}
