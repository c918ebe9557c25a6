//! Records the range of the log and a checksum of all its entries, to detect entries that sled has lost.
//!
//! When its file is damaged, sled can lose pages, and not only the newest ones. The remaining log may be
//! shorter without a gap, or contain an entry that was replaced long ago. Each remaining page is valid, so
//! only a check of the log as a whole detects the damage.
//!
//! The record is written with every sync and before entries are removed. After a crash, sled has a prefix of
//! all operations, so the log reaches at least as far as its newest record.

use std::collections::VecDeque;

use crate::backend::Record;

/// Range and checksums of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogRange {
    /// Index of the first entry.
    pub(super) first: u64,
    /// Index after the last entry. Equal to `first` if the log is empty.
    pub(super) next: u64,
    /// Running checksum of all entries before `first`.
    before: u32,
    /// Running checksum of all entries before `next`.
    sum: u32,
}

impl LogRange {
    /// Returns true if the log was empty or its range is unknown.
    pub(super) fn is_empty(self) -> bool {
        self.first == self.next
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [
            &self.first.to_le_bytes()[..],
            &self.next.to_le_bytes(),
            &self.before.to_le_bytes(),
            &self.sum.to_le_bytes(),
        ]
        .concat()
    }

    /// Decodes a range. Returns `None` if there are too few bytes.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let sum = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        Some(Self { first: number(0)?, next: number(8)?, before: sum(16)?, sum: sum(20)? })
    }
}

/// Running checksum after each entry in the log.
#[derive(Debug, Default)]
pub(super) struct RunningChecksums {
    first: u64,
    before: u32,
    sums: VecDeque<u32>,
}

impl RunningChecksums {
    /// Computes the checksums of `records`, which must be consecutive, and compares them with the recorded
    /// range `recorded`. The error describes the difference.
    pub(super) fn of(records: &[Record], recorded: LogRange) -> Result<Self, String> {
        let mut sums = Self { first: recorded.first, before: recorded.before, sums: VecDeque::new() };
        for record in records {
            if !sums.sums.is_empty() && record.index != sums.next() {
                return Err(format!("entries {} to {} are missing", sums.next(), record.index - 1));
            }
            sums.push(record);
        }

        if !recorded.is_empty() && (sums.first != recorded.first || sums.next() < recorded.next) {
            let left = sums.sums.len();
            let last = recorded.next - 1;
            return Err(format!("expected entries {} to {last}, found only {left}", recorded.first));
        }

        if recorded.is_empty() || sums.up_to(recorded.next) == recorded.sum {
            Ok(sums)
        } else {
            Err(format!("entries {} to {} contain outdated versions", recorded.first, recorded.next - 1))
        }
    }

    fn next(&self) -> u64 {
        self.first + self.sums.len() as u64
    }

    /// Returns the running checksum of all entries before `next`.
    fn up_to(&self, next: u64) -> u32 {
        let last = next.checked_sub(self.first + 1);
        last.and_then(|place| self.sums.get(place as usize).copied()).unwrap_or(self.before)
    }

    pub(super) fn extent(&self) -> LogRange {
        let next = self.next();
        LogRange { first: self.first, next, before: self.before, sum: self.up_to(next) }
    }

    /// Adds the next entry. If the log is empty, the entry may have any index.
    pub(super) fn push(&mut self, record: &Record) {
        if self.sums.is_empty() {
            self.first = record.index;
        }
        self.sums.push_back(crc32c::crc32c_append(self.up_to(self.next()), &record.bytes));
    }

    /// Removes the entries from index `from` on.
    pub(super) fn truncate(&mut self, from: u64) {
        self.sums.truncate(from.saturating_sub(self.first) as usize);
    }

    /// Removes the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: u64) {
        while self.first <= upto
            && let Some(sum) = self.sums.pop_front()
        {
            self.before = sum;
            self.first += 1;
        }

        self.first = self.first.max(upto + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(indexes: impl IntoIterator<Item = u64>) -> Vec<Record> {
        let record = |index: u64| Record { index, bytes: vec![index as u8; 3].into() };
        indexes.into_iter().map(record).collect()
    }

    fn extent(indexes: impl IntoIterator<Item = u64>) -> LogRange {
        RunningChecksums::of(&records(indexes), LogRange::default()).unwrap().extent()
    }

    #[test]
    fn a_log_must_contain_the_recorded_entries() {
        let recorded = extent(3..8);
        for (found, good) in [
            (records(3..8), true),
            (records(3..20), true),
            (records(3..7), false),
            (records(4..8), false),
            (records([3, 4, 6, 7]), false),
            (records([]), false),
        ] {
            assert_eq!(RunningChecksums::of(&found, recorded).is_ok(), good, "{found:?}");
        }
        let mut older = records(3..8);
        older[2].bytes = vec![9; 3].into();
        assert!(RunningChecksums::of(&older, recorded).is_err());
        assert!(
            RunningChecksums::of(&records(5..8), LogRange::default()).is_ok(),
            "an empty log goes on anywhere"
        );
    }

    #[test]
    fn purge_and_truncate_keep_the_checksums_of_the_rest() {
        let mut sums = RunningChecksums::of(&records(0..10), LogRange::default()).unwrap();
        sums.purge(3);
        sums.truncate(8);
        let recorded = sums.extent();
        assert_eq!((recorded.first, recorded.next), (4, 8));
        assert!(RunningChecksums::of(&records(4..8), recorded).is_ok());
        assert!(RunningChecksums::of(&records(4..7), recorded).is_err());
        sums.purge(20);
        assert_eq!((sums.extent().first, sums.extent().next), (21, 21));
        sums.push(&records([21])[0]);
        assert!(RunningChecksums::of(&records([21]), sums.extent()).is_ok());
    }

    #[test]
    fn a_recorded_range_is_decoded_only_as_a_whole() {
        let recorded = extent(3..8);
        assert_eq!(LogRange::decode(&recorded.encode()), Some(recorded));
        assert_eq!(LogRange::decode(&[1, 2]), None);
    }
}
