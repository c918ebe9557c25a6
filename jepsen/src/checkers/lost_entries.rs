//! Checker for lost log entries: a master that has lost confirmed entries must stop, and no other master may.
//!
//! Only the leader that got the confirmations can notice the loss. So a master that keeps running after an
//! election breaks no promise, but this start proves nothing. The checker has no I/O.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event},
};

/// Maximum time from the start of a master on an older disk until its exit.
pub(crate) const STOPS_WITHIN: Duration = Duration::from_secs(30);
const MESSAGE: &str = "has lost log entries that it had confirmed";
/// Start of the error with which a master exits. Other lines may be about another master.
const ERROR_PREFIX: &str = "mesarch: ";

/// The result of a master's start on an older copy of its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResetOutcome {
    /// The master has exited with the error that it has lost entries.
    Stopped,
    /// The master has ended in another way.
    Crashed,
    /// The master still runs, under the leader to which it had confirmed the lost entries.
    Runs,
    /// The master still runs, but the term has changed since the copy.
    RunsAfterElection,
}

/// Returns true if a master's output says that it has stopped because of lost entries.
pub(crate) fn reports_loss(log: &str) -> bool {
    log.lines().any(|line| line.starts_with(ERROR_PREFIX) && line.contains(MESSAGE))
}

/// Returns an anomaly for each start on an older disk that did not end as promised.
pub(crate) fn check(entries: &[Entry]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut stopped = BTreeSet::new();
    for (master, outcome) in starts(entries) {
        let seen = match outcome {
            ResetOutcome::Stopped => {
                stopped.insert(master);
                continue;
            }
            ResetOutcome::Crashed => format!("ended without the error that it {MESSAGE}"),
            _ if stopped.contains(master) => "had stopped, but ran again after a restart".to_owned(),
            ResetOutcome::RunsAfterElection => continue,
            ResetOutcome::Runs => {
                format!("still ran on an older disk after {STOPS_WITHIN:?}, in the same term")
            }
        };
        anomalies.push(anomaly(master, seen));
    }
    anomalies
}

/// Returns an anomaly if a master with this output has reported a loss, although no fault changed its files.
pub(crate) fn false_alarm(entries: &[Entry], master: &str, log: &str) -> Option<Anomaly> {
    let altered = Event::DiskAltered { master: master.to_owned() };
    if !reports_loss(log) || entries.iter().any(|entry| entry.event == altered) {
        return None;
    }

    Some(anomaly(master, format!("stopped because it {MESSAGE}, but no fault has changed its files")))
}

/// Returns the reason why the resets in a history prove nothing, if there is one.
pub(crate) fn inconclusive(entries: &[Entry]) -> Option<String> {
    let has_reset = starts(entries).next().is_some();
    if has_reset && starts(entries).all(|(_, outcome)| outcome == ResetOutcome::RunsAfterElection) {
        return Some("an unplanned election hid each reset of a disk".to_owned());
    }

    None
}

fn starts(entries: &[Entry]) -> impl Iterator<Item = (&str, ResetOutcome)> {
    entries.iter().filter_map(|entry| {
        let Event::StartedAfterReset { master, outcome } = &entry.event else { return None };
        Some((master.as_str(), *outcome))
    })
}

fn anomaly(master: &str, seen: String) -> Anomaly {
    Anomaly { promise: Promise::DetectsLostEntries, about: master.to_owned(), seen }
}

#[cfg(test)]
mod tests {
    use super::{
        ResetOutcome::{Crashed, Runs, RunsAfterElection, Stopped},
        *,
    };
    use crate::history::Kind;

    fn entry(event: Event) -> Entry {
        Entry { at: Duration::ZERO, process: 0, kind: Kind::Info, event }
    }

    fn start(outcome: ResetOutcome) -> Entry {
        entry(Event::StartedAfterReset { master: "master-2".to_owned(), outcome })
    }

    #[test]
    fn a_reset_master_must_stop_permanently_and_say_why() {
        assert_eq!(check(&[start(Stopped), start(Stopped)]), []);
        assert_eq!(check(&[start(Runs)]).len(), 1);
        assert_eq!(check(&[start(Crashed)]).len(), 1);
        assert_eq!(check(&[start(Stopped), start(RunsAfterElection)]).len(), 1);
    }

    #[test]
    fn a_reset_that_an_election_hides_is_no_anomaly_and_no_proof() {
        let hidden = [start(RunsAfterElection)];
        assert_eq!(check(&hidden), []);
        assert!(inconclusive(&hidden).is_some());
        assert_eq!(inconclusive(&[start(RunsAfterElection), start(Stopped)]), None);
        assert_eq!(inconclusive(&[]), None);
    }

    #[test]
    fn only_a_master_with_altered_files_may_report_a_loss() {
        let history = [entry(Event::DiskAltered { master: "master-2".to_owned() })];
        let stopped = format!("INFO started\nmesarch: this master {MESSAGE}\nINFO started\n");
        assert_eq!(false_alarm(&history, "master-2", &stopped), None);
        assert!(false_alarm(&history, "master-1", &stopped).is_some());
        assert_eq!(false_alarm(&history, "master-1", &format!("WARN master 2 {MESSAGE}")), None);
    }
}
