//! Queue of commands that wait to be packed into log entries, in order of arrival. The number of commands and
//! their size are limited.
//!
//! Each entry costs a disk write, a sync and two messages, regardless of its size. It also publishes a new
//! state, and the next entry copies the parts of this state that it changes. Waking the proposer costs about
//! as much as packing a command. Two rules therefore reduce the number of entries and wake-ups:
//!
//! - A *deferrable* command, for which no caller waits, does not cause an entry by itself.
//! - While entries are in flight, a few commands do not cause another entry; see [`BatchThreshold`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::ProposalError;
use crate::handle::ProposeOptions;
use crate::pending_proposals::Reply;

/// A command with its options and the channel for its outcome.
pub(crate) struct Queued<O> {
    pub(crate) term: u64,
    pub(crate) command: Bytes,
    pub(crate) reply: Reply<O>,
    pub(crate) options: ProposeOptions,
}

/// Condition under which queued commands are packed into an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchThreshold {
    /// At least one command is urgent, or a deferrable command has waited for the maximum time.
    AnyDue,
    /// The queued commands fill an entry. The proposer uses this threshold while entries are in flight: the
    /// next entry then also contains the commands that arrive until one of these entries is done.
    FullEntry,
}

/// Limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimits {
    /// Maximum number of queued commands.
    pub(crate) commands: usize,
    /// Maximum size in bytes of all commands that are queued or in flight in Raft.
    pub(crate) bytes: usize,
    /// Number of commands that fill an entry.
    pub(crate) enough: usize,
    /// Size of the commands in bytes that fills an entry.
    pub(crate) enough_bytes: usize,
    /// Maximum time that a deferrable command waits for further commands.
    pub(crate) batch_delay: Duration,
}

/// A queue of commands; see the module documentation.
pub(crate) struct Queue<O> {
    waiting: Mutex<Waiting<O>>,
    /// Wakes the proposer when it has to check the queue.
    news: Notify,
    slots: Arc<Semaphore>,
    room: Arc<Semaphore>,
    bounds: QueueLimits,
}

struct Waiting<O> {
    commands: VecDeque<QueuedProposal<O>>,
    /// Total size of the queued commands in bytes.
    bytes: usize,
    /// The threshold that the proposer currently uses.
    wanted: BatchThreshold,
    /// Number of queued commands that are not deferrable.
    urgent: usize,
    /// True after the proposer has ended. New commands are then refused.
    closed: bool,
}

struct QueuedProposal<O> {
    command: Queued<O>,
    room: OwnedSemaphorePermit,
    /// End of the maximum wait of a deferrable command; `None` for an urgent command.
    due: Option<Instant>,
}

/// Reserved space in a queue for one command of a certain size.
pub(crate) struct QueuePermit<'a, O> {
    queue: &'a Queue<O>,
    slot: OwnedSemaphorePermit,
    room: OwnedSemaphorePermit,
}

/// Commands taken from the queue for one entry, in order. Empty if the threshold is not reached.
pub(crate) struct Batch<O> {
    pub(crate) commands: Vec<Queued<O>>,
    /// Permits for the bytes of all commands. Dropped when Raft is done with the entry.
    pub(crate) room: Option<OwnedSemaphorePermit>,
}

impl<O> Queue<O> {
    /// Creates an empty queue.
    pub(crate) fn new(bounds: QueueLimits) -> Self {
        Self {
            waiting: Mutex::new(Waiting {
                commands: VecDeque::new(),
                bytes: 0,
                wanted: BatchThreshold::AnyDue,
                urgent: 0,
                closed: false,
            }),
            news: Notify::new(),
            slots: Arc::new(Semaphore::new(bounds.commands)),
            room: Arc::new(Semaphore::new(bounds.bytes)),
            bounds,
        }
    }

    /// Waits for space for a command of `bytes` bytes. Returns an error after the queue was closed.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<QueuePermit<'_, O>, AcquireError> {
        let bytes = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
        let room = self.room.clone().acquire_many_owned(bytes).await?;
        let slot = self.slots.clone().acquire_owned().await?;
        Ok(QueuePermit { queue: self, slot, room })
    }

    /// Waits until the queue reaches the threshold `wanted`. Cancel-safe.
    pub(crate) async fn batch_ready(&self, wanted: BatchThreshold) {
        loop {
            let news = self.news.notified();
            let due = {
                let mut waiting = self.waiting.lock();
                waiting.wanted = wanted;
                if waiting.is_batch_ready(Instant::now(), wanted, &self.bounds) {
                    return;
                }
                if wanted == BatchThreshold::AnyDue { waiting.due() } else { None }
            };
            match due {
                // The queue becomes ready when this time is reached. The next iteration checks it.
                Some(due) => drop(timeout_at(due, news).await),
                None => news.await,
            }
        }
    }

    /// Takes commands of one term from the front of the queue, if the queue has reached the threshold
    /// `wanted`.
    ///
    /// `fits` decides whether to take another command. Its arguments are the number of commands taken so far,
    /// and their size in bytes including the next command.
    pub(crate) fn take(&self, wanted: BatchThreshold, fits: impl Fn(usize, usize) -> bool) -> Batch<O> {
        let mut batch = Batch { commands: Vec::new(), room: None };
        let mut waiting = self.waiting.lock();
        if !waiting.is_batch_ready(Instant::now(), wanted, &self.bounds) {
            return batch;
        }
        let mut bytes = 0;
        while let Some(next) = waiting.commands.front() {
            bytes += next.command.command.len();
            let other_term = batch.commands.first().is_some_and(|first| first.term != next.command.term);
            if other_term || !fits(batch.commands.len(), bytes) {
                break;
            }
            let Some(QueuedProposal { command, room, .. }) = waiting.pop() else { break };
            batch.commands.push(command);
            match &mut batch.room {
                Some(rooms) => rooms.merge(room),
                None => batch.room = Some(room),
            }
        }
        drop(waiting);
        self.slots.add_permits(batch.commands.len());
        batch
    }

    /// Makes all queued commands urgent, because a caller now waits for one of them.
    pub(crate) fn flush_batch(&self) {
        let mut waiting = self.waiting.lock();
        waiting.flush_batch();
        drop(waiting);
        self.news.notify_one();
    }

    /// Closes the queue. Queued commands, and all later ones, are refused as not committed.
    pub(crate) fn close(&self) {
        self.slots.close();
        self.room.close();
        let mut waiting = self.waiting.lock();
        waiting.closed = true;
        for proposal in std::mem::take(&mut waiting.commands) {
            proposal.refuse();
        }
        (waiting.bytes, waiting.urgent) = (0, 0);
    }
}

impl<O> QueuedProposal<O> {
    /// Reports that the command was not committed, because Raft never received it. The receiver may already
    /// be dropped.
    fn refuse(self) {
        drop(self.command.reply.send(Err(ProposalError::NotCommitted)));
    }
}

impl<O> Waiting<O> {
    /// Returns true if the queue has reached the threshold `wanted`. An urgent command also releases the
    /// deferrable commands before it, because the order must not change.
    fn is_batch_ready(&self, now: Instant, wanted: BatchThreshold, bounds: &QueueLimits) -> bool {
        let is_any_due = || self.urgent > 0 || self.due().is_some_and(|due| due <= now);
        self.fills_entry(bounds) || (wanted == BatchThreshold::AnyDue && is_any_due())
    }

    fn fills_entry(&self, bounds: &QueueLimits) -> bool {
        self.commands.len() >= bounds.enough || self.bytes >= bounds.enough_bytes
    }

    /// Returns the time at which the first command has waited for the maximum time; `None` if that command is
    /// urgent.
    fn due(&self) -> Option<Instant> {
        self.commands.front().and_then(|held| held.due)
    }

    fn push(&mut self, held: QueuedProposal<O>) {
        if self.closed {
            return held.refuse();
        }
        self.urgent += usize::from(held.due.is_none());
        self.bytes += held.command.command.len();
        self.commands.push_back(held);
    }

    fn flush_batch(&mut self) {
        for proposal in &mut self.commands {
            proposal.due = None;
        }
        self.urgent = self.commands.len();
    }

    fn pop(&mut self) -> Option<QueuedProposal<O>> {
        let held = self.commands.pop_front()?;
        self.urgent -= usize::from(held.due.is_none());
        self.bytes -= held.command.command.len();
        Some(held)
    }
}

impl<O> QueuePermit<'_, O> {
    /// Adds `command` to the queue. Wakes the proposer if it can pack an entry now, or if it has to start a
    /// timer for a deferrable command.
    pub(crate) fn put(self, command: Queued<O>) {
        let Self { queue, slot, room } = self;
        // `take` returns this permit when it removes the command.
        slot.forget();
        let due = command.options.can_wait.then(|| Instant::now() + queue.bounds.batch_delay);
        let must_notify = {
            let mut waiting = queue.waiting.lock();
            let filled_entry = waiting.fills_entry(&queue.bounds);
            waiting.push(QueuedProposal { command, room, due });
            let is_news =
                waiting.wanted == BatchThreshold::AnyDue && (due.is_none() || waiting.commands.len() == 1);
            is_news || (!filled_entry && waiting.fills_entry(&queue.bounds))
        };
        if must_notify {
            queue.news.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    /// A duration longer than any test.
    const LONG: Duration = Duration::from_secs(3600);
    const BOUNDS: QueueLimits =
        QueueLimits { commands: 4, bytes: 100, enough: 3, enough_bytes: 80, batch_delay: LONG };

    fn queue() -> Queue<()> {
        Queue::new(BOUNDS)
    }

    fn command(term: u64, bytes: usize, can_wait: bool) -> Queued<()> {
        let options = ProposeOptions { can_wait, ..ProposeOptions::default() };
        Queued { term, command: vec![0; bytes].into(), reply: oneshot::channel().0, options }
    }

    fn put(queue: &Queue<()>, command: Queued<()>) {
        let slot = queue.reserve(command.command.len()).now_or_never();
        slot.expect("there is a place").expect("open").put(command);
    }

    fn is_batch_ready(queue: &Queue<()>) -> bool {
        queue.batch_ready(BatchThreshold::AnyDue).now_or_never().is_some()
    }

    fn taken(queue: &Queue<()>) -> Vec<u64> {
        queue.take(BatchThreshold::AnyDue, |_, _| true).commands.iter().map(|command| command.term).collect()
    }

    #[tokio::test]
    async fn delayable_commands_wait_for_an_urgent_one_or_a_full_batch() {
        for (can_wait, batch_ready) in [
            (&[][..], false),
            (&[true], false),
            (&[true, true], false),
            (&[false], true),
            (&[true, false], true),
            (&[true, true, true], true),
        ] {
            let queue = queue();
            for can_wait in can_wait.iter() {
                put(&queue, command(1, 1, *can_wait));
            }
            assert_eq!(is_batch_ready(&queue), batch_ready, "{can_wait:?}");
            assert_eq!(taken(&queue).len(), if batch_ready { can_wait.len() } else { 0 }, "{can_wait:?}");
        }
    }

    #[tokio::test]
    async fn only_large_batches_are_sent_while_entries_are_in_flight() {
        for (lengths, fills_entry) in [
            (&[][..], false),
            (&[1, 1], false),
            (&[1, 1, 1], true),
            (&[79], false),
            (&[40, 40], true),
            (&[1, 79], true),
        ] {
            let queue = Arc::new(queue());
            let waits = tokio::spawn({
                let queue = queue.clone();
                async move { queue.batch_ready(BatchThreshold::FullEntry).await }
            });
            // The test runtime has one thread: the task runs until it waits, and runs again after a
            // notification.
            tokio::task::yield_now().await;
            for bytes in lengths.iter() {
                put(&queue, command(1, *bytes, false));
            }
            tokio::task::yield_now().await;
            assert_eq!(waits.is_finished(), fills_entry, "{lengths:?}");
            waits.abort();
            assert_eq!(
                queue.take(BatchThreshold::FullEntry, |_, _| true).commands.is_empty(),
                !fills_entry,
                "{lengths:?}"
            );
            assert_eq!(taken(&queue).len(), if fills_entry { 0 } else { lengths.len() }, "{lengths:?}");
        }
    }

    #[tokio::test]
    async fn hurrying_flushes_only_commands_already_in_the_queue() {
        let queue = queue();
        put(&queue, command(1, 1, true));
        queue.flush_batch();
        assert!(is_batch_ready(&queue));
        assert_eq!(taken(&queue), [1]);
        put(&queue, command(1, 1, true));
        assert!(!is_batch_ready(&queue));
    }

    #[tokio::test]
    async fn waiting_commands_are_released_after_the_timeout() {
        let batch_delay = Duration::from_millis(20);
        let queue = Arc::new(Queue::new(QueueLimits { batch_delay, ..BOUNDS }));
        let waits = tokio::spawn({
            let queue = queue.clone();
            async move { queue.batch_ready(BatchThreshold::AnyDue).await }
        });
        let began = Instant::now();
        put(&queue, command(1, 1, true));
        tokio::time::timeout(Duration::from_secs(10), waits).await.expect("in time").expect("no panic");
        assert!(began.elapsed() >= batch_delay);
        assert_eq!(taken(&queue), [1]);
        assert!(!is_batch_ready(&queue));
    }

    #[tokio::test]
    async fn a_batch_has_one_term_and_a_maximum_size() {
        let queue = queue();
        for term in [1, 1, 2, 2] {
            put(&queue, command(term, 1, false));
        }
        assert_eq!(taken(&queue), [1, 1]);
        assert_eq!(queue.take(BatchThreshold::AnyDue, |packed, _| packed == 0).commands.len(), 1);
        assert_eq!(taken(&queue), [2]);
        assert!(taken(&queue).is_empty());
    }

    #[tokio::test]
    async fn queue_slots_are_freed_on_take_and_bytes_on_append() {
        let queue = queue();
        for _ in 0..BOUNDS.commands {
            put(&queue, command(1, 25, false));
        }
        assert!(queue.reserve(1).now_or_never().is_none(), "full by number and by bytes");
        let batch = queue.take(BatchThreshold::AnyDue, |packed, _| packed < 2);
        assert!(queue.reserve(1).now_or_never().is_none(), "full by bytes");
        drop(batch);
        assert!(queue.reserve(50).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_closed_queue_rejects_new_and_waiting_commands() {
        let queue = queue();
        let (reply, outcome) = oneshot::channel();
        put(&queue, Queued { reply, ..command(1, 1, true) });
        let (late_reply, late_outcome) = oneshot::channel();
        let late = queue.reserve(1).await.expect("open");
        queue.close();
        assert!(queue.reserve(1).await.is_err());
        assert_eq!(outcome.await, Ok(Err(ProposalError::NotCommitted)));
        late.put(Queued { reply: late_reply, ..command(1, 1, false) });
        let late = late_outcome.await;
        assert_eq!(late, Ok(Err(ProposalError::NotCommitted)), "though its place is older than the end");
    }
}
