//! Checker for stale reads: an answer must show exactly the log up to the index that it names.
//!
//! Each register has one writer, which writes increasing numbers. The checker can therefore tell which of two
//! values is newer.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event, Kind, Op, StaleAnswer},
};

/// Returns all anomalies of the stale reads in a history.
pub(crate) fn check(entries: &[Entry]) -> Vec<Anomaly> {
    let mut scan = HistoryScan::default();
    for entry in entries {
        scan.record(entry);
    }
    scan.compare();
    scan.found
}

/// Minimum state that the answer to an open read must show.
struct MinimumVersion {
    index: u64,
    /// Lifetime of the master's process when the read began. If it differs at the end, the master restarted
    /// in between.
    incarnation: u32,
    /// Completed writes that this master had answered before the read began.
    confirmed: BTreeMap<String, u64>,
}

/// State of one master, derived from the history up to the current entry.
#[derive(Default)]
struct Master {
    /// Number of the restart that began this process's lifetime; 0 for the first process.
    incarnation: u32,
    index: u64,
    confirmed: BTreeMap<String, u64>,
}

#[derive(Default)]
struct HistoryScan<'a> {
    masters: BTreeMap<&'a str, Master>,
    open: BTreeMap<u32, MinimumVersion>,
    /// For each process with an open write: the number of restarts before the write began.
    begun: BTreeMap<u32, u32>,
    /// Number of ends of masters so far.
    ends: u32,
    /// Highest index of any answer so far. The log up to this index can no longer change.
    settled: u64,
    /// For each write, the value of `settled` when the write began. The write can only appear at higher
    /// indexes.
    write_starts: BTreeMap<(&'a str, u64), u64>,
    unknown: BTreeSet<(&'a str, u64)>,
    /// Lower bounds as (index, register, value): from this index on, the register shows at least this value.
    lower_bounds: BTreeSet<(u64, String, u64)>,
    /// The values that were shown at each index.
    shown: BTreeMap<u64, &'a BTreeMap<String, u64>>,
    found: Vec<Anomaly>,
}

impl<'a> HistoryScan<'a> {
    fn record(&mut self, entry: &'a Entry) {
        match (&entry.event, entry.kind) {
            (Event::MasterEnds { node }, _) => {
                let master = self.masters.entry(node).or_default();
                self.ends += 1;
                *master = Master { incarnation: self.ends, ..Master::default() };
            }
            (Event::Register { key, op: Op::Write(value), .. }, Kind::Invoke) => {
                self.write_starts.insert((key, *value), self.settled);
                self.unknown.insert((key, *value));
                self.begun.insert(entry.process, self.ends);
            }
            (Event::Register { key, op: Op::Write(value), by }, Kind::Ok) => {
                self.unknown.remove(&(key.as_str(), *value));
                let begun = self.begun.remove(&entry.process).unwrap_or_default();
                let by = self.masters.entry(by).or_default();
                // An answer of a process that has ended still proves that the write is in the log. But the
                // restarted process may not have applied the write yet.
                if by.incarnation <= begun {
                    by.confirmed.insert(key.clone(), *value);
                }
            }
            (Event::StaleRead { master, .. }, Kind::Invoke) => {
                let master = self.masters.entry(master).or_default();
                let floor = MinimumVersion {
                    index: master.index,
                    incarnation: master.incarnation,
                    confirmed: master.confirmed.clone(),
                };
                self.open.insert(entry.process, floor);
            }
            (Event::StaleRead { master, shown: Some(shown) }, Kind::Ok) => {
                self.answer(entry.process, master, shown);
            }
            _ => {}
        }
    }

    fn answer(&mut self, process: u32, name: &'a str, shown: &'a StaleAnswer) {
        let Some(floor) = self.open.remove(&process) else { return };
        let master = self.masters.entry(name).or_default();
        let same_incarnation = master.incarnation == floor.incarnation;
        if same_incarnation {
            master.index = master.index.max(shown.index);
            self.lower_bounds
                .extend(floor.confirmed.into_iter().map(|(key, value)| (shown.index, key, value)));
        }
        self.settled = self.settled.max(shown.index);

        if same_incarnation && shown.index < floor.index {
            self.report(name, format!("index {} after index {}", shown.index, floor.index));
        }

        if let Some(before) = self.shown.insert(shown.index, &shown.values)
            && *before != shown.values
        {
            self.report(name, format!("at index {} {:?}, elsewhere {before:?}", shown.index, shown.values));
        }
    }

    /// Runs the checks that need the whole history. They go through the answers in the order of the log.
    fn compare(&mut self) {
        let shown = std::mem::take(&mut self.shown);
        let lower_bounds = std::mem::take(&mut self.lower_bounds);
        let mut lower_bounds = lower_bounds.into_iter().peekable();
        let mut least: BTreeMap<String, u64> = BTreeMap::new();
        let mut past: BTreeSet<(&str, u64)> = BTreeSet::new();
        let mut last: BTreeMap<&str, u64> = BTreeMap::new();

        for (index, values) in shown {
            while let Some((_, key, value)) = lower_bounds.next_if(|(from, ..)| *from <= index) {
                let held = least.entry(key).or_default();
                *held = value.max(*held);
            }
            for (key, value) in &least {
                let seen = values.get(key).copied().unwrap_or_default();
                if seen < *value && !self.unknown.contains(&(key.as_str(), seen)) {
                    self.report(key, format!("{seen} at index {index}, but {value} was written before"));
                }
            }

            for (key, value) in values {
                self.compare_one(index, key, *value, &mut past, &mut last);
            }
        }
    }

    fn compare_one(
        &mut self,
        index: u64,
        key: &'a str,
        value: u64,
        past: &mut BTreeSet<(&'a str, u64)>,
        last: &mut BTreeMap<&'a str, u64>,
    ) {
        match self.write_starts.get(&(key, value)) {
            None => self.report(key, format!("{value} at index {index} was never written")),
            Some(start) if index <= *start => {
                let seen = format!("{value} at index {index}, which was applied before the write");
                self.report(key, seen);
            }
            Some(_) => {}
        }

        let before = last.insert(key, value).filter(|before| *before != value);
        if let Some(before) = before {
            past.insert((key, before));
            if past.contains(&(key, value)) {
                self.report(key, format!("{value} returned at index {index}"));
            } else if value < before && !self.unknown.contains(&(key, value)) {
                self.report(key, format!("{value} at index {index} after {before}"));
            }
        }
    }

    fn report(&mut self, about: &str, seen: String) {
        self.found.push(Anomaly { promise: Promise::StaleAsItSays, about: about.to_owned(), seen });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn entry(process: u32, kind: Kind, event: Event) -> Entry {
        Entry { at: Duration::ZERO, process, kind, event }
    }

    fn write(kind: Kind, value: u64, by: &str) -> Entry {
        let event = Event::Register { key: "w".to_owned(), op: Op::Write(value), by: by.to_owned() };
        entry(1, kind, event)
    }

    /// A complete read that no other operation overlaps.
    fn read(master: &str, index: u64, value: u64) -> [Entry; 2] {
        let values = [("w".to_owned(), value)].into_iter().filter(|(_, value)| *value > 0).collect();
        let event = |shown| Event::StaleRead { master: master.to_owned(), shown };
        [entry(2, Kind::Invoke, event(None)), entry(2, Kind::Ok, event(Some(StaleAnswer { index, values })))]
    }

    fn done(value: u64, by: &str) -> [Entry; 2] {
        [write(Kind::Invoke, value, by), write(Kind::Ok, value, by)]
    }

    fn open(value: u64) -> [Entry; 2] {
        [write(Kind::Invoke, value, ""), write(Kind::Unknown, value, "")]
    }

    fn ends(master: &str) -> Entry {
        entry(0, Kind::Info, Event::MasterEnds { node: master.to_owned() })
    }

    fn check_all(name: &str, parts: &[[Entry; 2]], expect: bool) {
        let found = check(&parts.concat());
        assert_eq!(found.is_empty(), expect, "{name}: {found:?}");
    }

    #[test]
    fn valid_histories_pass() {
        let plain = [read("a", 1, 0), done(1, "a"), read("a", 5, 1), read("b", 3, 0), read("b", 5, 1)];
        check_all("a follower lags and says so", &plain, true);
        let late = [open(1), done(2, "a"), read("a", 5, 2), read("a", 7, 1), done(3, "a"), read("a", 9, 3)];
        check_all("an unknown write comes after a later one", &late, true);
        let mut again = [done(1, "a"), read("a", 5, 1), read("a", 3, 0)].concat();
        again.insert(4, ends("a"));
        assert_eq!(check(&again), [], "a master that was restarted may lag");
        let mut last = [done(1, "a"), read("a", 5, 0)].concat();
        last.insert(1, ends("a"));
        assert_eq!(check(&last), [], "the last word of a master that was killed");
    }

    #[test]
    fn invalid_histories_fail() {
        check_all("an index falls", &[read("a", 5, 0), read("a", 4, 0)], false);
        check_all("one index shows two states", &[done(1, "b"), read("a", 5, 0), read("c", 5, 1)], false);
        check_all("a done write is missing", &[done(1, "a"), read("a", 5, 0)], false);
        let missing = [done(1, "a"), read("a", 5, 1), read("b", 6, 0)];
        check_all("a done write is missing elsewhere, later in the log", &missing, false);
        check_all("newer than the index says", &[read("a", 5, 0), done(1, "a"), read("b", 4, 1)], false);
        check_all("from nowhere", &[read("a", 5, 9)], false);
        let back = [open(1), open(2), read("a", 5, 1), read("a", 6, 2), read("a", 7, 1)];
        check_all("an unknown write happens twice", &back, false);
        let falls = [done(1, "b"), done(2, "b"), read("a", 5, 2), read("a", 6, 1)];
        check_all("a done write is undone", &falls, false);
    }
}
