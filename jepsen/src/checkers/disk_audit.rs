//! Audit of the stopped masters' disks.
//!
//! All masters must hold the same log, with one leader in each term, and the same state at each index. The
//! state must also satisfy all invariants, for example that no resource is given away twice.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use anyhow::{Context, ensure};
use mesarch_testkit::Cluster;
use serde_json::Value;

use crate::checkers::{Anomaly, Promise};

/// Number of log entries, counted from the last committed one, after which the states are compared. Every
/// master keeps at least this many entries when it compacts its log.
const COMPARED_ENTRIES: u64 = 4000;
/// Maximum number of reported violations of invariants, because a broken invariant usually stays broken.
const VIOLATIONS_MAX: usize = 3;

/// A term and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderTerm {
    pub(crate) term: u64,
    /// Number of the master, starting at 1.
    pub(crate) master: u64,
    /// Wall-clock time of the term's first command, in ms since the Unix epoch.
    pub(crate) from_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct AuditResult {
    pub(crate) anomalies: Vec<Anomaly>,
    /// Leaders in order of their terms.
    pub(crate) leader_terms: Vec<LeaderTerm>,
    /// Number of entries that all masters have committed.
    pub(crate) entries: u64,
    /// Number of indexes at which the states were compared and the invariants checked.
    pub(crate) compared_indexes: usize,
}

/// The log of one master, by index and position within the entry.
type Log = BTreeMap<(u64, u64), Line>;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Line {
    term: u64,
    /// Node id of the leader that proposed the command; `None` for entries without a command.
    proposer: Option<u64>,
    wall_ms: u64,
    text: String,
}

/// Stops the masters and audits their disks. An unreadable data directory is an anomaly.
///
/// # Errors
/// The harness failed, for example because a program could not be started.
pub(crate) async fn audit(cluster: &mut Cluster) -> anyhow::Result<AuditResult> {
    for master in &mut cluster.masters {
        if master.pid().is_some() && master.ended().is_none() {
            master.terminate().await?;
        }
    }

    let nodes = cluster.masters.iter().chain(&cluster.agents).chain(&cluster.replaced);
    let mut anomalies: Vec<Anomaly> = nodes.filter_map(|node| panicked(&node.name, &node.log())).collect();

    let dirs: Vec<PathBuf> = (0..cluster.masters.len()).map(|master| cluster.data_dir(master)).collect();
    let program = cluster.program();
    let mut logs = Vec::new();
    let mut committed = u64::MAX;
    for dir in &dirs {
        match (known_committed(program, dir)?, read_log(program, dir)?) {
            (Ok(index), Ok(log)) => {
                committed = committed.min(index);
                logs.push(log);
            }
            (Err(error), _) | (_, Err(error)) => anomalies.push(log_anomaly(&name(dir), error)),
        }
    }

    let (leader_terms, of_logs) = compare(&logs, committed);
    anomalies.extend(of_logs);
    let mut found = AuditResult { anomalies, leader_terms, entries: committed, compared_indexes: 0 };

    if logs.len() == dirs.len() {
        // After a restore, the logs begin with a high index.
        let first = logs.iter().filter_map(|log| log.keys().next()).map(|(index, _)| *index).max();
        let from = committed.saturating_sub(COMPARED_ENTRIES).max(first.unwrap_or_default());
        compare_states(program, &dirs, (from, committed), &mut found)?;
    }

    Ok(found)
}

/// Compares the states of all masters after each entry, and checks the invariants on the first master.
fn compare_states(
    program: &Path,
    dirs: &[PathBuf],
    (from, committed): (u64, u64),
    found: &mut AuditResult,
) -> anyhow::Result<()> {
    let mut states = Vec::new();
    for dir in dirs {
        match replay(program, "digest", dir, from, committed)? {
            Ok(digests) => states.push((name(dir), digests)),
            Err(error) => found.anomalies.push(log_anomaly(&name(dir), error)),
        }
    }
    found.anomalies.extend(differences(&states));

    let violations = match replay(program, "invariants", &dirs[0], from, committed)? {
        Ok(violations) => violations,
        Err(error) => {
            found.anomalies.push(log_anomaly(&name(&dirs[0]), error));
            return Ok(());
        }
    };

    found.compared_indexes = violations.len();
    let violated = violations.iter().filter(|(_, violation)| violation.is_string());
    found.anomalies.extend(violated.take(VIOLATIONS_MAX).map(|(index, violation)| Anomaly {
        promise: Promise::NothingTwice,
        about: name(&dirs[0]),
        seen: format!("after entry {index}: {violation}"),
    }));
    Ok(())
}

/// Results by log index. Entries that a master received as part of a snapshot are missing.
type ResultsByIndex = BTreeMap<u64, Value>;

/// Runs `mesarch debug replay` and returns its result after each entry, or the program's error text.
fn replay(
    program: &Path,
    query: &str,
    dir: &Path,
    from: u64,
    to: u64,
) -> anyhow::Result<Result<ResultsByIndex, String>> {
    let from = format!("--from={from}");
    let to = format!("--to={to}");
    let output = mesarch(program, &["debug", "replay", query, "-o", "json", &from, &to], dir)?;

    let text = String::from_utf8_lossy(&output.stdout);
    let field = if query == "digest" { "digest" } else { "violation" };
    let mut results = ResultsByIndex::new();
    for line in text.lines() {
        let mut value: Value = serde_json::from_str(line).context("a line is not valid JSON")?;
        let index = value["index"].as_u64().context("a line has no index")?;
        results.insert(index, value[field].take());
    }

    let is_complete = output.status.success() || is_violated(&results, query);
    Ok(if is_complete { Ok(results) } else { Err(output_text(&output)) })
}

/// Returns true if a violated invariant explains the failed exit status. A failed `digest` query has no such
/// explanation: its output is incomplete.
fn is_violated(results: &ResultsByIndex, query: &str) -> bool {
    query == "invariants" && results.values().any(Value::is_string)
}

/// Finds, for each master, the first index at which its state differs from the first master's state.
fn differences(states: &[(String, ResultsByIndex)]) -> Vec<Anomaly> {
    let Some(((first, of_first), others)) = states.split_first() else { return Vec::new() };

    let mut anomalies = Vec::new();
    for (other, of_other) in others {
        let mut common =
            of_first.iter().filter_map(|(index, digest)| Some((index, digest, of_other.get(index)?)));
        if let Some((index, ..)) = common.find(|(_, one, another)| one != another) {
            let seen = format!("after entry {index} the states of {first} and {other} are different");
            anomalies.push(log_anomaly("the masters", seen));
        }
    }
    anomalies
}

/// Compares the committed parts of all logs, and checks that each term has one leader.
fn compare(logs: &[Log], committed: u64) -> (Vec<LeaderTerm>, Vec<Anomaly>) {
    let mut anomalies = Vec::new();
    let mut all: BTreeMap<(u64, u64), &Line> = BTreeMap::new();
    let mut leaders: BTreeMap<u64, LeaderTerm> = BTreeMap::new();

    for log in logs {
        for (position, line) in log.range(..=(committed, u64::MAX)) {
            let known = all.entry(*position).or_insert(line);
            if *known != line {
                let seen = format!("entry {}: {} and {}", position.0, known.text, line.text);
                anomalies.push(log_anomaly("the masters' logs", seen));
            }
        }

        // Entries that were never committed count too, because a term never has a second leader.
        for line in log.values() {
            let Some(master) = line.proposer else { continue };
            let leader_term = LeaderTerm { term: line.term, master, from_ms: line.wall_ms };
            let known = leaders.entry(line.term).or_insert(leader_term);
            if known.master != master {
                let seen = format!("masters {} and {master} were both leaders", known.master);
                anomalies.push(log_anomaly(&format!("term {}", line.term), seen));
            }
        }
    }

    (leaders.into_values().collect(), anomalies)
}

fn read_log(program: &Path, dir: &Path) -> anyhow::Result<Result<Log, String>> {
    let output = mesarch(program, &["debug", "log", "-o", "json"], dir)?;
    if !output.status.success() {
        return Ok(Err(output_text(&output)));
    }

    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(line).collect::<anyhow::Result<Log>>().map(Ok)
}

/// Returns true if a stopped master had learned that it was a member.
///
/// This is the case if the log contains such an entry, or if there is a snapshot, which may have replaced
/// that entry.
///
/// # Errors
/// The master's data cannot be read.
pub(crate) fn knew_membership(program: &Path, dir: &Path, number: usize) -> anyhow::Result<bool> {
    let log = read_log(program, dir)?.map_err(anyhow::Error::msg)?;
    let has_snapshot = std::fs::read_dir(dir.join("snapshots"))?.next().is_some();
    Ok(has_snapshot || log.values().any(|line| names_member(&line.text, number as u64)))
}

fn names_member(line: &str, number: u64) -> bool {
    let line: Value = serde_json::from_str(line).unwrap_or_default();
    let sets = ["voters", "learners"].map(|set| line["fields"][set].as_array());
    sets.into_iter().flatten().flatten().any(|member| member.as_u64() == Some(number))
}

fn line(text: &str) -> anyhow::Result<((u64, u64), Line)> {
    let value: Value = serde_json::from_str(text).context("a line of the log is not valid JSON")?;
    let number = |name: &str| value[name].as_u64();
    let (index, term) =
        number("index").zip(number("term")).context("a line of the log has no index or term")?;

    let line = Line {
        term,
        proposer: number("proposer"),
        wall_ms: number("wall_ms").unwrap_or_default(),
        text: text.to_owned(),
    };
    Ok(((index, number("position").unwrap_or_default()), line))
}

/// Returns the last index that the master knew to be committed, or the program's error text.
fn known_committed(program: &Path, dir: &Path) -> anyhow::Result<Result<u64, String>> {
    let output = mesarch(program, &["debug", "replay", "digest", "-o", "json"], dir)?;
    if !output.status.success() {
        return Ok(Err(output_text(&output)));
    }

    let value: Value = serde_json::from_slice(&output.stdout).context("a digest is not valid JSON")?;
    Ok(Ok(value["index"].as_u64().context("a digest has no index")?))
}

fn mesarch(program: &Path, words: &[&str], dir: &Path) -> anyhow::Result<Output> {
    let output = Command::new(program).args(words).arg("--data-dir").arg(dir).output();
    let output = output.context("cannot run mesarch debug")?;
    ensure!(output.status.code() != Some(2), "mesarch {}: {}", words.join(" "), output_text(&output));
    Ok(output)
}

fn output_text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).trim().to_owned()).join(" ")
}

fn name(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn panicked(name: &str, log: &str) -> Option<Anomaly> {
    let line = log.lines().find(|line| line.contains("panicked at"))?;
    Some(Anomaly { promise: Promise::ComesBack, about: name.to_owned(), seen: line.to_owned() })
}

fn log_anomaly(about: &str, seen: String) -> Anomaly {
    Anomaly { promise: Promise::OneLog, about: about.to_owned(), seen }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(lines: &[(u64, u64, u64)]) -> Log {
        let one = |(index, term, proposer): &(u64, u64, u64)| {
            let text = format!(
                r#"{{"index":{index},"term":{term},"position":0,"proposer":{proposer},"wall_ms":{index},"command":"Tick"}}"#
            );
            line(&text).unwrap()
        };
        lines.iter().map(one).collect()
    }

    #[test]
    fn committed_logs_must_be_equal() {
        let one = log(&[(1, 1, 1), (2, 1, 1), (3, 2, 2)]);
        let shorter = log(&[(1, 1, 1), (2, 1, 1)]);
        let (leader_terms, found) = compare(&[one.clone(), shorter], 2);
        assert_eq!(found, []);
        assert_eq!(leader_terms[1], LeaderTerm { term: 2, master: 2, from_ms: 3 });
        let tail = log(&[(1, 1, 1), (2, 1, 1), (3, 3, 3)]);
        assert_eq!(compare(&[one.clone(), tail.clone()], 2).1, [], "what was not committed may give way");
        assert_eq!(compare(&[one.clone(), tail], 3).1.len(), 1, "what was committed may not");
        let two_leaders = log(&[(1, 1, 1), (2, 1, 3)]);
        assert_eq!(compare(&[two_leaders], 0).1.len(), 1);
        assert!(line("{}").is_err());
    }

    #[test]
    fn states_are_compared_at_all_common_entries() {
        let of = |name: &str, states: &[(u64, &str)]| {
            (name.to_owned(), states.iter().map(|(index, digest)| (*index, Value::from(*digest))).collect())
        };
        let one = of("1", &[(1, "a"), (2, "b"), (3, "c")]);
        let late = of("2", &[(3, "c"), (4, "d")]);
        assert_eq!(differences(&[one.clone(), late]), []);
        let found = differences(&[one, of("2", &[(1, "a"), (2, "x"), (3, "y")])]);
        assert_eq!(found.len(), 1);
        assert!(found[0].seen.contains("after entry 2 "), "{found:?}");
    }

    #[test]
    fn only_a_violation_explains_a_failed_query() {
        let of = |value: Value| ResultsByIndex::from([(1, value)]);
        assert!(is_violated(&of(Value::from("resources")), "invariants"));
        assert!(!is_violated(&of(Value::Null), "invariants"));
        assert!(!is_violated(&of(Value::from("0a")), "digest"), "digests that end too early hide nothing");
    }

    #[test]
    fn voters_and_learners_are_found_in_the_log() {
        let line = r#"{"entry":"Membership","fields":{"learners":[9],"voters":[1,2]},"index":5,"term":1}"#;
        assert_eq!([1, 9, 3].map(|number| names_member(line, number)), [true, true, false]);
        assert!(!names_member(r#"{"entry":"Blank","index":6,"term":2}"#, 9));
    }

    #[test]
    fn panics_are_found_in_logs() {
        assert!(panicked("m", "a\nthread 'x' panicked at y.rs:1").is_some());
        assert!(panicked("m", "all is well").is_none());
    }
}
