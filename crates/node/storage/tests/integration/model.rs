//! Compares the log in sled with the log in memory: after any sequence of operations and reopenings, both
//! must have the same content.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use mesarch_storage::backend::{LogBackend, MetaKey, Record};
use mesarch_storage::{MemoryLog, SledLog};
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<usize>),
    /// Position in the log, as a fraction of 256.
    Truncate(u8),
    Purge(u8),
    Meta(usize, Vec<u8>),
    Sync,
    Housekeep,
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![4 => 0..200usize, 2 => 8_000..8_300usize, 1 => 16_000..40_000usize];
    prop_oneof![
        6 => prop::collection::vec(length, 1..12).prop_map(Step::Append),
        2 => any::<u8>().prop_map(Step::Truncate),
        2 => any::<u8>().prop_map(Step::Purge),
        2 => (0..3usize, prop::collection::vec(any::<u8>(), 0..20)).prop_map(|(key, value)| Step::Meta(key, value)),
        2 => Just(Step::Sync),
        1 => Just(Step::Housekeep),
        2 => Just(Step::Reopen),
    ]
}

/// The range of the log, used to generate only valid calls.
#[derive(Default)]
struct Model {
    first: u64,
    next: u64,
    fill: u8,
}

impl Model {
    fn records(&mut self, lengths: &[usize]) -> Vec<Record> {
        let make = |&length: &usize| {
            self.fill = self.fill.wrapping_add(1);
            let record = Record { index: self.next, bytes: Bytes::from(vec![self.fill; length]) };
            self.next += 1;
            record
        };
        lengths.iter().map(make).collect()
    }

    fn at(&self, fraction: u8) -> u64 {
        self.first + (self.next - self.first) * u64::from(fraction) / 256
    }
}

fn apply(log: &mut dyn LogBackend, step: &Step, records: &[Record], at: u64) {
    match step {
        Step::Append(_) => log.append(records).unwrap(),
        Step::Truncate(_) => log.truncate(at).unwrap(),
        Step::Purge(_) => log.purge(at).unwrap(),
        Step::Meta(key, value) => log.put_meta(MetaKey::ALL[*key], value).unwrap(),
        Step::Sync | Step::Reopen => log.sync().unwrap(),
        Step::Housekeep => while log.housekeep().unwrap() {},
    }
}

/// Tests entry sizes around each limit: a sled chunk and its parts, sled's limit for inline values, a group
/// of the storage thread, a segment of sled's file, and the largest entry that a master writes.
#[test]
#[ignore = "slow"]
fn entries_of_all_boundary_sizes_are_restored() {
    let chunk = mesarch_storage::sled_log::CHUNK_BYTES;
    let boundaries = [chunk, 2 * chunk, 100 * chunk, 256 << 10, 4 << 20, 16 << 20, 32 << 20];
    let lengths = boundaries.into_iter().flat_map(|boundary| [boundary - 9, boundary, boundary + 9]);
    let dir = tempfile::tempdir().unwrap();
    let mut log = SledLog::open(dir.path()).unwrap();
    let mut model = Model::default();
    let mut expected = Vec::new();
    for length in lengths {
        // Surround the entry with two small ones, which must be neither lost nor duplicated.
        let records = model.records(&[3, length, 3]);
        log.append(&records).unwrap();
        log.sync().unwrap();
        expected.extend(records);
    }
    drop(log);
    let mut log = SledLog::open(dir.path()).unwrap();
    assert!(log.load().unwrap().records == expected);
    // Truncate the largest entry and write another one in its place.
    let longest = model.next - 2;
    (model.next, expected) = (longest, expected[..longest as usize].to_vec());
    let instead = model.records(&[20 << 10]);
    log.truncate(longest).unwrap();
    log.append(&instead).unwrap();
    log.sync().unwrap();
    expected.extend(instead);
    drop(log);
    assert!(SledLog::open(dir.path()).unwrap().load().unwrap().records == expected);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_give_equal_logs(steps in prop::collection::vec(step(), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let mut memory = MemoryLog::default();
        let open = |memory: &mut MemoryLog| {
            let mut sled = SledLog::open(dir.path()).unwrap();
            assert_eq!(sled.load().unwrap(), memory.load().unwrap());
            sled
        };
        let mut model = Model::default();
        let mut sled = open(&mut memory);
        for step in steps.iter().chain([&Step::Reopen]) {
            let mut records = Vec::new();
            let mut at = 0;
            match step {
                Step::Append(lengths) => records = model.records(lengths),
                Step::Truncate(fraction) => {
                    at = model.at(*fraction);
                    model.next = at;
                }
                Step::Purge(_) if model.next == model.first => continue,
                Step::Purge(fraction) => {
                    at = model.at(*fraction);
                    model.first = at + 1;
                }
                _ => {}
            }
            apply(&mut sled, step, &records, at);
            apply(&mut memory, step, &records, at);
            if matches!(step, Step::Reopen) {
                drop(sled);
                sled = open(&mut memory);
            }
        }
    }
}
