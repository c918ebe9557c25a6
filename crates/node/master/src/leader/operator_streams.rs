//! Operators that are subscribed to state changes. Their number is limited, and each subscriber has a bounded
//! queue.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use mesarch_http_server::Caller;
use mesarch_mesos_api::ContentType;
use mesarch_state::Viewer;
use parking_lot::Mutex;
use tokio::{
    sync::{
        broadcast::{self, error::RecvError},
        mpsc, oneshot,
    },
    time::{Instant, interval_at},
};

use crate::{
    leader::{
        events::HEARTBEAT_INTERVAL,
        leadership::Leadership,
        queue_memory::{QueueMemory, QueueUsage},
    },
    metrics,
    replica::state_events::{StateDelta, StateEvent},
};

/// Maximum number of subscribers. At this limit a new subscriber replaces the oldest one, as in Mesos.
pub(crate) const SUBSCRIBERS_MAX: usize = 1000;
/// Maximum number of streams of a principal that does not see everything. The events are written for each of
/// them.
const PRIVATE_STREAMS_MAX: usize = 64;
/// Maximum number of queued records per subscriber. The limit is high because removing a large framework
/// creates many records at once.
const RECORDS_MAX: usize = 1 << 17;
/// Maximum size of the queued records per subscriber, in bytes. The initial records, which contain the whole
/// state, do not count. Subscribers that see everything share the other records. The others have their own
/// copies, so the streams of one principal divide this limit.
const BYTES_MAX: usize = 64 << 20;
/// Maximum memory of the initial records that all subscribers together have not read yet, in bytes. Each
/// subscriber has its own copy of the state. At this limit the slowest one is disconnected.
pub(crate) const STATE_COPIES_BYTES_MAX: usize = 2 << 30;

/// Reason why a stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The client has disconnected.
    Gone,
    /// The client read too slowly.
    TooSlow,
    /// A new subscriber has replaced this one.
    Replaced,
    /// This master no longer leads, and the client requested the leader's state.
    NotLeader,
    /// A snapshot of another master replaced the state, so the individual changes are unknown.
    Snapshot,
    /// The ACLs of the client have changed, so it may know too much or too little.
    Permissions,
    /// This master is shutting down.
    Stopping,
}

impl CloseReason {
    /// Returns the reason as text, for logs and metrics.
    pub(crate) const fn why(self) -> &'static str {
        match self {
            Self::Gone => "gone",
            Self::TooSlow => "too slow",
            Self::Replaced => "replaced by a new subscriber",
            Self::NotLeader => "this master does not lead any more",
            Self::Snapshot => "the state was replaced by a snapshot",
            Self::Permissions => "the permissions have changed",
            Self::Stopping => "this master stops",
        }
    }
}

/// All subscribers, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    open: Arc<Mutex<Open>>,
}

/// The entry of one subscriber in [`Open`].
#[derive(Debug)]
struct SubscriberPermit {
    number: u64,
    principal: String,
    close: oneshot::Sender<CloseReason>,
}

#[derive(Debug, Default)]
struct Open {
    permits: VecDeque<SubscriberPermit>,
    principals: HashMap<String, std::sync::Weak<str>>,
    next: u64,
}

impl Open {
    /// Returns the index of the oldest permit of the principal that has the most permits.
    fn oldest_of_busiest(&self) -> Option<usize> {
        let mut counts = HashMap::<&str, usize>::new();
        for permit in &self.permits {
            *counts.entry(&permit.principal).or_default() += 1;
        }

        let most = counts.values().max();
        self.permits.iter().position(|permit| counts.get(permit.principal.as_str()) == most)
    }

    /// Removes the permit at `index` and ends its stream, to make room for a new subscriber.
    fn evict(&mut self, index: usize) {
        if let Some(permit) = self.permits.remove(index) {
            // The stream may already have ended.
            let _ = permit.close.send(CloseReason::Replaced);
        }
    }
}

/// The slot of a subscriber. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct SubscriberSlot {
    open: Arc<Mutex<Open>>,
    number: u64,
    /// Shared by all slots of the principal, so its reference count is the number of these slots.
    principal: Arc<str>,
    /// Receives the reason if the subscriber must leave.
    closed: oneshot::Receiver<CloseReason>,
}

impl Subscribers {
    /// Returns the number of subscribers.
    pub(crate) fn count(&self) -> usize {
        self.open.lock().permits.len()
    }

    /// Adds a subscriber. At the limit, the principal with the most subscribers loses its oldest one.
    pub(crate) fn enter(&self, principal: &str) -> SubscriberSlot {
        let mut open = self.open.lock();
        open.principals.retain(|_, slots| slots.strong_count() > 0);
        let shared = open
            .principals
            .get(principal)
            .and_then(std::sync::Weak::upgrade)
            .unwrap_or_else(|| principal.into());
        open.principals.insert(principal.to_owned(), Arc::downgrade(&shared));

        if open.permits.len() >= SUBSCRIBERS_MAX
            && let Some(index) = open.oldest_of_busiest()
        {
            open.evict(index);
        }

        let number = open.next;
        let (close, closed) = oneshot::channel();
        open.next += 1;
        open.permits.push_back(SubscriberPermit { number, principal: principal.to_owned(), close });
        metrics::subscribers_open(open.permits.len());
        drop(open);

        SubscriberSlot { open: self.open.clone(), number, principal: shared, closed }
    }

    /// Ends the oldest stream of a principal that does not see everything, if it has no room for another one.
    pub(crate) fn make_room_for_private(&self, principal: &str) {
        let mut open = self.open.lock();
        let own: Vec<_> =
            (0..open.permits.len()).filter(|index| open.permits[*index].principal == principal).collect();
        if own.len() >= PRIVATE_STREAMS_MAX {
            open.evict(own[0]);
        }
    }

    /// Ends all streams. The clients then connect to another master.
    pub(crate) fn close_all(&self) {
        for permit in std::mem::take(&mut self.open.lock().permits) {
            let _ = permit.close.send(CloseReason::Stopping);
        }
    }
}

impl Drop for SubscriberSlot {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.permits.retain(|permit| permit.number != self.number);
        metrics::subscribers_open(open.permits.len());
    }
}

/// Sender of a subscriber's queue.
#[derive(Debug)]
pub(crate) struct Queue {
    records: mpsc::Sender<Bytes>,
    waiting_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    /// Memory of the unread initial records.
    state_copy: Arc<QueueUsage>,
}

/// Receiver of a [`Queue`].
#[derive(Debug)]
pub(crate) struct Records {
    records: Arc<Mutex<mpsc::Receiver<Bytes>>>,
    waiting_bytes: Arc<AtomicUsize>,
    state_copy: Arc<QueueUsage>,
    has_begun: bool,
}

/// Creates a queue with initial records, whose memory counts in `state_copies` until the client has read the
/// first one.
pub(crate) fn queue(first: impl IntoIterator<Item = Bytes>, state_copies: &QueueMemory) -> (Queue, Records) {
    let (sender, records) = mpsc::channel(RECORDS_MAX);
    let records = Arc::new(Mutex::new(records));
    let waiting_bytes = Arc::new(AtomicUsize::new(0));

    let mut bytes = 0;
    for record in first {
        bytes += record.len();
        // This cannot fail, because there are only a few initial records.
        let _ = sender.try_send(record);
    }
    waiting_bytes.store(bytes, Ordering::Relaxed);
    let bytes_max = BYTES_MAX.saturating_add(bytes);

    let state_copy = Arc::new(state_copies.open());
    state_copy.add(bytes);
    let queue = Queue {
        records: sender,
        waiting_bytes: waiting_bytes.clone(),
        bytes_max,
        state_copy: state_copy.clone(),
    };
    (queue, Records { records, waiting_bytes, state_copy, has_begun: false })
}

impl Queue {
    /// Fails if the queued records exceed this stream's share of the limit, which is divided among `streams`.
    fn check_share(&self, streams: usize) -> Result<(), CloseReason> {
        let share = self.bytes_max - BYTES_MAX + BYTES_MAX / streams;
        if self.waiting_bytes.load(Ordering::Relaxed) > share { Err(CloseReason::TooSlow) } else { Ok(()) }
    }

    fn push(&self, record: &Bytes) -> Result<(), CloseReason> {
        let waiting = self.waiting_bytes.fetch_add(record.len(), Ordering::Relaxed);
        if waiting.saturating_add(record.len()) > self.bytes_max {
            return Err(CloseReason::TooSlow);
        }

        self.records.try_send(record.clone()).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => CloseReason::TooSlow,
            mpsc::error::TrySendError::Closed(_) => CloseReason::Gone,
        })
    }
}

impl Records {
    /// Returns the next record, or `None` at the end of the stream.
    ///
    /// A connection asks for the second record when it has sent the first one, except for a small rest.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        if self.has_begun {
            self.state_copy.clear();
        }
        self.has_begun = true;

        let record = poll_fn(|context| self.records.lock().poll_recv(context)).await?;
        self.waiting_bytes.fetch_sub(record.len(), Ordering::Relaxed);
        Some(record)
    }

    /// Returns another handle to the queued records.
    pub(crate) fn waiting(&self) -> UnsentRecords {
        UnsentRecords(self.records.clone())
    }
}

/// The records that a connection has not read yet.
#[derive(Debug)]
pub(crate) struct UnsentRecords(Arc<Mutex<mpsc::Receiver<Bytes>>>);

impl UnsentRecords {
    /// Drops the queued records. On a shared connection, a slow client might never read them.
    pub(crate) fn forget(self) {
        let mut records = self.0.lock();
        records.close();
        while records.try_recv().is_ok() {}
    }
}

/// A subscription. Its first record contains the state that it starts from.
pub(crate) struct Subscription {
    pub(crate) permit: SubscriberSlot,
    /// Receives state changes. Subscribed before the state was read.
    pub(crate) events: broadcast::Receiver<StateEvent>,
    /// Log index of that state.
    pub(crate) from: u64,
    pub(crate) content_type: ContentType,
    pub(crate) caller: Arc<Caller>,
    /// The term in which this master must keep leading. `None` for stale reads.
    pub(crate) leader: Option<(u64, tokio::sync::watch::Receiver<Leadership>)>,
    pub(crate) queue: Queue,
    pub(crate) heartbeat: Bytes,
    /// Encodes a state change as records.
    pub(crate) write: fn(&StateDelta, Viewer<'_>, ContentType) -> Vec<Bytes>,
}

impl Subscription {
    /// Sends all later changes to the subscriber until the stream ends.
    pub(crate) async fn run(mut self) -> CloseReason {
        let mut heartbeats = interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        let deposed = deposed(self.leader.take());
        tokio::pin!(deposed);
        loop {
            let pushed = tokio::select! {
                // Check the reasons for the end first, so that no more events are sent after one of them.
                biased;
                () = &mut deposed => Err(CloseReason::NotLeader),
                () = self.caller.outdated.cancelled() => Err(CloseReason::Permissions),
                closed = &mut self.permit.closed => Err(closed.unwrap_or(CloseReason::Replaced)),
                () = self.queue.records.closed() => Err(CloseReason::Gone),
                () = self.queue.state_copy.evicted() => Err(CloseReason::TooSlow),
                event = self.events.recv() => self.forward(event),
                _ = heartbeats.tick() => self.queue.push(&self.heartbeat),
            };
            if let Err(end) = pushed {
                return end;
            }
        }
    }

    fn forward(&self, event: Result<StateEvent, RecvError>) -> Result<(), CloseReason> {
        match event {
            Ok(StateEvent::Applied(delta)) if delta.after.index > self.from => {
                let viewer = Viewer(&self.caller.permissions);
                let write = || (self.write)(&delta, viewer, self.content_type);
                let encoding = usize::from(self.content_type == ContentType::Protobuf);
                let records = if viewer.sees_all_details() {
                    delta.written[encoding].get_or_init(write)
                } else {
                    self.queue.check_share(Arc::strong_count(&self.permit.principal))?;
                    &write()
                };
                records.iter().try_for_each(|record| self.queue.push(record))
            }
            // The first record already contains this change.
            Ok(StateEvent::Applied(_)) => Ok(()),
            Ok(StateEvent::Replaced) => Err(CloseReason::Snapshot),
            Err(RecvError::Lagged(_)) => Err(CloseReason::TooSlow),
            Err(RecvError::Closed) => Err(CloseReason::Stopping),
        }
    }
}

/// Waits until this master no longer leads in the given term. Never returns for stale reads.
async fn deposed(leader: Option<(u64, tokio::sync::watch::Receiver<Leadership>)>) {
    let Some((term, mut leadership)) = leader else { return std::future::pending().await };
    let leads =
        |leadership: &Leadership| matches!(leadership, Leadership::Leading(leader) if leader.term == term);
    // `wait_for` fails if the sender is dropped. The master is then shutting down, so it no longer leads.
    let _ = leadership.wait_for(|leadership| !leads(leadership)).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesarch_state::{Change, Published, State};
    use tokio::time::timeout;

    use super::*;
    use crate::replica::state_events::StateEventBroker;

    fn at(index: u64) -> Arc<Published> {
        Arc::new(Published { state: State::new(), index })
    }

    fn step(events: &StateEventBroker, index: u64) {
        events.applied(&at(index - 1), &at(index), &[Change::AllocationSettings]);
    }

    fn write(step: &StateDelta, _: Viewer<'_>, _: ContentType) -> Vec<Bytes> {
        vec![Bytes::from(step.after.index.to_string())]
    }

    fn subscription(
        subscribers: &Subscribers,
        events: &StateEventBroker,
        from: u64,
    ) -> (Subscription, Records) {
        let (queue, records) = queue([Bytes::from_static(b"state")], &QueueMemory::new(usize::MAX));
        let subscription = Subscription {
            permit: subscribers.enter(""),
            events: events.follow(),
            from,
            content_type: ContentType::Json,
            caller: Caller::unrestricted(),
            leader: None,
            queue,
            heartbeat: Bytes::from_static(b"beat"),
            write,
        };
        (subscription, records)
    }

    async fn rest(mut records: Records) -> Vec<String> {
        let mut all = Vec::new();
        while let Some(record) = records.next().await {
            all.push(String::from_utf8(record.to_vec()).expect("text"));
        }
        all
    }

    #[tokio::test]
    async fn every_later_change_is_sent_once_and_in_order() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let (subscription, records) = subscription(&subscribers, &events, 7);
        for index in 6..=10 {
            step(&events, index);
        }
        drop(events);
        assert_eq!(subscription.run().await, CloseReason::Stopping);
        assert_eq!(rest(records).await, ["state", "8", "9", "10"]);
    }

    #[tokio::test]
    async fn slow_and_lagging_subscribers_are_disconnected() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let (slow, _records) = subscription(&subscribers, &events, 0);
        for index in 1..=RECORDS_MAX {
            slow.queue
                .push(&Bytes::from(index.to_string()))
                .map_or_else(|end| assert_eq!(end, CloseReason::TooSlow), drop);
        }
        step(&events, 1);
        assert_eq!(slow.run().await, CloseReason::TooSlow);
        let (behind, _records) = subscription(&subscribers, &events, 0);
        for index in 1..=2000 {
            step(&events, index);
        }
        assert_eq!(behind.run().await, CloseReason::TooSlow);
    }

    #[tokio::test]
    async fn the_byte_limit_counts_only_unread_records() {
        let (queue, mut records) = queue([], &QueueMemory::new(usize::MAX));
        let half = Bytes::from(vec![0; BYTES_MAX / 2]);
        for _ in 0..4 {
            assert_eq!(queue.push(&half), Ok(()));
            assert_eq!(queue.push(&half), Ok(()));
            assert!(records.next().await.is_some() && records.next().await.is_some());
        }
        assert_eq!((queue.push(&half), queue.push(&half)), (Ok(()), Ok(())));
        assert_eq!(queue.push(&Bytes::from_static(b"x")), Err(CloseReason::TooSlow));
    }

    #[test]
    fn the_share_of_a_stream_is_in_addition_to_its_initial_records() {
        let (queue, _unread) = queue([Bytes::from_static(b"state")], &QueueMemory::new(usize::MAX));
        queue.push(&vec![0; BYTES_MAX / 16].into()).unwrap();
        assert_eq!(queue.check_share(16), Ok(()));
        queue.push(&Bytes::from_static(b"x")).unwrap();
        assert_eq!(queue.check_share(16), Err(CloseReason::TooSlow));
    }

    #[tokio::test]
    async fn unread_copies_of_the_state_have_a_common_limit() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let memory = QueueMemory::new(10);
        let subscribe = || {
            let (mut subscription, _) = subscription(&subscribers, &events, 0);
            let (queue, records) =
                queue([Bytes::from_static(b"state"), Bytes::from_static(b"beat")], &memory);
            subscription.queue = queue;
            (subscription, records)
        };
        let (first, mut read) = subscribe();
        assert!(read.next().await.is_some() && read.next().await.is_some());
        let (second, _unread) = subscribe();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let (third, _records) = subscribe();
        assert_eq!(second.run().await, CloseReason::TooSlow);
        for other in [first, third] {
            assert!(timeout(Duration::from_millis(20), other.run()).await.is_err(), "it stays connected");
        }
    }

    #[tokio::test]
    async fn at_the_limit_a_new_subscriber_replaces_the_oldest() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let (oldest, _first) = subscription(&subscribers, &events, 0);
        let (younger, _second) = subscription(&subscribers, &events, 0);
        let others: Vec<SubscriberSlot> = (2..SUBSCRIBERS_MAX).map(|_| subscribers.enter("")).collect();
        let newest = subscribers.enter("");
        assert_eq!(oldest.run().await, CloseReason::Replaced);
        drop((others, newest));
        let running = timeout(Duration::from_millis(20), younger.run());
        assert!(running.await.is_err(), "the next subscriber stays connected");
        assert_eq!(subscribers.open.lock().permits.len(), 0, "ended subscribers free their slots");
    }

    #[tokio::test]
    async fn a_snapshot_that_replaces_the_state_ends_the_stream() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let (subscription, records) = subscription(&subscribers, &events, 0);
        step(&events, 1);
        events.replaced();
        assert_eq!(subscription.run().await, CloseReason::Snapshot);
        assert_eq!(rest(records).await, ["state", "1"]);
    }

    #[tokio::test]
    async fn a_stream_of_the_leader_ends_with_its_term() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let (mut subscription, _records) = subscription(&subscribers, &events, 0);
        let (_sender, following) = tokio::sync::watch::channel(Leadership::Electing { term: 4 });
        subscription.leader = Some((3, following));
        assert_eq!(subscription.run().await, CloseReason::NotLeader);
    }

    #[tokio::test]
    async fn the_streams_of_a_user_who_does_not_see_everything_share_one_limit() {
        let subscribers = Subscribers::default();
        let events = StateEventBroker::default();
        let (mut stream, _unread) = subscription(&subscribers, &events, 0);
        stream.caller = Caller::unknown();
        stream.write = |_, _, _| vec![vec![0; BYTES_MAX / 16].into()];
        let take = |stream: &mut Subscription, index| {
            step(&events, index);
            let event = stream.events.try_recv().unwrap();
            stream.forward(Ok(event))
        };
        assert_eq!([take(&mut stream, 1), take(&mut stream, 2)], [Ok(()); 2]);
        let _others: Vec<_> = (1..PRIVATE_STREAMS_MAX).map(|_| subscribers.enter("")).collect();
        assert_eq!(take(&mut stream, 3), Err(CloseReason::TooSlow));

        subscribers.make_room_for_private("other");
        assert!(stream.permit.closed.try_recv().is_err());
        subscribers.make_room_for_private("");
        assert_eq!(stream.permit.closed.try_recv(), Ok(CloseReason::Replaced));
    }
}
