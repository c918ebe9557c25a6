//! Event streams of subscribed schedulers: bounded queues between the effects task and the transports.
//!
//! A stream knows no connection. It lasts as long as its [`EventReceiver`], which a transport may carry over
//! any connection.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mesarch_http_server::Caller;
use mesarch_proto::mesos::v1::scheduler::Event;
use mesarch_state::{Effect, command::OutboxPosition, effect::FAILED_OVER};
use mesarch_types::{Epoch, FrameworkId, Role, StreamId};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    leader::{
        LeaderHandle, LeaderInput, PendingProposal, SharedProposal,
        event_queue::{EventEncoding, PushResult, Queue, QueueReader},
        events::{self, HEARTBEAT_INTERVAL},
    },
    metrics,
};

/// Maximum time for a transport to finish its current write after its stream has overflowed.
const OVERFLOW_WAIT: Duration = Duration::from_secs(1);
/// Maximum time for a transport to send the queued events after its stream was closed.
const END_WAIT: Duration = Duration::from_secs(30);

/// The client that reads a stream.
#[derive(Debug)]
pub(crate) struct Reader {
    /// The caller that subscribed.
    pub(crate) caller: Arc<Caller>,
    /// Encoding of the events.
    pub(crate) form: EventEncoding,
}

/// Event stream of one subscription. Open until its receiver is dropped or the stream is closed.
#[derive(Debug)]
pub(crate) struct Stream {
    /// The subscribed framework.
    pub(crate) framework: FrameworkId,
    /// Identifies the subscription.
    pub(crate) epoch: Epoch,
    /// Id of the stream. A subscription that resumes a stream keeps its id.
    id: StreamId,
    /// The latest queued calls of the framework. Holding the lock while queueing a call keeps the calls in
    /// order of arrival.
    pub(crate) calls: tokio::sync::Mutex<CallOrder>,
    /// Number of calls of this subscription.
    pub(crate) call_count: AtomicU64,
    queue: Queue,
    /// Serializes writers. A reconciliation holds the lock from reading the state until its events are
    /// queued.
    write_lock: Mutex<()>,
    /// Time by which the receiver must have read everything. `None` while the stream is open.
    read_deadline: watch::Sender<Option<Instant>>,
    /// Index of the last log entry whose effects were included when the stream opened.
    listed: AtomicU64,
    /// Notified when the stream is closed or its reader is dropped.
    gone: Notify,
}

/// The latest queued calls of a stream.
#[derive(Debug, Default)]
pub(crate) struct CallOrder {
    /// The last call.
    pub(crate) last: LastCall,
    /// The last SUPPRESS, unless a later call could cause new offers.
    ///
    /// An identical SUPPRESS is skipped, even if the first one is not committed yet: anything that loses the
    /// first would also lose the second.
    pub(crate) suppressed: Option<Suppressed>,
}

/// Content of a SUPPRESS call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Suppressed {
    /// Term of the leader that queued the call. A lost call is not known to other terms.
    pub(crate) term: u64,
    /// The roles of the call. An empty set means all roles.
    pub(crate) roles: BTreeSet<Role>,
}

/// The last queued call of a stream. It is converted into a shared proposal only if a request waits for it,
/// because most calls are never waited for.
#[derive(Debug, Default)]
pub(crate) enum LastCall {
    /// No call was queued yet.
    #[default]
    None,
    /// No request waits for the call.
    Proposed(PendingProposal),
    /// At least one request has waited for the call.
    Watched(SharedProposal),
}

impl LastCall {
    /// Returns the last call, so that a request can wait for its result.
    pub(crate) fn watch(&mut self) -> Option<SharedProposal> {
        let watched = match std::mem::take(self) {
            Self::None => return None,
            Self::Proposed(proposed) => proposed.watched(),
            Self::Watched(watched) => watched,
        };
        *self = Self::Watched(watched.clone());
        Some(watched)
    }
}

/// Receiver for the events of a stream.
#[derive(Debug)]
pub(crate) struct EventReceiver {
    queue: QueueReader,
    stream: Arc<Stream>,
    leader: Arc<LeaderHandle>,
    /// Outbox position of the event that was returned last. Reported as delivered by the next call of
    /// [`EventReceiver::next`].
    delivered: Option<OutboxPosition>,
    /// Cancelled when this receiver is dropped.
    dropped: DropGuard,
}

impl Stream {
    /// Creates a stream and its receiver. No event is sent before [`SchedulerStreams::open`].
    pub(crate) fn new(
        framework: FrameworkId,
        epoch: Epoch,
        id: StreamId,
        leader: Arc<LeaderHandle>,
        (queue, events): (Queue, QueueReader),
    ) -> (Arc<Self>, EventReceiver) {
        let stream = Arc::new(Self {
            framework,
            epoch,
            id,
            calls: tokio::sync::Mutex::default(),
            call_count: AtomicU64::new(0),
            queue,
            write_lock: Mutex::default(),
            read_deadline: watch::Sender::new(None),
            listed: AtomicU64::new(0),
            gone: Notify::new(),
        });
        let dropped = CancellationToken::new().drop_guard();
        let events =
            EventReceiver { queue: events, stream: stream.clone(), leader, delivered: None, dropped };
        (stream, events)
    }

    /// Queues an event. If the queue is full, the stream is closed. `outbox` is the position in the
    /// framework's outbox, if the event comes from there.
    pub(crate) fn push(&self, event: &Event, outbox: Option<OutboxPosition>) {
        let _write_lock = self.write_lock.lock();
        self.push_locked(event, outbox);
    }

    /// Queues the status that `effect` names. If the queue is full, the stream is closed.
    pub(crate) fn push_status(&self, effect: Effect) {
        let _write_lock = self.write_lock.lock();
        self.end_if_overflowed(self.queue.push_status(effect));
    }

    /// Queues a message of an executor, or drops it if the queue is half full. Messages may be lost, so they
    /// never close the stream.
    pub(crate) fn push_message(&self, message: &Event) {
        let _write_lock = self.write_lock.lock();
        if self.queue.is_half_full() {
            return metrics::message_dropped();
        }
        self.push_locked(message, None);
    }

    /// Queues a long response in chunks.
    ///
    /// `read` returns the next chunk from the latest state, and `None` at the end. Newer events are always
    /// queued after the chunk: their state is published before they are pushed, and pushing waits for the
    /// lock. Between two chunks, waiting writers get the lock. Blocks until `read` returns `None`.
    pub(crate) fn push_answers(&self, mut read: impl FnMut() -> Option<Vec<Event>>) {
        let mut write_lock = self.write_lock.lock();
        while let Some(chunk) = read() {
            for event in &chunk {
                if self.push_locked(event, None) != PushResult::Done {
                    return;
                }
            }
            MutexGuard::bump(&mut write_lock);
        }
    }

    fn push_locked(&self, event: &Event, outbox: Option<OutboxPosition>) -> PushResult {
        self.end_if_overflowed(self.queue.push(event, outbox))
    }

    /// Ends the stream if the queue has overflowed.
    fn end_if_overflowed(&self, result: PushResult) -> PushResult {
        if result == PushResult::Overflowed {
            tracing::warn!(framework = %self.framework, "the scheduler reads too slowly: its stream is closed");
            metrics::stream_overflowed();
            self.gone.notify_one();
            self.read_within(OVERFLOW_WAIT);
        }
        result
    }

    /// Gives the receiver this time for the rest of the stream, unless it has an earlier deadline.
    fn read_within(&self, wait: Duration) {
        let at = Instant::now() + wait;
        self.read_deadline
            .send_modify(|deadline| *deadline = Some(deadline.map_or(at, |earlier| earlier.min(at))));
    }

    /// Returns true if the effects of the entry at `index` were included when the stream opened. They must
    /// not be executed again.
    pub(crate) fn has_listed(&self, index: u64) -> bool {
        index <= self.listed.load(Ordering::Relaxed)
    }

    /// Records that all effects up to the entry at `index` are queued.
    pub(crate) fn listed_up_to(&self, index: u64) {
        self.listed.store(index, Ordering::Relaxed);
    }

    /// The error for the scheduler if the stream with the id `newest` has replaced this one: none if it
    /// resumes this stream.
    pub(crate) fn replaced_by(&self, newest: &StreamId) -> Option<&'static str> {
        if self.id == *newest { None } else { Some(FAILED_OVER) }
    }

    /// Closes the stream after the queued events, with a final ERROR event if `error` is set.
    pub(crate) fn close(&self, error: Option<&str>) {
        self.queue.end(error);
        self.gone.notify_one();
        self.read_within(END_WAIT);
    }

    /// Sends heartbeats until the stream is closed or its receiver is dropped. Closes the stream if its queue
    /// is evicted.
    async fn send_heartbeats(&self) {
        let first = tokio::time::Instant::now() + HEARTBEAT_INTERVAL;
        let mut ticks = tokio::time::interval_at(first, HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                () = self.gone.notified() => return,
                evicted = self.queue.evicted() => {
                    self.end_if_overflowed(evicted);
                    return;
                }
                _ = ticks.tick() => self.push(&events::heartbeat(), None),
            }
        }
    }
}

impl EventReceiver {
    /// Returns a future with the result true if the stream has ended and this receiver is not dropped in
    /// time. The transport should then close its connection. The result is false as soon as the receiver is
    /// dropped.
    pub(crate) fn is_overdue(&self) -> impl Future<Output = bool> + use<> {
        let mut deadline = self.stream.read_deadline.subscribe();
        let dropped = self.dropped.token().clone();
        let expired = async move {
            loop {
                let current = *deadline.borrow_and_update();
                let Some(at) = current else {
                    let _ = deadline.changed().await;
                    continue;
                };
                if timeout_at(at, deadline.changed()).await.is_err() {
                    return;
                }
            }
        };
        async move { dropped.run_until_cancelled(expired).await.is_some() }
    }

    /// Returns the next encoded event, or `None` at the end of the stream.
    ///
    /// Calling this method confirms that the transport has accepted the previous event, which then counts as
    /// delivered.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        if let Some(up_to) = self.delivered.take() {
            let framework = self.stream.framework.clone();
            let epoch = self.stream.epoch;
            let input = mesarch_leader_core::Input::Delivered { framework, epoch, up_to };
            self.leader.send(LeaderInput::Input(input)).await;
        }

        let queued = self.queue.next().await?;
        self.delivered = queued.outbox;
        Some(queued.event)
    }
}

impl Drop for EventReceiver {
    fn drop(&mut self) {
        self.stream.gone.notify_one();
    }
}

/// All open event streams of this master.
#[derive(Debug, Default)]
pub(crate) struct SchedulerStreams {
    by_framework: Mutex<HashMap<FrameworkId, Arc<Stream>>>,
}

impl SchedulerStreams {
    /// Returns the open stream of a framework.
    pub(crate) fn get(&self, framework: &FrameworkId) -> Option<Arc<Stream>> {
        self.by_framework.lock().get(framework).cloned()
    }

    /// Returns the number of calls of each subscribed framework.
    pub(crate) fn call_counts(&self) -> Vec<(FrameworkId, u64)> {
        let streams = self.by_framework.lock();
        streams.iter().map(|(id, stream)| (id.clone(), stream.call_count.load(Ordering::Relaxed))).collect()
    }

    /// Opens a stream and closes the framework's older stream.
    ///
    /// The first events are `subscribed` and a HEARTBEAT. Other tasks find the stream only after both are
    /// queued. When the receiver is dropped, the leader task is notified.
    pub(crate) fn open(self: &Arc<Self>, stream: Arc<Stream>, leader: Arc<LeaderHandle>, subscribed: Event) {
        let mut open = self.by_framework.lock();
        // With two concurrent subscriptions, the later one may open its stream first.
        let newer = open.get(&stream.framework).filter(|newer| newer.epoch > stream.epoch).cloned();
        if let Some(newer) = newer {
            drop(open);
            return stream.close(stream.replaced_by(&newer.id));
        }

        // Queue the events under the lock, so that the scheduler's first call finds the stream.
        stream.push(&subscribed, None);
        stream.push(&events::heartbeat(), None);
        let older = open.insert(stream.framework.clone(), stream.clone());
        metrics::streams_open(open.len());
        drop(open);

        // Close the older stream here. The effect that closes it may arrive later and would then find the
        // newer stream.
        if let Some(older) = older {
            older.close(older.replaced_by(&stream.id));
        }

        let streams = self.clone();
        tokio::spawn(async move {
            stream.send_heartbeats().await;
            streams.remove(&stream);
            let framework = stream.framework.clone();
            let epoch = stream.epoch;
            leader
                .send(LeaderInput::Input(mesarch_leader_core::Input::StreamClosed { framework, epoch }))
                .await;

            // The connection may still send the queued events, unless other streams need their memory.
            stream.queue.evicted().await;
            stream.read_within(OVERFLOW_WAIT);
        });
    }

    /// Closes the stream of one subscription. Does nothing if a newer stream has replaced it.
    pub(crate) fn close(&self, framework: &FrameworkId, epoch: Epoch, error: Option<&str>) {
        if let Some(stream) = self.get(framework).filter(|stream| stream.epoch == epoch) {
            self.remove(&stream);
            stream.close(error);
        }
    }

    /// Closes all streams without an ERROR event. The schedulers then connect to the next leader.
    pub(crate) fn close_all(&self) {
        let all = std::mem::take(&mut *self.by_framework.lock());
        for stream in all.into_values() {
            stream.close(None);
        }
        metrics::streams_open(0);
    }

    fn remove(&self, stream: &Arc<Stream>) {
        let mut streams = self.by_framework.lock();
        if streams.get(&stream.framework).is_some_and(|open| Arc::ptr_eq(open, stream)) {
            streams.remove(&stream.framework);
        }
        metrics::streams_open(streams.len());
    }
}
