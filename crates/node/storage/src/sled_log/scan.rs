//! Reads the entries of a sled log one key at a time, for the log of a stopped master.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use bytes::Bytes;

use super::{SledLog, as_damage, key, split_key};
use crate::DiskError;
use crate::backend::{MetaKey, Record};

/// Iterates over the entries of a sled log. A damaged key gives an error; the iteration continues with the
/// next key.
pub(crate) struct Scan {
    log: SledLog,
    meta: BTreeMap<MetaKey, Bytes>,
    /// The remaining keys. `None` after sled has panicked while reading them, because it would panic again.
    pairs: Option<sled::Iter>,
    /// Entries of the last key that are not returned yet.
    ready: VecDeque<Record>,
    /// Index of the next expected entry.
    next: u64,
}

impl Scan {
    /// Starts with the chunk that contains the entry `from`, or an earlier one. `shown` replaces the log's
    /// path in error messages.
    pub(crate) fn new(mut log: SledLog, shown: &Path, from: u64) -> Result<Self, DiskError> {
        log.path = shown.to_path_buf();
        let (meta, first) = log.guarded(|log| Ok((log.load_meta()?, begin(log, from)?)))?;
        let pairs = Some(log.log.range(key(first, 0)..));
        Ok(Self { log, meta, pairs, ready: VecDeque::new(), next: from })
    }

    /// The vote and the committed and purged log ids.
    pub(crate) fn meta(&self) -> &BTreeMap<MetaKey, Bytes> {
        &self.meta
    }

    /// Returns an error if the log ends before its recorded end.
    fn missing(&mut self) -> Option<DiskError> {
        let recorded = self.log.recorded.take().filter(|recorded| !recorded.is_empty())?;
        let from = self.next.max(recorded.first);
        (from < recorded.next)
            .then(|| self.log.corrupt(format!("entries {from} to {} are missing", recorded.next - 1)))
    }

    fn load(&mut self, pair: sled::Result<(sled::IVec, sled::IVec)>) -> Result<(), DiskError> {
        let (stored_key, value) = pair.map_err(|error| self.log.error("read", error))?;
        let mut records = Vec::new();
        self.log.load_key(&stored_key, &value, &mut records)?;
        self.ready.extend(records);

        // This data is needed only for writing and would grow with the log.
        self.log.to_delete.clear();
        while self.log.chunks.len() > 1 {
            self.log.chunks.pop_first();
        }

        Ok(())
    }
}

/// Returns the first index of the chunk that contains `from`, or 0 if there is none. Skips parts whose first
/// part is missing.
fn begin(log: &SledLog, from: u64) -> Result<u64, DiskError> {
    for pair in log.log.range(..=key(from, u32::MAX)).rev() {
        let (found, _) = pair.map_err(|error| log.error("read", error))?;
        let found = found.as_ref().try_into().map_err(|_| log.corrupt("a key has the wrong length"))?;
        if let (first, 0) = split_key(&found) {
            return Ok(first);
        }
    }

    Ok(0)
}

impl Iterator for Scan {
    type Item = Result<Record, DiskError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.ready.pop_front() {
                self.next = record.index + 1;
                return Some(Ok(record));
            }

            let mut pairs = self.pairs.take()?;
            let shown = self.log.path.clone();
            let pair = match as_damage(&shown, || Ok(pairs.next())) {
                Ok(Some(pair)) => pair,
                Ok(None) => return self.missing().map(Err),
                Err(error) => return Some(Err(error)),
            };
            self.pairs = Some(pairs);

            if let Err(error) = as_damage(&shown, || self.load(pair)) {
                return Some(Err(error));
            }
        }
    }
}
