//! The Raft log as openraft uses it: reads are served from memory, writes go through the storage thread.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use crate::backend::{LogBackend, MetaKey};
use crate::codec::{decode_entry, decode_log_id, decode_vote, encode_log_id, encode_vote, entry_bytes};
use crate::log_thread::{self, Op, QUEUE_OPS, Running, WriteTimes, gone};
use crate::metrics::LogGauges;
use crate::types::{Entry, LogId, Types, Vote};
use crate::{DiskError, Fatal, SledLog};

/// Maximum bytes of entries in one replication request. A single larger entry is sent alone.
pub const REPLICATION_BYTES: u64 = 1 << 20;

/// The Raft log and vote. Cheap to clone; all clones share the same log.
#[derive(Clone)]
pub struct Log {
    shared: Arc<Shared>,
    ops: mpsc::Sender<Op>,
}

struct Shared {
    memory: Mutex<InMemoryLog>,
    gauges: LogGauges,
    times: Arc<Mutex<WriteTimes>>,
    thread: Mutex<Option<Running>>,
}

/// In-memory copy of the log: all entries that are not purged, the vote, and the committed and purged log
/// ids.
#[derive(Default)]
struct InMemoryLog {
    /// The entries, with consecutive indexes.
    entries: VecDeque<Entry>,
    bytes: u64,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
}

impl Log {
    /// Reads the log from `backend` and starts the storage thread. `path` is used only in error messages.
    pub fn open(path: &Path, mut backend: Box<dyn LogBackend>, fatal: Fatal) -> Result<Self, DiskError> {
        let memory = InMemoryLog::load(path, &mut *backend)?;

        let (ops, queue) = mpsc::channel(QUEUE_OPS);
        let times = Arc::<Mutex<WriteTimes>>::default();
        let thread = log_thread::spawn(backend, queue, times.clone(), fatal)
            .map_err(|source| DiskError::io(path, "start the storage thread", source))?;

        let thread = Mutex::new(Some(thread));
        let shared = Shared { memory: Mutex::new(memory), gauges: LogGauges::new(), times, thread };
        let log = Self { shared: Arc::new(shared), ops };
        log.update_gauges();
        Ok(log)
    }

    /// Syncs all pending writes, stops the storage thread and closes the files. Later writes fail.
    pub async fn close(&self) -> io::Result<()> {
        let (done, on_disk) = oneshot::channel();
        self.send(Op::Close(done)).await?;
        on_disk.await.map_err(|_| gone())??;

        let thread = self.shared.thread.lock().take();
        match thread {
            Some(thread) => log_thread::ended(thread).await,
            None => Ok(()),
        }
    }

    /// Total size of the entries in the log, in bytes.
    pub fn bytes(&self) -> u64 {
        self.memory().bytes
    }

    /// Number of entries in the log.
    pub fn entries(&self) -> usize {
        self.memory().entries.len()
    }

    /// Time for which the current write or sync has been running. Zero if there is none.
    pub fn write_duration(&self) -> Duration {
        self.shared.times.lock().busy_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Time that a write takes at present: that of the last synced write, or of the current one if that is
    /// longer. The time that the size of a write explains does not count.
    pub fn write_latency(&self) -> Duration {
        let times = self.shared.times.lock();
        times.last_synced.max(times.latency())
    }

    /// Starts a sync unless a write is running, so that [`Log::write_latency`] gets a new value. Does not
    /// wait.
    pub fn sync_if_idle(&self) {
        if self.shared.times.lock().busy_since.is_none() {
            let (done, _) = oneshot::channel();
            // A full queue has other writes.
            let _ = self.ops.try_send(Op::Sync(done));
        }
    }

    /// Log id of the last entry, which may be purged or not yet on disk. `None` if there never was one.
    pub fn last(&self) -> Option<LogId> {
        let memory = self.memory();
        memory.entries.back().map(|entry| entry.log_id).or(memory.purged)
    }

    /// The stored vote.
    pub fn vote(&self) -> Option<Vote> {
        self.memory().vote
    }

    /// Log id of the last purged entry, or `None` if nothing was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.memory().purged
    }

    /// Index of the last entry that is known to be committed; 0 if there is none.
    pub fn committed_index(&self) -> u64 {
        let memory = self.memory();
        memory.committed.max(memory.purged).map_or(0, |id| id.index)
    }

    /// Log id of the committed entry at `index`, or of the last purged entry if that one is purged. `None` if
    /// the entry is not known to be committed.
    pub fn committed_at(&self, index: u64) -> Option<LogId> {
        let memory = self.memory();
        if let Some(purged) = memory.purged.filter(|purged| index <= purged.index) {
            return Some(purged);
        }

        // While a snapshot is installed, the log can still hold entries that were never committed.
        let id_at = |index: u64| memory.range(index, index + 1).next().map(|entry| entry.log_id);
        let committed = memory.committed?;
        if index > committed.index || id_at(committed.index) != Some(committed) {
            return None;
        }
        id_at(index)
    }

    /// Returns true if nothing was ever stored: no vote and no entry.
    pub fn is_blank(&self) -> bool {
        let memory = self.memory();
        memory.vote.is_none() && memory.entries.is_empty() && memory.purged.is_none()
    }

    /// Total size of the entries after `index`, in bytes.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let memory = self.memory();
        let newest_first = memory.entries.iter().rev();
        newest_first.take_while(|entry| entry.log_id.index > index).map(entry_bytes).sum()
    }

    /// Returns the index up to which the log must be purged so that at most `bytes` remain, or `None` if the
    /// log is already small enough.
    pub fn purge_point(&self, bytes: u64) -> Option<u64> {
        let memory = self.memory();
        let mut remaining = 0;
        for entry in memory.entries.iter().rev() {
            remaining += entry_bytes(entry);
            if remaining > bytes {
                return Some(entry.log_id.index);
            }
        }

        None
    }

    fn memory(&self) -> MutexGuard<'_, InMemoryLog> {
        self.shared.memory.lock()
    }

    /// Returns true if this node has already voted for the same candidate in the same term.
    fn has_voted_for(&self, vote: &Vote) -> bool {
        self.memory().vote.is_some_and(|given| given.leader_id == vote.leader_id)
    }

    fn update_gauges(&self) {
        let memory = self.memory();
        self.shared.gauges.bytes.set(memory.bytes as f64);
        self.shared.gauges.entries.set(memory.entries.len() as f64);
    }

    async fn send(&self, op: Op) -> io::Result<()> {
        self.ops.send(op).await.map_err(|_| gone())
    }

    async fn send_and_wait(&self, op: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Op) -> io::Result<()> {
        let (done, on_disk) = oneshot::channel();
        self.send(op(done)).await?;
        on_disk.await.map_err(|_| gone())?
    }
}

impl InMemoryLog {
    fn load(path: &Path, backend: &mut dyn LogBackend) -> Result<Self, DiskError> {
        let loaded = backend.load()?;
        let corrupt = |error: crate::codec::CodecError| DiskError::corrupt(path, error.to_string());

        let mut memory = Self::default();
        for (key, value) in &loaded.meta {
            match key {
                MetaKey::Vote => memory.vote = Some(decode_vote(value).map_err(corrupt)?),
                MetaKey::Committed => memory.committed = decode_log_id(value).map_err(corrupt)?,
                MetaKey::Purged => memory.purged = decode_log_id(value).map_err(corrupt)?,
            }
        }

        // After a crash, the purged log id can be stored while the purged entries are still on disk. Skip
        // them.
        let first = memory.purged.map_or(0, |id| id.index + 1);
        let mut expected = first;
        for record in loaded.records.iter().skip_while(|record| record.index < first) {
            let entry = decode_entry(&record.bytes).map_err(corrupt)?;
            let index = entry.log_id.index;
            if index != record.index || index != expected {
                let what = format!("found entry {index} in place of entry {expected}");
                return Err(DiskError::corrupt(path, what));
            }

            expected = index + 1;
            memory.push(entry);
        }

        Ok(memory)
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
    }

    fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.log_id.index)
    }

    /// Returns the stored entries with `from <= index < to`.
    fn range(&self, from: u64, to: u64) -> impl Iterator<Item = &Entry> {
        let first = self.first_index().unwrap_or(0);
        let length = self.entries.len();
        let position = |index: u64| (index.saturating_sub(first) as usize).min(length);

        let from = position(from);
        let to = position(to);
        self.entries.range(from.min(to)..to)
    }

    /// Appends entries. Fails if the first index does not directly follow the last stored entry.
    fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        for entry in entries {
            if let Some(last) = self.entries.back()
                && last.log_id.index + 1 != entry.log_id.index
            {
                let text = format!("entry {} does not follow {}", entry.log_id, last.log_id);
                return Err(io::Error::other(text));
            }

            self.push(entry.clone());
        }
        Ok(())
    }

    fn split_off(&mut self, from: u64) -> VecDeque<Entry> {
        let first = self.first_index().unwrap_or(from);
        let keep = (from.saturating_sub(first) as usize).min(self.entries.len());
        let removed = self.entries.split_off(keep);
        self.bytes -= removed.iter().map(entry_bytes).sum::<u64>();
        removed
    }

    fn purge(&mut self, upto: LogId) -> VecDeque<Entry> {
        self.purged = Some(upto);
        let remaining = self.split_off(upto.index + 1);
        self.bytes = remaining.iter().map(entry_bytes).sum();
        std::mem::replace(&mut self.entries, remaining)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };

        Ok(self.memory().range(from, to).cloned().collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.memory().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let memory = self.memory();
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in memory.range(start, end) {
            let size = entry_bytes(entry);
            if bytes > 0 && bytes + size > REPLICATION_BYTES {
                break;
            }

            bytes += size;
            entries.push(entry.clone());
        }

        Ok(entries)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        Ok(LogState { last_purged_log_id: self.purged(), last_log_id: self.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let value = encode_vote(vote);
        if self.has_voted_for(vote) {
            // The vote for this candidate is already on disk, so this node rejects all other candidates of
            // the term. The `committed` flag can wait for the next sync. Syncing now would only delay every
            // election.
            self.send(Op::Meta(MetaKey::Vote, value, None)).await?;
        } else {
            self.send_and_wait(|done| Op::Meta(MetaKey::Vote, value, Some(done))).await?;
        }

        self.memory().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.memory().committed = committed;
        let value = committed.as_ref().map(encode_log_id).unwrap_or_default();
        self.send(Op::Meta(MetaKey::Committed, value, None)).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.memory().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.memory().append(&entries)?;
        self.send(Op::Append(entries, callback)).await?;
        self.update_gauges();
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let removed = self.memory().split_off(from);
        drop(removed);
        self.send_and_wait(|done| Op::Truncate(from, done)).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // Drop the entries after the lock is released: there can be many.
        let purged = self.memory().purge(log_id);
        drop(purged);

        self.update_gauges();
        self.send(Op::Meta(MetaKey::Purged, encode_log_id(&log_id), None)).await?;
        self.send(Op::Purge(log_id.index)).await
    }
}

/// Opens the Raft log of a data directory.
pub fn open_in(folder: &Path, fatal: Fatal) -> Result<Log, DiskError> {
    Log::open(folder, Box::new(SledLog::recover(folder)?), fatal)
}

#[cfg(test)]
mod tests;
