//! The checker of the workload `preemption`. It reads the marks of the user and the programs, because the
//! masters never show more use than an agent has while it lends resources.
//!
//! A mark is a line `VERB STACK NUMBER AGENT TIME`. The order of the lines is the order of the events.
//!
//! | verb | writer | meaning |
//! |---|---|---|
//! | `goal` | user | asks for NUMBER tasks of the stack |
//! | `start`, `term`, `end` | program | the task in slot NUMBER runs, has received SIGTERM, or exits |
//!
//! A SIGTERM for a slot that the user still wants is a preemption.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event},
};

/// The name of the regular stack.
pub(crate) const REGULAR: &str = "web";
/// The name of the preemptible stack.
pub(crate) const BORROWER: &str = "batch";
/// Number of tasks that fit on an agent. All tasks have the same size.
pub(crate) const TASKS_PER_AGENT: usize = 3;
/// A run proves nothing unless one in so many faults hits a preemption.
const FAULTS_PER_HIT_MAX: usize = 4;

struct Mark<'a> {
    verb: &'a str,
    stack: &'a str,
    number: u32,
    agent: &'a str,
    at_ms: u64,
}

impl<'a> Mark<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let [verb, stack, number, agent, at_ms] = line.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self { verb, stack, number: number.parse().ok()?, agent, at_ms: at_ms.parse().ok()? })
    }
}

/// Counts the marks of a stack that have this verb.
pub(crate) fn count(text: &str, verb: &str, stack: &str) -> usize {
    text.lines().filter_map(Mark::parse).filter(|mark| mark.verb == verb && mark.stack == stack).count()
}

/// The amount of work in a run.
pub(crate) struct PreemptionCounts {
    pub(crate) victims: usize,
    faults: usize,
    /// Number of faults that killed a process between the SIGTERM of a victim and its end.
    pub(crate) hits: usize,
}

impl PreemptionCounts {
    /// The reason why the run proves nothing, if there is one.
    pub(crate) fn inconclusive(&self) -> Option<String> {
        if self.victims == 0 {
            return Some("no task was preempted".to_owned());
        }
        if self.hits * FAULTS_PER_HIT_MAX < self.faults {
            return Some(format!("only {} of {} faults hit a preemption", self.hits, self.faults));
        }
        None
    }
}

#[derive(Default)]
struct Checker<'a> {
    goals: BTreeMap<&'a str, u32>,
    /// The agent of each running task, by its stack and slot.
    running: BTreeMap<(&'a str, u32), &'a str>,
    /// The time of the SIGTERM of each victim that has not ended, by its stack and slot.
    ending: BTreeMap<(&'a str, u32), u64>,
    /// The stack and slot of each victim that has not started again.
    preempted: BTreeSet<(&'a str, u32)>,
    /// The time from the SIGTERM to the end of each victim.
    grace_periods: Vec<Range<u64>>,
    anomalies: Vec<Anomaly>,
}

/// Checks the marks in `text`. `begun_ms` is the wall-clock time at the start of the history.
pub(crate) fn check(entries: &[Entry], begun_ms: u64, text: &str) -> (Vec<Anomaly>, PreemptionCounts) {
    let mut checker = Checker::default();
    for line in text.lines() {
        match Mark::parse(line) {
            Some(mark) => checker.record(&mark, line),
            None => checker.report(Promise::RunsOnce, line, "the mark is unreadable"),
        }
    }

    for (stack, slot) in std::mem::take(&mut checker.preempted) {
        checker.report(
            Promise::VictimRunsAgain,
            &format!("{stack}.{slot}"),
            "the task has not started again",
        );
    }
    for entry in entries {
        if let Event::Stuck { what } = &entry.event {
            checker.report(Promise::ComesBack, "the stacks", what);
        }
    }

    let kills = kill_times(entries, begun_ms);
    let hits =
        kills.iter().filter(|at| checker.grace_periods.iter().any(|grace| grace.contains(*at))).count();
    let counts = PreemptionCounts { victims: checker.grace_periods.len(), faults: kills.len(), hits };
    (checker.anomalies, counts)
}

/// Returns the wall-clock time at which each fault has killed its first process.
fn kill_times(entries: &[Entry], begun_ms: u64) -> Vec<u64> {
    let is_kill = |entry: &&Entry| matches!(entry.event, Event::MasterEnds { .. } | Event::AgentEnds { .. });
    entries
        .split(|entry| matches!(entry.event, Event::Fault { .. }))
        .filter_map(|part| part.iter().find(is_kill))
        .map(|kill| begun_ms + kill.at.as_millis() as u64)
        .collect()
}

impl<'a> Checker<'a> {
    fn report(&mut self, promise: Promise, about: &str, seen: &str) {
        self.anomalies.push(Anomaly { promise, about: about.to_owned(), seen: seen.to_owned() });
    }

    fn record(&mut self, mark: &Mark<'a>, line: &str) {
        let slot = (mark.stack, mark.number);
        let is_wanted = self.goals.get(mark.stack).is_some_and(|goal| *goal > 0 && mark.number <= *goal);

        match mark.verb {
            "goal" => {
                self.goals.insert(mark.stack, mark.number);
            }
            "start" => self.start(mark, line),
            "term" if is_wanted && mark.stack == REGULAR => {
                self.report(Promise::RegularIsKept, line, "the user has not asked for this stop");
            }
            "term" if is_wanted => {
                self.ending.insert(slot, mark.at_ms);
                self.preempted.insert(slot);
            }
            "end" => {
                self.running.remove(&slot);
                if let Some(since) = self.ending.remove(&slot) {
                    self.grace_periods.push(since..mark.at_ms);
                }
            }
            _ => {}
        }
    }

    fn start(&mut self, mark: &Mark<'a>, line: &str) {
        let slot = (mark.stack, mark.number);
        self.preempted.remove(&slot);
        if self.running.insert(slot, mark.agent).is_some() {
            self.report(Promise::RunsOnce, line, "its predecessor still runs, or has had no grace period");
        }

        let tasks = self.running.values().filter(|agent| **agent == mark.agent).count();
        if tasks > TASKS_PER_AGENT {
            let seen = format!("{tasks} tasks have not ended, the agent has room for {TASKS_PER_AGENT}");
            self.report(Promise::TasksFit, line, &seen);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::Kind;

    /// One preemption on the agent A, and the removal of the borrower.
    const GOOD: &str = "goal web 1 - 0;start web 1 A 0;\
        goal batch 3 - 0;start batch 1 A 0;start batch 2 A 0;start batch 3 B 0;\
        goal web 2 - 0;term batch 2 A 110;end batch 2 A 120;start web 2 A 130;\
        goal web 1 - 140;term web 2 A 140;end web 2 A 140;start batch 2 A 150;\
        goal batch 0 - 160;term batch 1 A 160;end batch 1 A 170";

    fn entry(at_ms: u64, event: Event) -> Entry {
        Entry { at: Duration::from_millis(at_ms), process: 0, kind: Kind::Info, event }
    }

    fn broken_promises(entries: &[Entry], marks: &str) -> Vec<Promise> {
        let (anomalies, _) = check(entries, 0, &marks.replace(';', "\n"));
        anomalies.iter().map(|anomaly| anomaly.promise).collect()
    }

    #[test]
    fn each_anomaly_is_found() {
        assert_eq!(broken_promises(&[], GOOD), []);
        for (from, to, promise) in [
            ("end batch 2 A 120;start web 2 A 130", "start web 2 A 115;end batch 2 A 120", Promise::TasksFit),
            ("goal web 1 - 140;", "", Promise::RegularIsKept),
            ("start batch 2 A 150;", "", Promise::VictimRunsAgain),
            ("start web 1 A 0", "start web 1 B 0;start web 1 A 0", Promise::RunsOnce),
            ("start web 1 A 0", "start web", Promise::RunsOnce),
        ] {
            assert_eq!(broken_promises(&[], &GOOD.replace(from, to)), [promise], "{from}");
        }

        let stuck = entry(0, Event::Stuck { what: String::new() });
        assert_eq!(broken_promises(&[stuck], GOOD), [Promise::ComesBack]);
    }

    fn is_conclusive(kills: &[u64], marks: &str) -> bool {
        let mut entries = Vec::new();
        for &at_ms in kills {
            entries.push(entry(at_ms, Event::Fault { what: String::new() }));
            entries.push(entry(at_ms, Event::AgentEnds { node: String::new() }));
        }

        let (_, counts) = check(&entries, 100, &marks.replace(';', "\n"));
        counts.inconclusive().is_none()
    }

    #[test]
    fn a_run_proves_nothing_unless_enough_faults_hit_a_preemption() {
        assert!(is_conclusive(&[], GOOD));
        assert!(is_conclusive(&[5, 15, 25, 65], GOOD));
        assert!(!is_conclusive(&[5, 15, 25, 35, 65], GOOD));
        assert!(!is_conclusive(&[], "goal web 1 - 0;start web 1 A 0"));
    }
}
