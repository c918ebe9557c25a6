//! The Raft log in memory, for tests: a reference for [`SledLog`](crate::SledLog), and a disk that never
//! delays a node.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::DiskError;
use crate::backend::{Loaded, LogBackend, MetaKey, Record};

/// A log in memory. Clones share their content, so a restarted node finds its log again. Like a crash of the
/// host, [`load`](LogBackend::load) loses the changes since the last sync.
#[derive(Clone, Default)]
pub struct MemoryLog(Arc<Mutex<Content>>);

#[derive(Default)]
struct Content {
    synced: Loaded,
    unsynced: Vec<Change>,
}

enum Change {
    Append(Vec<Record>),
    Truncate(u64),
    Purge(u64),
    Meta(MetaKey, Bytes),
}

impl Content {
    fn sync(&mut self, changes: usize) {
        let Loaded { records, meta } = &mut self.synced;
        for change in self.unsynced.drain(..changes) {
            let position = |index| records.partition_point(|record| record.index < index);
            match change {
                Change::Append(new) => records.extend(new),
                Change::Truncate(from) => records.truncate(position(from)),
                Change::Purge(upto) => drop(records.drain(..position(upto + 1))),
                Change::Meta(key, value) => drop(meta.insert(key, value)),
            }
        }
    }
}

impl MemoryLog {
    /// Makes the first unsynced changes durable. `choose` gets the number of unsynced changes and returns how
    /// many to keep.
    pub fn sync_some(&self, choose: impl FnOnce(usize) -> usize) {
        let mut content = self.0.lock();
        let changes = choose(content.unsynced.len());
        content.sync(changes);
    }

    fn change(&self, change: Change) -> Result<(), DiskError> {
        self.0.lock().unsynced.push(change);
        Ok(())
    }
}

impl LogBackend for MemoryLog {
    fn load(&mut self) -> Result<Loaded, DiskError> {
        let mut content = self.0.lock();
        content.unsynced.clear();
        Ok(content.synced.clone())
    }

    fn append(&mut self, records: &[Record]) -> Result<(), DiskError> {
        self.change(Change::Append(records.to_vec()))
    }

    fn truncate(&mut self, from: u64) -> Result<(), DiskError> {
        self.change(Change::Truncate(from))
    }

    fn purge(&mut self, upto: u64) -> Result<(), DiskError> {
        self.change(Change::Purge(upto))
    }

    fn put_meta(&mut self, key: MetaKey, value: &[u8]) -> Result<(), DiskError> {
        self.change(Change::Meta(key, Bytes::copy_from_slice(value)))
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.sync_some(|changes| changes);
        Ok(())
    }

    fn housekeep(&mut self) -> Result<bool, DiskError> {
        Ok(false)
    }
}
