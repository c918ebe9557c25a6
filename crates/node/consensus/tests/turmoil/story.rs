//! The operations of one simulation in the order of virtual time, and the checks of their results.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::replica::Content;

/// Record of a simulation, shared by all nodes. The nodes themselves never read it.
#[derive(Default)]
pub(crate) struct Story(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// The last number that was handed out.
    next: u64,
    /// Acknowledged numbers with their positions.
    done: Vec<(usize, u64)>,
    /// Numbers that were reported as not committed.
    never: Vec<u64>,
    reads: usize,
    leaders: BTreeMap<u64, u64>,
    /// Descriptions of broken guarantees.
    broken: Vec<String>,
    /// True when the writers must stop.
    is_over: bool,
    results: String,
    ended: Duration,
    /// Number of tasks in the final state.
    tasks: usize,
}

impl Story {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock()
    }

    pub(crate) fn record(&self, what: &str) {
        let at = turmoil::sim_elapsed().unwrap_or_default();
        self.record_at(at, what);
    }

    /// Records an event from outside the simulation, at this virtual time.
    pub(crate) fn record_at(&self, at: Duration, what: &str) {
        writeln!(self.known().results, "{:>9.3} {what}", at.as_secs_f64()).unwrap();
    }

    /// Returns a number that was not used before.
    pub(crate) fn number(&self) -> u64 {
        let mut known = self.known();
        known.next += 1;
        known.next
    }

    /// Records that a node considers itself the leader of a term. Two leaders in one term are an error.
    pub(crate) fn leads(&self, term: u64, node: u64) {
        let news = !self.known().leaders.contains_key(&term);
        let leader = *self.known().leaders.entry(term).or_insert(node);
        if leader != node {
            self.breaks(format!("nodes {leader} and {node} both lead term {term}"));
        }
        if news {
            self.record(&format!("node {node} leads term {term}"));
        }
    }

    /// The leader of the highest term so far.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.known().leaders.last_key_value().map(|(_, node)| *node)
    }

    pub(crate) fn done(&self, number: u64, place: usize) {
        self.known().done.push((place, number));
        self.record(&format!("{number} is written at {place}"));
    }

    pub(crate) fn never(&self, number: u64) {
        self.known().never.push(number);
    }

    /// Tells the writers to stop.
    pub(crate) fn close(&self) {
        self.known().is_over = true;
    }

    pub(crate) fn is_over(&self) -> bool {
        self.known().is_over
    }

    /// Number of acknowledged writes so far.
    pub(crate) fn answered(&self) -> usize {
        self.known().done.len()
    }

    /// Checks a linearizable read. `history` is its result, and `before` the number of acknowledged writes
    /// when the read began.
    pub(crate) fn read(&self, node: u64, before: usize, history: &[u64]) {
        self.known().reads += 1;
        let known = self.known();
        let missed = known.done[..before].iter().find(|(place, number)| history.get(*place) != Some(number));
        let broken = missed.map(|missed| format!("a read at node {node} missed {missed:?}"));
        drop(known);
        if let Some(broken) = broken {
            self.breaks(broken);
        }
    }

    pub(crate) fn breaks(&self, what: String) {
        self.record(&format!("BROKEN: {what}"));
        self.known().broken.push(what);
    }

    /// Checks the complete record against the final content of each member.
    pub(crate) fn end(&self, ended: Duration, contents: &[(u64, Content)]) -> Result<(), String> {
        let (first_node, first) = &contents[0];
        for (node, content) in contents {
            if content.numbers != first.numbers {
                let count = content.numbers.len();
                self.breaks(format!("node {node} has {count} numbers, others than node {first_node}"));
            } else if content.state.digest() != first.state.digest() {
                self.breaks(format!("node {node} has another state than node {first_node}"));
            }
            if let Err(violation) = mesarch_state::check(&content.state) {
                self.breaks(format!("the state of node {node} is invalid: {violation:?}"));
            }
        }

        let mut places: BTreeMap<u64, usize> = BTreeMap::new();
        for (place, number) in first.numbers.iter().enumerate() {
            if let Some(first) = places.insert(*number, place) {
                self.breaks(format!("{number} is written at {first} and at {place}"));
            }
        }
        let (done, never) = {
            let known = self.known();
            (known.done.clone(), known.never.clone())
        };
        for (place, number) in done.iter().filter(|(place, number)| places.get(number) != Some(place)) {
            self.breaks(format!("{number} was written at {place} and is at {:?}", places.get(number)));
        }
        for number in never.iter().filter(|number| places.contains_key(number)) {
            self.breaks(format!("{number} is there, which was never to be written"));
        }
        let mut known = self.known();
        known.ended = ended;
        known.tasks = first.state.tasks().count();
        if known.broken.is_empty() { Ok(()) } else { Err(known.broken.join("; ")) }
    }

    pub(crate) fn results(&self) -> String {
        self.known().results.clone()
    }

    pub(crate) fn summary(&self) -> String {
        let known = self.known();
        format!(
            "{:.0} s, {} terms with a leader, {} commands committed, {} refused, {} reads, {} tasks at the end",
            known.ended.as_secs_f64(),
            known.leaders.len(),
            known.done.len(),
            known.never.len(),
            known.reads,
            known.tasks
        )
    }
}
