//! `mesarch doctor`: checks the machines of a cluster.

mod probe;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use futures::StreamExt;
use mesarch_client::MachineRole;
use mesarch_proto::cluster::{Kind, ListRequest, Problem, SummaryRequest, agent, problem::Code};
use mesarch_proto::security::Empty;
use mesarch_types::text::first_few;
use serde::Serialize;

use crate::admin_request::{Output, Target, ask_security};
use crate::commands::get::masters;
use crate::commands::stack::lookup::{author, live_stacks};
use crate::commands::status::sentence;
use crate::format::{count, printable};
use crate::messages::eprint;
use crate::model::{agent_label, limits_warning, not_older_than, warn_if_stale};
use crate::process::{command_runtime, print};
use crate::table::Screen;
use probe::{Figures, probe};

const EXAMPLES: &str = "\
Examples:
  mesarch doctor
  mesarch doctor -o json | jq '.[] | select(.result != \"ok\")'

Asks every master and agent from this machine, and changes nothing. The exit status is 1 if a check has failed; warnings do
not count.";

/// Number of machines that are asked at once.
const MACHINES_AT_ONCE: usize = 64;
/// Difference from the clock of most machines that is reported, in seconds.
const CLOCK_DIFFERENCE_MAX: f64 = 2.0;
/// Mean time of a sync that is reported, in seconds. Every change waits for one.
const SYNC_SECONDS_MAX: f64 = 0.05;
/// Share of the file descriptors whose use is reported.
const DESCRIPTORS_SHARE_MAX: f64 = 0.8;
/// Maximum number of findings of one check in the text.
const FINDINGS_MAX: usize = 10;

/// Checks the network, clocks and disks of all machines
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// The result of one check.
#[derive(Debug, Serialize)]
struct Check {
    check: &'static str,
    /// `ok`, `warning` or `failed`.
    result: &'static str,
    /// The measured values, or what to do about the findings.
    summary: String,
    findings: Vec<String>,
}

impl Check {
    /// A check that has `result` and shows `advice` if there are findings, and is `ok` otherwise.
    fn new(
        check: &'static str,
        good: String,
        (result, advice): (&'static str, &str),
        findings: Vec<String>,
    ) -> Self {
        if findings.is_empty() {
            Self { check, result: "ok", summary: good, findings }
        } else {
            Self { check, result, summary: advice.to_owned(), findings }
        }
    }
}

/// The figures of a process with its name.
type Machine = (String, Figures);

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let checks = command_runtime()?.block_on(examine(&arguments.target))?;
    print(&match arguments.output {
        Output::Json => format!("{}\n", serde_json::to_string_pretty(&checks)?),
        Output::Table => checks.iter().map(|check| show(check, Screen::of_stdout())).collect(),
    })?;

    Ok(if checks.iter().any(|check| check.result == "failed") {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

fn show(check: &Check, screen: Screen) -> String {
    let padding = " ".repeat("warning".len() - check.result.len());
    let mut text = format!(
        "{}{padding}  {:<12}  {}\n",
        screen.state(check.result),
        check.check,
        printable(&check.summary)
    );

    let mut lines: Vec<String> = check.findings.iter().take(FINDINGS_MAX).cloned().collect();
    if check.findings.len() > FINDINGS_MAX {
        lines.push(format!("and {} more", check.findings.len() - FINDINGS_MAX));
    }
    text.extend(lines.iter().map(|line| format!("{:23}- {}\n", "", printable(line))));
    screen.wrap(&text)
}

/// Returns true for a master that does not work. A slow one, and elections that are over, are only warnings.
fn is_failure(problem: &&Problem) -> bool {
    problem.kind() == Kind::Master && problem.is_critical && problem.code() != Code::FrequentElections
}

/// Returns true for an author who is in the list of users until removed. Root on a master has no user, and
/// the users of an issuer exist only while they are signed in.
fn is_stored_user(name: &str) -> bool {
    !matches!(name, "" | "(master)") && !mesarch_types::issuer::is_user_of_issuer(name)
}

/// Finds the stacks of removed users. Returns `None` without such a stack, or if the caller may not list
/// users.
async fn stack_authors(target: &Target) -> Option<Check> {
    let users = ask_security(target, async |mut client| client.list_users(Empty {}).await).await.ok()?.users;
    let mut stacks = live_stacks(target).await;
    stacks
        .retain(|stack| is_stored_user(author(stack)) && users.iter().all(|user| user.name != author(stack)));
    if stacks.is_empty() {
        return None;
    }

    let findings = stacks.iter().map(|stack| format!("{}, by {}", stack.name, author(stack))).collect();
    let advice = "removed users have deployed these stacks last; review them, or use `mesarch stack rm`";
    Some(Check::new("stacks", String::new(), ("warning", advice), findings))
}

fn even_voters(voters: usize) -> Option<Check> {
    if voters == 0 || !voters.is_multiple_of(2) {
        return None;
    }

    let finding =
        format!("{voters} voters survive no more failures than {}, and each of them can fail", voters - 1);
    Some(Check::new("quorum", String::new(), ("warning", "use three or five masters"), vec![finding]))
}

async fn examine(target: &Target) -> Result<Vec<Check>> {
    let operator = target.viewer()?;
    let summary = operator.summary(SummaryRequest::default()).await?;
    let access = operator.access().clone();
    warn_if_stale(summary.source.as_ref());

    let request = ListRequest {
        freshness: not_older_than(summary.source.as_ref()),
        kind: Kind::Agent.into(),
        ..ListRequest::default()
    };
    let agents = operator.list_all(&request).await?.agents;

    let master_probes = summary
        .masters
        .iter()
        .map(|master| (format!("master {}", master.address), MachineRole::Master, &master.address));
    let should_run =
        agents.iter().filter(|agent| agent.is_connected || agent.state() == agent::State::Disconnected);
    let agent_probes =
        should_run.map(|agent| (format!("agent {}", agent_label(agent)), MachineRole::Agent, &agent.address));
    let probes: Vec<_> = master_probes.chain(agent_probes).collect();
    if probes.len() > MACHINES_AT_ONCE {
        eprint(&format!("asking {} machines", probes.len()));
    }

    let probes =
        probes.into_iter().map(async |(name, role, address)| (name, probe(&access, role, address).await));
    let mut machines = Vec::new();
    let mut silent = Vec::new();
    let mut forbidden = Vec::new();
    for (name, figures) in futures::stream::iter(probes).buffered(MACHINES_AT_ONCE).collect::<Vec<_>>().await
    {
        match figures {
            Ok(Some(figures)) => machines.push((name, figures)),
            Ok(None) => forbidden.push(name),
            Err(reason) => silent.push(format!("{name}: {reason}")),
        }
    }

    let (master_failures, other_problems): (Vec<_>, Vec<_>) = summary.problems.iter().partition(is_failure);
    let quorum = format!(
        "{}; {} may fail",
        count(summary.masters.len(), "master"),
        summary.failures_tolerated.unwrap_or(0)
    );
    let mut checks = vec![
        Check::new(
            "masters",
            quorum,
            ("failed", "see `mesarch status` and the runbook"),
            master_failures.into_iter().map(sentence).collect(),
        ),
        Check::new(
            "settings",
            "security is on".to_owned(),
            ("warning", "see `mesarch get masters`"),
            masters::warnings(&access, &summary.masters).await,
        ),
        Check::new(
            "reachability",
            format!("{} answered", count(machines.len() + forbidden.len(), "machine")),
            ("failed", "check these processes and the network; `logs` and `exec` need the agents"),
            silent,
        ),
    ];
    checks.extend(even_voters(summary.masters.iter().filter(|master| master.is_voter).count()));
    let good = format!("{} without problems", count(agents.len(), "agent"));
    checks.push(Check::new(
        "work",
        good,
        ("warning", "see `mesarch status`"),
        other_problems.into_iter().map(sentence).collect(),
    ));

    if let Some(warning) = limits_warning(&summary) {
        let lacking = agents.iter().filter(|agent| agent.is_connected && !agent.has_limits);
        checks.push(Check::new(
            "limits",
            String::new(),
            ("warning", &warning),
            lacking.map(agent_label).collect(),
        ));
    }

    // Only the leader lists teams, and only for administrators.
    let is_from_leader = summary.source.as_ref().is_some_and(|source| source.is_leader);
    if is_from_leader
        && let Ok(teams) = super::team::teams(target).await
        && !teams.is_empty()
    {
        let good = format!("no ACL rule defeats any of {}", count(teams.len(), "team"));
        checks.push(Check::new(
            "teams",
            good,
            ("warning", "see `mesarch acl get`"),
            super::team::warnings(&teams),
        ));
    }
    if is_from_leader {
        checks.extend(stack_authors(target).await);
    }

    if !forbidden.is_empty() {
        let advice = "not checked, because the ACLs do not let you read their /metrics";
        checks.push(Check::new("permissions", String::new(), ("warning", advice), forbidden));
    }
    if !machines.is_empty() {
        checks.extend([versions, clocks, disks, descriptors].map(|check| check(&machines)));
    }
    Ok(checks)
}

/// Collects the findings of `find`. A machine without the figure is a finding too, because it was not
/// checked.
fn findings<T>(
    machines: &[Machine],
    figure: fn(&Figures) -> Option<T>,
    find: impl Fn(T) -> Option<String>,
) -> Vec<String> {
    let mut findings = Vec::new();
    for (name, figures) in machines {
        let finding = match figure(figures) {
            Some(value) => find(value),
            None => Some("not reported".to_owned()),
        };
        if let Some(text) = finding {
            findings.push(format!("{name}: {text}"));
        }
    }
    findings
}

fn versions(machines: &[Machine]) -> Check {
    let mut by_version = BTreeMap::<&str, Vec<&str>>::new();
    for (name, figures) in machines {
        by_version.entry(figures.version.as_deref().unwrap_or("unknown")).or_default().push(name);
    }

    let mut findings = Vec::new();
    if by_version.len() > 1 {
        for (version, names) in &by_version {
            findings.push(format!("{version}: {}", first_few(names)));
        }
    }
    let good = format!("all run {}", first_few(by_version.keys()));
    Check::new("versions", good, ("warning", "finish the upgrade"), findings)
}

/// Compares each clock with the median, so that a wrong clock of this machine does not blame all others.
fn clocks(machines: &[Machine]) -> Check {
    let mut offsets: Vec<f64> = machines.iter().filter_map(|(_, figures)| figures.clock_ahead).collect();
    offsets.sort_by(f64::total_cmp);
    let median = offsets.get(offsets.len() / 2).copied().unwrap_or_default();

    let mut findings =
        findings(machines, |figures| figures.clock_ahead, |ahead| clock_finding(ahead, median));
    if let Some(text) = clock_finding(0.0, median) {
        findings.push(format!("this machine: {text}"));
    }

    let advice = "run NTP; times of tasks, audit records and maintenance windows depend on it";
    Check::new("clocks", format!("all within {CLOCK_DIFFERENCE_MAX} s"), ("warning", advice), findings)
}

fn clock_finding(ahead: f64, median: f64) -> Option<String> {
    let direction = if ahead > median { "ahead of" } else { "behind" };
    let difference = (ahead - median).abs();
    if difference > CLOCK_DIFFERENCE_MAX {
        Some(format!("{difference:.0} s {direction} the others"))
    } else {
        None
    }
}

fn disks(machines: &[Machine]) -> Check {
    let blocked = machines.iter().filter_map(|(name, figures)| match (figures.is_full, figures.is_stuck) {
        (true, _) => Some(format!("{name}: rejects changes for lack of disk space, memory or descriptors")),
        (_, true) => Some(format!("{name}: the disk of its work directory does not answer")),
        _ => None,
    });
    let mut findings: Vec<String> = blocked.collect();
    let verdict = if findings.is_empty() {
        ("warning", "every change waits for a sync; use a faster disk, or one that nothing else uses")
    } else {
        ("failed", "see the logs of these processes")
    };

    let syncs = machines.iter().filter_map(|(name, figures)| Some((name, figures.sync_seconds?)));
    let slow = syncs.clone().filter(|(_, seconds)| *seconds > SYNC_SECONDS_MAX);
    findings.extend(
        slow.map(|(name, seconds)| format!("{name}: a sync takes {:.0} ms on average", seconds * 1e3)),
    );

    let slowest = syncs.map(|(_, seconds)| seconds).fold(0.0, f64::max);
    Check::new(
        "disks",
        format!("the slowest needs {:.1} ms for a sync, on average", slowest * 1e3),
        verdict,
        findings,
    )
}

fn descriptors(machines: &[Machine]) -> Check {
    let find = |(open, limit): (f64, f64)| {
        if open > limit * DESCRIPTORS_SHARE_MAX { Some(format!("{open} of {limit} are open")) } else { None }
    };
    let shares =
        machines.iter().filter_map(|(_, figures)| figures.descriptors).map(|(open, limit)| open / limit);
    let good = format!("at most {:.0}% in use", (shares.fold(0.0, f64::max) * 100.0).ceil());
    let advice = "raise LimitNOFILE of the unit";
    Check::new(
        "descriptors",
        good,
        ("warning", advice),
        findings(machines, |figures| figures.descriptors, find),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_on_a_master_is_not_a_removed_user() {
        assert!(is_stored_user("alice"));
        assert!(!is_stored_user("(master)"));
    }

    fn healthy() -> Figures {
        Figures {
            version: Some("1.0".to_owned()),
            clock_ahead: Some(0.0),
            sync_seconds: Some(0.001),
            descriptors: Some((10.0, 1000.0)),
            ..Figures::default()
        }
    }

    #[test]
    fn each_check_names_the_one_machine_that_differs() {
        type Checker = fn(&[Machine]) -> Check;
        let table: [(Checker, _, _); 6] = [
            (versions, Figures { version: Some("0.9".to_owned()), ..healthy() }, "0.9: odd"),
            (clocks, Figures { clock_ahead: Some(-60.0), ..healthy() }, "odd: 60 s behind the others"),
            (clocks, Figures { clock_ahead: None, ..healthy() }, "odd: not reported"),
            (disks, Figures { sync_seconds: Some(0.2), ..healthy() }, "odd: a sync takes 200 ms on average"),
            (
                disks,
                Figures { is_stuck: true, ..healthy() },
                "odd: the disk of its work directory does not answer",
            ),
            (
                descriptors,
                Figures { descriptors: Some((900.0, 1000.0)), ..healthy() },
                "odd: 900 of 1000 are open",
            ),
        ];
        for (check, odd, expect) in table {
            let machines =
                [("a".to_owned(), healthy()), ("b".to_owned(), healthy()), ("odd".to_owned(), odd)];
            assert_eq!(check(&machines[..2]).result, "ok");
            assert_eq!(check(&machines).findings[0], expect);
        }
    }

    #[test]
    fn a_wrong_clock_of_this_machine_is_not_blamed_on_the_cluster() {
        let machines =
            ["a", "b"].map(|name| (name.to_owned(), Figures { clock_ahead: Some(30.0), ..healthy() }));
        assert_eq!(clocks(&machines).findings, ["this machine: 30 s behind the others"]);
    }
}
