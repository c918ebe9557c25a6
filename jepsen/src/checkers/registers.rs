//! Checks every register in a history for linearizability.

use std::collections::BTreeMap;

use crate::{
    checkers::{
        Anomaly, Promise,
        linearizability::{self, CONFIGURATIONS_MAX, Linearizability, Operation},
    },
    history::{Entry, Event, Kind, Op, ReadResult},
};

pub(crate) struct RegisterResults {
    pub(crate) anomalies: Vec<Anomaly>,
    /// Registers whose search exceeded the limit.
    pub(crate) undecided: Vec<String>,
    pub(crate) registers: usize,
}

/// Checks every register.
pub(crate) fn check(entries: &[Entry]) -> RegisterResults {
    let registers = operations(entries);
    let mut found =
        RegisterResults { anomalies: Vec::new(), undecided: Vec::new(), registers: registers.len() };

    for (key, operations) in registers {
        match linearizability::check_register(&operations, CONFIGURATIONS_MAX) {
            Linearizability::Linearizable => {}
            Linearizability::Undecided => found.undecided.push(key.to_owned()),
            Linearizability::Not(index) => {
                let Operation { op, begun, ended } = operations[index];
                let seen = format!(
                    "no order of operations explains {op:?}, which started at {begun} ns and ended at {} ns",
                    ended.unwrap_or_default()
                );
                let promise = Promise::Linearizable;
                let about = key.to_owned();
                found.anomalies.push(Anomaly { promise, about, seen });
            }
        }
    }

    found
}

/// Groups the operations by register. Failed operations and reads without an answer are omitted, because they
/// prove nothing.
fn operations(entries: &[Entry]) -> BTreeMap<&str, Vec<Operation>> {
    let mut open: BTreeMap<u32, (&str, Operation)> = BTreeMap::new();
    let mut registers: BTreeMap<&str, Vec<Operation>> = BTreeMap::new();
    for entry in entries {
        let Event::Register { key, op, .. } = &entry.event else { continue };
        let ended = match entry.kind {
            Kind::Invoke => {
                let begun = entry.at.as_nanos();
                open.insert(entry.process, (key, Operation { op: *op, begun, ended: None }));
                continue;
            }
            Kind::Ok => Some(entry.at.as_nanos()),
            Kind::Unknown | Kind::Info => None,
            Kind::Fail => {
                open.remove(&entry.process);
                continue;
            }
        };
        if let Some((key, begun)) = open.remove(&entry.process) {
            registers.entry(key).or_default().push(Operation { op: *op, ended, ..begun });
        }
    }

    // Operations that are still open at the end have an unknown outcome too.
    for (key, operation) in open.into_values() {
        registers.entry(key).or_default().push(operation);
    }

    for operations in registers.values_mut() {
        operations.retain(|operation| operation.op != Op::Read(ReadResult::Unread));
    }
    registers
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn entry(at: u64, process: u32, kind: Kind, op: Op) -> Entry {
        let event = Event::Register { key: "w".to_owned(), op, by: String::new() };
        Entry { at: Duration::from_millis(at), process, kind, event }
    }

    fn whole(at: u64, op: Op, kind: Kind) -> [Entry; 2] {
        let asked = if matches!(op, Op::Read(_)) { Op::Read(ReadResult::Unread) } else { op };
        [entry(at, 1, Kind::Invoke, asked), entry(at + 1, 1, kind, op)]
    }

    #[test]
    fn outcomes_have_the_documented_meaning() {
        let read = |at, seen| whole(at, Op::Read(seen), Kind::Ok);
        let check_all = |parts: &[[Entry; 2]], anomalies| {
            let found = check(&parts.concat());
            assert_eq!((found.anomalies.len(), found.registers), (anomalies, 1), "{:?}", found.anomalies);
            assert!(found.undecided.is_empty());
        };
        let write = |at, value, kind| whole(at, Op::Write(value), kind);
        check_all(&[write(0, 1, Kind::Ok), read(2, ReadResult::Holds(1))], 0);
        check_all(&[write(0, 1, Kind::Ok), read(2, ReadResult::Absent)], 1);
        check_all(
            &[write(0, 1, Kind::Unknown), read(2, ReadResult::Absent), read(4, ReadResult::Holds(1))],
            0,
        );
        check_all(&[write(0, 1, Kind::Fail), read(2, ReadResult::Absent)], 0);
        check_all(&[write(0, 1, Kind::Fail), read(2, ReadResult::Holds(1))], 1);
    }
}
