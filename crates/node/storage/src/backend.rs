//! Interface between the Raft log and the disk.
//!
//! [`SledLog`](crate::SledLog) is the log of a master, and [`MemoryLog`](crate::MemoryLog) is for tests. Both
//! are called only from the storage thread, so the interface is synchronous.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::DiskError;

/// An encoded log entry and its index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Log index.
    pub index: u64,
    /// The entry, encoded by [`encode_entry`](crate::codec::encode_entry).
    pub bytes: Bytes,
}

/// Key of a small value that is stored together with the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum MetaKey {
    /// The vote. Without it a restarted node could vote twice in one term.
    Vote = 1,
    /// The last log id known to be committed. After a restart, the node applies all entries up to it at once.
    Committed = 2,
    /// The last purged log id. Raft needs its term to check the entry before the first stored one.
    Purged = 3,
}

impl MetaKey {
    /// All keys.
    pub const ALL: [Self; 3] = [Self::Vote, Self::Committed, Self::Purged];
}

/// Complete content of a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// The entries that are not purged, sorted by index, without gaps.
    pub records: Vec<Record>,
    /// The small values.
    pub meta: BTreeMap<MetaKey, Bytes>,
}

/// A log on disk.
///
/// Operations take effect in the order of the calls and are durable after the next [`sync`]. A crash before
/// the sync leaves a prefix of them.
///
/// [`sync`]: LogBackend::sync
pub trait LogBackend: Send + 'static {
    /// Reads the complete content. Must be called once, before all other methods.
    fn load(&mut self) -> Result<Loaded, DiskError>;
    /// Appends entries with consecutive indexes that follow the last stored entry.
    fn append(&mut self, records: &[Record]) -> Result<(), DiskError>;
    /// Removes the entries from index `from` on.
    fn truncate(&mut self, from: u64) -> Result<(), DiskError>;
    /// Removes the entries up to and including `upto`. [`housekeep`](LogBackend::housekeep) frees their disk
    /// space.
    fn purge(&mut self, upto: u64) -> Result<(), DiskError>;
    /// Stores a small value.
    fn put_meta(&mut self, key: MetaKey, value: &[u8]) -> Result<(), DiskError>;
    /// Makes all earlier operations durable, so that they survive a crash of the host.
    fn sync(&mut self) -> Result<(), DiskError>;
    /// Frees the disk space of some purged entries. Returns true if more can be freed.
    fn housekeep(&mut self) -> Result<bool, DiskError>;
}
