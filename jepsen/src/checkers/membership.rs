//! The checker of the workload `membership`.
//!
//! Each master that joins has a node id that is never reused, and goes through its membership changes in a
//! fixed order. The checker can therefore derive each master's possible roles from the changes that were
//! begun and done.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event, Kind, Step},
};

/// Membership changes of one master, up to the current history entry.
#[derive(Default)]
struct MemberHistory {
    begun: BTreeSet<Step>,
    /// The last completed change.
    done: Option<Step>,
}

impl MemberHistory {
    /// Returns true if a read may see the master as a voter, as a learner, or not at all (`None`). `done` was
    /// the last completed change when the read began.
    fn may_be(&self, seen: Option<bool>, done: Option<Step>) -> bool {
        let after = |step| Some(step) >= done && self.begun.contains(&step);
        match seen {
            None => done.is_none() || after(Step::Remove),
            // A voter becomes a learner before it is removed.
            Some(false) => after(Step::Add) || done < Some(Step::Remove) && after(Step::Remove),
            Some(true) => after(Step::Promote),
        }
    }
}

/// Returns an anomaly for each impossible role in a member list, and for each stuck change.
pub(crate) fn check(entries: &[Entry]) -> Vec<Anomaly> {
    let mut histories = BTreeMap::<u64, MemberHistory>::new();
    let mut open = BTreeMap::new();
    let mut found = Vec::new();

    for entry in entries {
        match (&entry.event, entry.kind) {
            (Event::Member { node, step }, Kind::Invoke) => {
                histories.entry(*node).or_default().begun.insert(*step);
            }
            (Event::Member { node, step }, Kind::Ok) => {
                histories.entry(*node).or_default().done = Some(*step);
            }
            (Event::MemberList { .. }, Kind::Invoke) => {
                let done: BTreeMap<u64, Option<Step>> =
                    histories.iter().map(|(node, history)| (*node, history.done)).collect();
                open.insert(entry.process, done);
            }
            (Event::MemberList { members: Some(members) }, Kind::Ok) => {
                let asked = open.remove(&entry.process).unwrap_or_default();
                for (node, history) in &histories {
                    let seen = members.get(node).copied();
                    let done = asked.get(node).copied().flatten();
                    if !history.may_be(seen, done) {
                        let seen = match seen {
                            None => "not a member",
                            Some(false) => "a learner",
                            Some(true) => "a voter",
                        };
                        let seen = format!(
                            "{seen}, although {done:?} was completed and {:?} started",
                            history.begun
                        );
                        let about = format!("master {node}");
                        found.push(Anomaly { promise: Promise::Members, about, seen });
                    }
                }
            }
            (Event::Stuck { what }, _) => {
                let promise = Promise::ComesBack;
                let about = "the members".to_owned();
                found.push(Anomaly { promise, about, seen: what.clone() });
            }
            _ => {}
        }
    }

    found
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn entry(process: u32, kind: Kind, event: Event) -> Entry {
        Entry { at: Duration::ZERO, process, kind, event }
    }

    fn step(step: Step, kind: Kind) -> Entry {
        entry(1, kind, Event::Member { node: 1000, step })
    }

    fn read(seen: Option<bool>) -> [Entry; 2] {
        let members: BTreeMap<u64, bool> =
            [(1, true)].into_iter().chain(seen.map(|votes| (1000, votes))).collect();
        let shown = |members| Event::MemberList { members };
        [entry(2, Kind::Invoke, shown(None)), entry(2, Kind::Ok, shown(Some(members)))]
    }

    #[test]
    fn the_visible_membership_follows_from_the_steps() {
        use Kind::{Invoke, Ok, Unknown};
        use Step::{Add, Promote, Remove};
        /// Membership changes, and the permitted results of a read after them: no member, a learner, a voter.
        type Case<'a> = (&'a [(Step, Kind)], [bool; 3]);
        let votes = [(Add, Invoke), (Add, Ok), (Promote, Invoke), (Promote, Ok)];
        let goes = [&votes[..], &[(Remove, Invoke)]].concat();
        let table: [Case<'_>; 8] = [
            (&[(Add, Invoke)], [true, true, false]),
            (&[(Add, Invoke), (Add, Ok)], [false, true, false]),
            (&[(Add, Invoke), (Add, Unknown)], [true, true, false]),
            (&[(Add, Invoke), (Add, Ok), (Promote, Invoke)], [false, true, true]),
            (&[(Add, Invoke), (Add, Ok), (Remove, Invoke)], [true, true, false]),
            (&votes, [false, false, true]),
            (&goes, [true, true, true]),
            (&[&goes[..], &[(Remove, Ok)]].concat(), [true, false, false]),
        ];
        for (steps, good) in table {
            let steps: Vec<Entry> = steps.iter().map(|(it, kind)| step(*it, *kind)).collect();
            for (seen, good) in [None, Some(false), Some(true)].into_iter().zip(good) {
                let found = check(&[&steps[..], &read(seen)].concat());
                assert_eq!(found.is_empty(), good, "{seen:?} after {steps:?}");
            }
        }
    }

    #[test]
    fn reads_are_checked_against_earlier_steps() {
        let [asked, answered] = read(None);
        let add = [step(Step::Add, Kind::Invoke), step(Step::Add, Kind::Ok)];
        assert_eq!(check(&[&[asked][..], &add, &[answered]].concat()), []);
    }
}
