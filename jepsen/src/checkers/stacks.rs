//! The checker of the workload `stacks`. It reads only the marks of the user and the programs, and nothing
//! that masters say.
//!
//! A mark is a line `VERB SERVICE NUMBER VERSION TIME`. The order of the lines is the order of the events.
//!
//! | verb | writer | meaning |
//! |---|---|---|
//! | `goal` | user | asks for NUMBER replicas of `web`, and for VERSION of everything. Version 0 removes the stack |
//! | `break` | user | deploys a `web` that crashes |
//! | `done` | user | the masters report that the change is done |
//! | `start`, `stop` | service | the instance in slot NUMBER is about to become ready, or has received SIGTERM |
//! | `run` | job, broken `web` | the program runs, and ends by itself |
//!
//! `web` is updated start-first and `db` stop-first, one slot at a time. `migrate` runs once per version, and
//! `tick` every minute.

use std::collections::BTreeSet;

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event},
};

pub(crate) const DB_REPLICAS: u32 = 2;
/// Time for which an instance must be ready to be stable.
pub(crate) const MONITOR_MS: u64 = 300;
pub(crate) const MINUTE_MS: u64 = 60_000;
/// Number of crashes after which an update rolls back.
const CRASHES: usize = 3;
/// A scheduled time this close to the removal of the stack may have no run.
const RUN_WITHIN_MS: u64 = 20_000;

/// Service, slot and version.
type Instance<'a> = (&'a str, u32, u32);

#[derive(Clone, Copy, Debug, Default)]
struct Mark<'a> {
    verb: &'a str,
    service: &'a str,
    number: u32,
    version: u32,
    at_ms: u64,
}

impl<'a> Mark<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let [verb, service, number, version, at_ms] = line.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            verb,
            service,
            number: number.parse().ok()?,
            version: version.parse().ok()?,
            at_ms: at_ms.parse().ok()?,
        })
    }

    fn instance(&self) -> Instance<'a> {
        (self.service, self.number, self.version)
    }

    /// The number of a service's instances that this goal asks for.
    fn replicas(&self, service: &str) -> u32 {
        if service == "db" && self.version > 0 { DB_REPLICAS } else { self.number }
    }

    /// The instances that this goal asks for.
    fn instances(&self) -> BTreeSet<Instance<'a>> {
        let of = |service| (1..=self.replicas(service)).map(move |slot| (service, slot, self.version));
        of("web").chain(of("db")).collect()
    }
}

/// The amount of work in a run.
pub(crate) struct StackCounts {
    pub(crate) changes: usize,
    pub(crate) starts: usize,
    pub(crate) scheduled_runs: usize,
}

#[derive(Default)]
struct Checker<'a> {
    goal: Mark<'a>,
    /// The marks that a quiet run would still write for the present change.
    expected: Vec<(&'a str, Instance<'a>)>,
    running: Vec<Mark<'a>>,
    /// The minutes in which `tick` has run.
    minutes: BTreeSet<u64>,
    anomalies: Vec<Anomaly>,
}

pub(crate) fn check(entries: &[Entry], text: &str) -> (Vec<Anomaly>, StackCounts) {
    let mut checker = Checker::default();
    let mut marks = Vec::new();
    for line in text.lines() {
        let mark = Mark::parse(line);
        checker.require(mark.is_some(), Promise::AsQuietRun, line, "the mark is unreadable");
        if let Some(mark) = mark {
            checker.record(mark, line);
            marks.push(mark);
        }
    }

    // The job must run in each minute from the first deploy until shortly before the last goal.
    let with_verb = |verb| marks.iter().filter(move |mark| mark.verb == verb);
    if let Some(deployed) = with_verb("done").next() {
        let first = deployed.at_ms / MINUTE_MS + 1;
        let last = checker.goal.at_ms.saturating_sub(RUN_WITHIN_MS) / MINUTE_MS;
        for minute in first..=last {
            let seen = format!("no run for the time {}", minute * MINUTE_MS);
            checker.require(checker.minutes.contains(&minute), Promise::OneRunPerTime, "tick", &seen);
        }
    }

    for entry in entries {
        if let Event::Stuck { what } = &entry.event {
            checker.require(false, Promise::AsQuietRun, "the stack", what);
        }
    }

    let counts = StackCounts {
        changes: with_verb("done").count(),
        starts: with_verb("start").count(),
        scheduled_runs: checker.minutes.len(),
    };
    (checker.anomalies, counts)
}

impl<'a> Checker<'a> {
    fn require(&mut self, holds: bool, promise: Promise, about: &str, otherwise: &str) {
        if !holds {
            self.anomalies.push(Anomaly { promise, about: about.to_owned(), seen: otherwise.to_owned() });
        }
    }

    fn record(&mut self, mark: Mark<'a>, line: &str) {
        match (mark.verb, mark.service) {
            ("goal", _) => self.set_goal(mark),
            ("break", _) => self.expected.extend([("run", ("web", 1, mark.version)); CRASHES]),
            ("done", _) => {
                let missing = std::mem::take(&mut self.expected);
                self.require(
                    missing.is_empty(),
                    Promise::AsQuietRun,
                    line,
                    &format!("a quiet run also has {missing:?}"),
                );
            }
            (_, "tick") => {
                let is_first = self.minutes.insert(mark.at_ms / MINUTE_MS);
                self.require(
                    is_first,
                    Promise::OneRunPerTime,
                    line,
                    "the job has already run in this minute",
                );
            }
            (verb, _) => {
                let position = self.expected.iter().position(|expected| *expected == (verb, mark.instance()));
                let found = position.map(|position| self.expected.remove(position));
                self.require(
                    found.is_some(),
                    Promise::AsQuietRun,
                    line,
                    "a quiet run does not have this mark",
                );
            }
        }

        match mark.verb {
            "start" => self.start(mark, line),
            "stop" => self.stop(mark, line),
            _ => {}
        }
    }

    fn set_goal(&mut self, goal: Mark<'a>) {
        let old = self.goal.instances();
        let new = goal.instances();
        self.expected.extend(new.difference(&old).map(|instance| ("start", *instance)));
        self.expected.extend(old.difference(&new).map(|instance| ("stop", *instance)));
        if goal.version > self.goal.version {
            self.expected.push(("run", ("migrate", 0, goal.version)));
        }

        self.goal = goal;
    }

    /// The number of running instances in the service of `mark`, and the instances in its slot.
    fn running_instances(&self, mark: Mark<'a>) -> (u32, Vec<Mark<'a>>) {
        let in_service = || self.running.iter().copied().filter(|other| other.service == mark.service);
        (in_service().count() as u32, in_service().filter(|other| other.number == mark.number).collect())
    }

    fn start(&mut self, mark: Mark<'a>, line: &str) {
        let (others, in_slot) = self.running_instances(mark);
        let fits =
            others <= self.goal.replicas(mark.service) && in_slot.len() <= usize::from(mark.service == "web");
        self.require(
            fits,
            Promise::FewInstances,
            line,
            &format!("{others} others run, in its slot {in_slot:?}"),
        );
        self.running.push(mark);
    }

    fn stop(&mut self, mark: Mark<'a>, line: &str) {
        self.running.retain(|other| other.instance() != mark.instance());
        let (others, in_slot) = self.running_instances(mark);
        let replicas = self.goal.replicas(mark.service);
        let is_stable = |successor: &Mark<'_>| successor.at_ms + MONITOR_MS <= mark.at_ms;
        let is_available = match mark.service {
            "web" => others >= replicas && in_slot.iter().any(is_stable),
            _ => others + 1 >= replicas,
        };

        let seen = format!("{others} others run, in its slot {in_slot:?}");
        self.require(is_available || mark.number > replicas, Promise::StaysReady, line, &seen);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A deploy, an update, a broken update, scaling, two scheduled times, and the removal.
    const QUIET: &str = "goal web 2 1 0;start web 1 1 0;start web 2 1 0;start db 1 1 0;start db 2 1 0;run migrate 0 1 0;done web 2 1 0;\
        goal web 2 2 0;run migrate 0 2 0;start web 1 2 0;stop web 1 1 300;start web 2 2 300;stop web 2 1 600;\
        stop db 1 1 600;start db 1 2 600;stop db 2 1 900;start db 2 2 900;done web 2 2 900;\
        break web 2 2 900;run web 1 2 901;run web 1 2 902;run web 1 2 903;done web 2 2 903;\
        goal web 1 2 903;stop web 2 2 904;done web 1 2 904;run tick 1 2 60010;run tick 1 2 120010;\
        goal web 0 0 150000;stop web 1 2 150000;stop db 1 2 150000;stop db 2 2 150000;done web 0 0 150000";

    fn broken_promises(entries: &[Entry], marks: &str) -> Vec<Promise> {
        check(entries, &marks.replace(';', "\n")).0.iter().map(|anomaly| anomaly.promise).collect()
    }

    #[test]
    fn each_anomaly_is_found() {
        assert_eq!(broken_promises(&[], QUIET), []);
        for (case, from, to, promise) in [
            (
                "N + P",
                "stop web 1 1 300;start web 2 2 300",
                "start web 2 2 300;stop web 1 1 300",
                Promise::FewInstances,
            ),
            (
                "stop-first",
                "stop db 1 1 600;start db 1 2 600",
                "start db 1 2 600;stop db 1 1 600",
                Promise::FewInstances,
            ),
            (
                "start-first",
                "start web 1 2 0;stop web 1 1 300",
                "stop web 1 1 0;start web 1 2 0",
                Promise::StaysReady,
            ),
            ("unstable successor", "stop web 1 1 300", "stop web 1 1 299", Promise::StaysReady),
            (
                "N - P",
                "start db 1 2 600;stop db 2 1 900",
                "stop db 2 1 600;start db 1 2 600",
                Promise::StaysReady,
            ),
            ("repeated job", "run migrate 0 2 0", "run migrate 0 2 0;run migrate 0 2 0", Promise::AsQuietRun),
            ("repeated start", "done web 1 2 904", "done web 1 2 904;start web 1 2 905", Promise::AsQuietRun),
            ("forgotten crash", "run web 1 2 901", "run web 1 2 901;run web 1 2 901", Promise::AsQuietRun),
            ("crash counted twice", "run web 1 2 901;", "", Promise::AsQuietRun),
            ("missing stop", "stop web 2 2 904;", "", Promise::AsQuietRun),
            ("unreadable mark", "done web 1 2 904", "done web 1 2 904;start", Promise::AsQuietRun),
            (
                "two runs",
                "run tick 1 2 60010",
                "run tick 1 2 60010;run tick 1 2 65000",
                Promise::OneRunPerTime,
            ),
            ("no run", "run tick 1 2 120010;", "", Promise::OneRunPerTime),
        ] {
            assert_eq!(broken_promises(&[], &QUIET.replace(from, to)), [promise], "{case}");
        }
    }

    #[test]
    fn a_change_that_never_ends_is_an_anomaly() {
        let recorder = crate::history::Recorder::new();
        recorder.record(crate::history::Kind::Info, Event::Stuck { what: String::new() });
        assert_eq!(broken_promises(&recorder.entries(), "goal web 2 1 0"), [Promise::AsQuietRun]);
    }
}
