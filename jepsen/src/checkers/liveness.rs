//! Checker for liveness: the cluster must commit *while* a fault lasts, and must not elect one leader after
//! the other.
//!
//! The faults divide a history into [`Phase`]s. Each phase states how soon the cluster must commit. A client
//! writes all the time (`workloads/commit_probe.rs`), so every long pause between its commits is the
//! cluster's. The checker has no I/O.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event},
};

/// Maximum time without a commit while a majority of the masters works, and reaches each other and the
/// clients.
pub(crate) const COMMIT_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of new terms in a phase. One election can take several terms if votes are split.
const TERMS_MAX: u64 = 5;
/// A phase may have one more term for each such time, because a busy machine causes an election now and then.
const ONE_MORE_TERM_EVERY: Duration = Duration::from_secs(30);
/// Minimum duration of a phase in the report. A shorter phase ends before the probe's next request.
const REPORTED_MIN: Duration = Duration::from_millis(40);

/// A part of a run in which the faults do not change. It lasts until the next phase begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Phase {
    /// Name in the report, which combines the phases with the same name.
    pub(crate) name: String,
    /// Maximum time without a commit; `None` if no majority works.
    pub(crate) commit_within: Option<Duration>,
}

/// The measurements of one phase.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PhaseMeasurement {
    phase: Phase,
    from: Duration,
    /// Time of the last commit, or of the start of the phase.
    waits_since: Duration,
    /// Longest time until the next commit, or until the end of the phase.
    longest_wait: Duration,
    commits: usize,
    new_terms: u64,
    lasted: Duration,
}

impl PhaseMeasurement {
    fn new(phase: &Phase, from: Duration) -> Self {
        let longest_wait = Duration::ZERO;
        let lasted = Duration::ZERO;
        Self { phase: phase.clone(), from, waits_since: from, longest_wait, commits: 0, new_terms: 0, lasted }
    }

    fn advance_to(&mut self, now: Duration) {
        self.lasted = now.saturating_sub(self.from);
        self.longest_wait = self.longest_wait.max(now.saturating_sub(self.waits_since));
    }

    fn anomalies(&self) -> Vec<Anomaly> {
        let mut anomalies = Vec::new();
        if let Some(within) = self.phase.commit_within
            && self.longest_wait > within
        {
            let wait = self.longest_wait.as_millis();
            let within = within.as_millis();
            let seen = format!("no commit for {wait} ms, the limit is {within} ms");
            anomalies.push(self.anomaly(Promise::KeepsCommitting, seen));
        }

        let terms_max = TERMS_MAX + self.lasted.as_secs() / ONE_MORE_TERM_EVERY.as_secs();
        if self.new_terms > terms_max {
            let terms = self.new_terms;
            let seconds = self.lasted.as_secs();
            let seen = format!("{terms} new terms in {seconds} s, the limit is {terms_max}");
            anomalies.push(self.anomaly(Promise::FewTerms, seen));
        }

        anomalies
    }

    fn anomaly(&self, promise: Promise, seen: String) -> Anomaly {
        let about = format!("{} (from {:.1} s on)", self.phase.name, self.from.as_secs_f64());
        Anomaly { promise, about, seen }
    }
}

/// Measures all phases of a history, up to the end of the commit probe.
fn measure(entries: &[Entry]) -> Vec<PhaseMeasurement> {
    let mut phases: Vec<PhaseMeasurement> = Vec::new();
    let mut highest_term = None;
    for entry in entries {
        if let Some(current) = phases.last_mut() {
            current.advance_to(entry.at);
        }

        match (&entry.event, phases.last_mut()) {
            (Event::Phase(phase), _) => phases.push(PhaseMeasurement::new(phase, entry.at)),
            // An older request may have been committed before the phase began.
            (Event::Committed { sent }, Some(current)) if *sent >= current.from => {
                current.waits_since = entry.at;
                current.commits += 1;
            }
            (Event::Term(term), current) => {
                let before = highest_term.unwrap_or(*term);
                highest_term = Some(before.max(*term));
                if let Some(current) = current {
                    current.new_terms += term.saturating_sub(before);
                }
            }
            // A restored cluster skips many terms. Its first report is the new base.
            (Event::Restored, _) => highest_term = None,
            (Event::ProbeEnds, _) => break,
            _ => {}
        }
    }
    phases
}

/// Returns an anomaly for each phase without commits or with too many terms, and for each request that was
/// late.
pub(crate) fn check(entries: &[Entry]) -> Vec<Anomaly> {
    let mut anomalies: Vec<Anomaly> = measure(entries).iter().flat_map(PhaseMeasurement::anomalies).collect();

    for entry in entries {
        if let Event::Request { phase, what, took, within } = &entry.event
            && took.is_none_or(|took| took > *within)
        {
            let seen = format!("{what} did not succeed within {} s", within.as_secs());
            anomalies.push(Anomaly { promise: Promise::KeepsServing, about: phase.clone(), seen });
        }
    }
    anomalies
}

/// Returns the reason why the history says nothing about liveness, if there is one.
pub(crate) fn inconclusive(entries: &[Entry]) -> Option<String> {
    let has_term = entries.iter().any(|entry| matches!(entry.event, Event::Term(_)));
    if !has_term {
        return Some("no master reported its term".to_owned());
    }

    let has_commit = measure(entries).iter().any(|phase| phase.commits > 0);
    if !has_commit {
        return Some("the commit probe never succeeded".to_owned());
    }

    None
}

/// Describes the measurements, with one line for all phases of the same name.
pub(crate) fn report(entries: &[Entry]) -> Vec<String> {
    let mut phases = measure(entries);
    // The first step of a fault often follows its start at once.
    phases.retain(|measured| measured.lasted >= REPORTED_MIN || measured.new_terms > 0);

    let mut kinds: Vec<&Phase> = Vec::new();
    for measured in &phases {
        if !kinds.contains(&&measured.phase) {
            kinds.push(&measured.phase);
        }
    }

    kinds.into_iter().map(|kind| report_line(entries, &phases, kind)).collect()
}

/// Describes all phases of one kind.
fn report_line(entries: &[Entry], phases: &[PhaseMeasurement], kind: &Phase) -> String {
    let same: Vec<&PhaseMeasurement> = phases.iter().filter(|measured| measured.phase == *kind).collect();
    let waits = match kind.commit_within {
        Some(_) => format!("next commit after {}", describe_spread(same.iter().map(|one| one.longest_wait))),
        None => "no working majority".to_owned(),
    };
    let terms = same.iter().map(|one| one.new_terms).max().unwrap_or_default();
    format!(
        "{}: n {}, {waits}, at most {terms} new terms{}",
        kind.name,
        same.len(),
        describe_requests(entries, kind)
    )
}

/// Describes the times of the successful requests in these phases.
fn describe_requests(entries: &[Entry], kind: &Phase) -> String {
    let mut times: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for entry in entries {
        let (phase, what, took) = match &entry.event {
            Event::Request { phase, what, took: Some(took), .. } => (phase, *what, took),
            Event::Diagnosis { phase, took: Some(took), .. } => (phase, "the diagnosis", took),
            _ => continue,
        };
        if *phase == kind.name {
            times.entry(what).or_default().push(*took);
        }
    }

    times
        .into_iter()
        .map(|(what, times)| format!(", {what} took {}", describe_spread(times.into_iter())))
        .collect()
}

/// Formats the median, and the least and greatest value if they differ. There must be a value.
fn describe_spread(times: impl Iterator<Item = Duration>) -> String {
    let mut ms: Vec<u128> = times.map(|time| time.as_millis()).collect();
    ms.sort_unstable();
    match ms[..] {
        [least, .., greatest] => format!("{} ms ({least} to {greatest})", ms[ms.len() / 2]),
        _ => format!("{} ms", ms[0]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Kind;

    fn at(ms: u64, event: Event) -> Entry {
        Entry { at: Duration::from_millis(ms), process: 0, kind: Kind::Info, event }
    }

    fn phase(ms: u64, name: &str) -> Entry {
        at(ms, Event::Phase(Phase { name: name.to_owned(), commit_within: Some(COMMIT_WITHIN) }))
    }

    fn outage(ms: u64) -> Entry {
        at(ms, Event::Phase(Phase { name: "outage".to_owned(), commit_within: None }))
    }

    fn commit(sent_ms: u64, done_ms: u64) -> Entry {
        at(done_ms, Event::Committed { sent: Duration::from_millis(sent_ms) })
    }

    fn ends(ms: u64) -> Entry {
        at(ms, Event::ProbeEnds)
    }

    fn term(ms: u64, term: u64) -> Entry {
        at(ms, Event::Term(term))
    }

    fn broken(entries: &[Entry]) -> Vec<Promise> {
        check(entries).into_iter().map(|anomaly| anomaly.promise).collect()
    }

    #[test]
    fn a_pause_is_found_at_the_start_in_the_middle_and_at_the_end_of_a_phase() {
        let history = |first, second, end| [phase(0, "a"), commit(1, first), commit(2, second), ends(end)];
        assert_eq!(broken(&history(5000, 10_000, 15_000)), []);
        for late in
            [history(5001, 10_000, 15_000), history(4999, 10_000, 15_000), history(5000, 10_000, 15_001)]
        {
            assert_eq!(broken(&late), [Promise::KeepsCommitting], "{late:?}");
        }
    }

    #[test]
    fn a_commit_after_the_fault_does_not_count_for_the_fault() {
        let found = check(&[phase(0, "fault"), phase(6000, "healed"), commit(6001, 6002), ends(6003)]);
        assert_eq!(found.len(), 1);
        assert!(found[0].about.starts_with("fault") && found[0].seen.contains("6000 ms"), "{found:?}");
    }

    #[test]
    fn a_request_from_before_the_fault_does_not_count() {
        let history = |sent| [phase(0, "a"), phase(1000, "b"), commit(sent, 4000), ends(7000)];
        assert_eq!(broken(&history(1000)), []);
        assert_eq!(broken(&history(999)), [Promise::KeepsCommitting]);
    }

    #[test]
    fn no_commit_is_expected_without_a_majority_or_after_the_probe() {
        assert_eq!(broken(&[outage(0), phase(60_000, "back"), commit(60_001, 64_000), ends(64_001)]), []);
        assert_eq!(broken(&[outage(0), phase(60_000, "back"), ends(66_000)]), [Promise::KeepsCommitting]);
        assert_eq!(broken(&[phase(0, "a"), ends(1), at(60_000, Event::AgentsBack)]), []);
    }

    #[test]
    fn terms_are_bounded_in_each_phase_also_without_a_majority() {
        let history = |last, end| [term(0, 7), outage(1), term(2, 9), term(3, 8), term(4, last), ends(end)];
        assert_eq!(broken(&history(7 + TERMS_MAX, 5)), []);
        assert_eq!(broken(&history(8 + TERMS_MAX, 5)), [Promise::FewTerms]);
        assert_eq!(broken(&history(8 + TERMS_MAX, 31_000)), [], "a long phase may have more");
        let two = [term(0, 1), outage(1), term(2, 1 + TERMS_MAX), outage(3), term(4, 1 + 2 * TERMS_MAX)];
        assert_eq!(broken(&two), []);
    }

    #[test]
    fn the_terms_that_a_restore_skips_do_not_count() {
        let history = |last| [term(0, 1), outage(1), at(2, Event::Restored), term(3, 1000), term(4, last)];
        assert_eq!(broken(&history(1001)), []);
        assert_eq!(broken(&history(1010)), [Promise::FewTerms]);
    }

    #[test]
    fn a_request_must_succeed_in_time() {
        let ran = |took: Option<u64>| {
            let took = took.map(Duration::from_secs);
            let within = Duration::from_secs(20);
            broken(&[at(0, Event::Request { phase: "a".to_owned(), what: "a backup", took, within })])
        };
        assert_eq!(ran(Some(20)), []);
        assert_eq!(ran(Some(21)), [Promise::KeepsServing]);
        assert_eq!(ran(None), [Promise::KeepsServing]);
    }

    #[test]
    fn a_history_without_commits_or_terms_proves_nothing() {
        assert_eq!(inconclusive(&[term(0, 1), phase(0, "a"), commit(1, 2)]), None);
        assert!(inconclusive(&[phase(0, "a"), commit(1, 2)]).is_some());
        assert!(inconclusive(&[term(0, 1), phase(0, "a")]).is_some());
    }

    #[test]
    fn the_report_combines_phases_of_one_name() {
        let history = [
            term(0, 1),
            phase(0, "kill"),
            commit(10, 70),
            term(80, 3),
            outage(100),
            phase(999, "kill"),
            phase(1000, "kill"),
            commit(1010, 1030),
            phase(1040, "kill"),
            commit(1050, 1090),
            ends(1100),
        ];
        let expected = [
            "kill: n 3, next commit after 50 ms (30 to 70), at most 2 new terms",
            "outage: n 1, no working majority, at most 0 new terms",
        ];
        assert_eq!(report(&history), expected);
    }
}
