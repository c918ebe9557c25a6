//! The storage thread writes the Raft log with group commit.
//!
//! All queued operations are written together, synced once, and only then acknowledged. With a sync time of
//! 0.2 ms this allows 100,000 commands per second. Votes and truncations use the same queue as appends, so
//! all writes keep their order.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use mesarch_fault_injection::{Fault, on};
use mesarch_types::with_causes;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::backend::{LogBackend, MetaKey, Record};
use crate::codec::{encode_entry, entry_bytes};
use crate::metrics::LogMetrics;
use crate::types::{Entry, Types};
use crate::{DiskError, Fatal};

/// Maximum number of operations in the queue of the storage thread. Further operations wait in Raft.
pub(crate) const QUEUE_OPS: usize = 1024;
/// A group is closed when its entries reach this size, in bytes.
const GROUP_BYTES: usize = 4 << 20;
/// Minimum throughput that is assumed for a healthy disk, in bytes per second.
const WRITE_RATE: u64 = 4 << 20;
/// A sync that takes longer than this is logged as a warning.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// Maximum number of records that [`Fault::AckBeforeSync`] holds back.
const UNWRITTEN_MAX: usize = 64;

/// Receives the result when an operation is on disk.
pub(crate) type SyncCallback = oneshot::Sender<io::Result<()>>;

/// Durations of the storage thread's writes.
#[derive(Default)]
pub(crate) struct WriteTimes {
    /// Start of the current write; `None` while the thread is idle.
    pub(crate) busy_since: Option<tokio::time::Instant>,
    /// Size of the entries in the current write.
    bytes: usize,
    /// [Latency](Self::latency) of the last write that ended with a sync.
    pub(crate) last_synced: Duration,
}

impl WriteTimes {
    /// Returns the duration of the current write, without the time that its size explains.
    pub(crate) fn latency(&self) -> Duration {
        let transfer = Duration::from_millis(self.bytes as u64 * 1000 / WRITE_RATE);
        self.busy_since.map_or(Duration::ZERO, |since| since.elapsed().saturating_sub(transfer))
    }
}

/// An operation on the log.
pub(crate) enum Op {
    Append(Vec<Entry>, IOFlushed<Types>),
    Meta(MetaKey, Vec<u8>, Option<SyncCallback>),
    Truncate(u64, SyncCallback),
    Purge(u64),
    Sync(SyncCallback),
    /// Syncs all pending writes and stops the thread.
    Close(SyncCallback),
}

/// Handle of the storage thread.
#[cfg(not(feature = "turmoil"))]
pub(crate) type Running = thread::JoinHandle<()>;
/// Handle of the task that replaces the storage thread in a simulated network, where a real thread would
/// continue while virtual time stands still.
#[cfg(feature = "turmoil")]
pub(crate) type Running = tokio::task::JoinHandle<()>;

/// Virtual duration of a sync, so that a simulated crash can happen before the sync ends.
#[cfg(feature = "turmoil")]
const SIMULATED_SYNC: Duration = Duration::from_millis(1);

/// Starts the storage thread. The thread ends after [`Op::Close`] or when all senders of the queue are
/// dropped.
pub(crate) fn spawn(
    backend: Box<dyn LogBackend>,
    queue: mpsc::Receiver<Op>,
    times: Arc<Mutex<WriteTimes>>,
    fatal: Fatal,
) -> io::Result<Running> {
    let metrics = LogMetrics::new();
    let group = SyncBatch::default();
    let unwritten = Vec::new();
    let worker = Worker { backend, queue, times, fatal, metrics, failed: None, group, unwritten };

    #[cfg(not(feature = "turmoil"))]
    {
        thread::Builder::new().name("raft-log".into()).spawn(move || worker.run())
    }
    #[cfg(feature = "turmoil")]
    {
        Ok(tokio::spawn(worker.run()))
    }
}

/// Waits until the storage thread has ended.
///
/// # Errors
/// Fails if the thread panicked.
pub(crate) async fn ended(running: Running) -> io::Result<()> {
    #[cfg(not(feature = "turmoil"))]
    let ended = tokio::task::spawn_blocking(move || running.join()).await.map_err(io::Error::other)?;
    #[cfg(feature = "turmoil")]
    let ended = running.await;
    ended.map_err(|_| gone())
}

/// The error for operations that are sent after the storage thread has ended.
pub(crate) fn gone() -> io::Error {
    io::Error::other("the storage thread has ended")
}

/// Operations since the last sync, and the callers that wait for the sync.
#[derive(Default)]
struct SyncBatch {
    records: Vec<Record>,
    bytes: usize,
    entries: usize,
    flushed: Vec<IOFlushed<Types>>,
    done: Vec<SyncCallback>,
    close: bool,
}

struct Worker {
    backend: Box<dyn LogBackend>,
    queue: mpsc::Receiver<Op>,
    times: Arc<Mutex<WriteTimes>>,
    fatal: Fatal,
    metrics: LogMetrics,
    /// The first write error. Nothing is written after an error, so that the disk holds a prefix of the log.
    failed: Option<Arc<DiskError>>,
    group: SyncBatch,
    /// Records that [`Fault::AckBeforeSync`] holds back. They are lost when the process ends.
    unwritten: Vec<Record>,
}

/// Reports a panic of the storage thread. Otherwise the node would wait forever for acknowledgements.
struct PanicGuard(Fatal);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.report("the storage thread panicked");
        }
    }
}

impl Worker {
    #[cfg(not(feature = "turmoil"))]
    fn run(mut self) {
        let _guard = PanicGuard(self.fatal.clone());
        while let Some(op) = self.queue.blocking_recv() {
            self.fill_group(op);
            if self.finish_group() {
                break;
            }
        }
    }

    #[cfg(feature = "turmoil")]
    async fn run(mut self) {
        let _guard = PanicGuard(self.fatal.clone());
        while let Some(op) = self.queue.recv().await {
            self.fill_group(op);
            tokio::time::sleep(SIMULATED_SYNC).await;
            if self.finish_group() {
                break;
            }
        }
    }

    /// Syncs the group and notifies its callers. Returns true if this was the last group.
    fn finish_group(&mut self) -> bool {
        let close = self.group.close;
        self.commit_group();
        if !close {
            self.housekeep_while_idle();
        }

        self.times.lock().busy_since = None;
        close
    }

    fn begin_write(&self) {
        let mut times = self.times.lock();
        times.busy_since = Some(tokio::time::Instant::now());
        times.bytes = 0;
    }

    fn fill_group(&mut self, first: Op) {
        self.begin_write();
        self.group.records.append(&mut self.unwritten);

        let mut next = Some(first);
        while let Some(op) = next {
            let result = self.add_to_group(op);
            self.record_failure(result);

            let is_full = self.group.close || self.group.bytes >= GROUP_BYTES;
            next = if is_full { None } else { self.queue.try_recv().ok() };
        }

        // Injected fault: acknowledge records that are not on disk. A process crash then loses them, as a
        // host crash would.
        if on(Fault::AckBeforeSync) && !self.group.close {
            self.keep_unwritten();
        }

        let result = self.write_records();
        self.record_failure(result);
    }

    fn keep_unwritten(&mut self) {
        if self.group.records.len() <= UNWRITTEN_MAX {
            self.unwritten = std::mem::take(&mut self.group.records);
        }
    }

    fn add_to_group(&mut self, op: Op) -> Result<(), DiskError> {
        match op {
            Op::Append(entries, flushed) => {
                self.add_entries(&entries);
                self.group.flushed.push(flushed);
                Ok(())
            }
            // Injected fault, continued: do not store the committed log id, because the entries may not be on
            // disk.
            Op::Meta(MetaKey::Committed, _, done) if on(Fault::AckBeforeSync) => {
                self.group.done.extend(done);
                Ok(())
            }
            Op::Meta(key, value, done) => {
                self.group.done.extend(done);
                // Injected fault: acknowledge a vote without storing it.
                if on(Fault::VoteUnsaved) && key == MetaKey::Vote {
                    return Ok(());
                }

                self.write_in_order(|backend| backend.put_meta(key, &value))
            }
            Op::Truncate(from, done) => {
                self.group.done.push(done);
                self.write_in_order(|backend| backend.truncate(from))
            }
            Op::Purge(upto) => self.write_in_order(|backend| backend.purge(upto)),
            Op::Sync(done) => {
                self.group.done.push(done);
                Ok(())
            }
            Op::Close(done) => {
                self.group.done.push(done);
                self.group.close = true;
                Ok(())
            }
        }
    }

    fn add_entries(&mut self, entries: &[Entry]) {
        self.times.lock().bytes += entries.iter().map(entry_bytes).sum::<u64>() as usize;

        for entry in entries {
            let bytes = encode_entry(entry);
            self.group.bytes += bytes.len();
            self.group.records.push(Record { index: entry.log_id.index, bytes: bytes.into() });
        }
        self.group.entries += entries.len();
    }

    /// Runs `write` after all appends that were queued before it.
    fn write_in_order(
        &mut self,
        write: impl FnOnce(&mut dyn LogBackend) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.write_records()?;
        if self.failed.is_some() { Ok(()) } else { write(&mut *self.backend) }
    }

    fn write_records(&mut self) -> Result<(), DiskError> {
        let records = std::mem::take(&mut self.group.records);
        if records.is_empty() || self.failed.is_some() {
            return Ok(());
        }

        self.backend.append(&records)
    }

    fn record_failure(&mut self, result: Result<(), DiskError>) {
        if let Err(error) = result
            && self.failed.is_none()
        {
            self.fatal.report(format_args!("the Raft log cannot be written: {}", with_causes(&error)));
            self.failed = Some(Arc::new(error));
        }
    }

    fn commit_group(&mut self) {
        let group = std::mem::take(&mut self.group);
        let has_waiters = !group.flushed.is_empty() || !group.done.is_empty();
        if has_waiters && self.failed.is_none() {
            let started = Instant::now();
            let result = self.backend.sync();
            self.record_failure(result);
            self.measure(&group, started.elapsed());

            let mut times = self.times.lock();
            times.last_synced = times.latency();
        }

        for flushed in group.flushed {
            flushed.io_completed(self.outcome());
        }
        for done in group.done {
            // The waiting task may have been cancelled. The operation has still happened.
            let _ = done.send(self.outcome());
        }
    }

    fn measure(&self, group: &SyncBatch, took: Duration) {
        self.metrics.sync_seconds.record(took);
        self.metrics.sync_entries.record(group.entries as f64);
        self.metrics.appended_bytes.increment(group.bytes as u64);
        if took > SLOW_SYNC {
            let ms = took.as_millis();
            tracing::warn!(ms, entries = group.entries, "slow disk: one sync of the Raft log took long");
        }
    }

    fn outcome(&self) -> io::Result<()> {
        match &self.failed {
            None => Ok(()),
            Some(error) => Err(io::Error::other(error.clone())),
        }
    }

    fn housekeep_while_idle(&mut self) {
        while self.failed.is_none() && self.queue.is_empty() {
            self.begin_write();
            match self.backend.housekeep() {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => self.record_failure(Err(error)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_write_may_take_longer() {
        let busy_since = Some(tokio::time::Instant::now() - Duration::from_secs(3));
        let latency = |bytes| WriteTimes { busy_since, bytes, ..WriteTimes::default() }.latency();
        assert!(latency(100) >= Duration::from_secs(3));
        assert_eq!(latency(400 << 20), Duration::ZERO);
    }
}
