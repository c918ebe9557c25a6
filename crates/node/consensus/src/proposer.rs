//! The write path: one task packs queued commands into log entries and keeps a few entries in flight.
//!
//! Packing allows 100,000 commands per second on a log that syncs a few thousand times per second. Each entry
//! names the term for which it was packed, and Raft appends the entry in this term or not at all.
//!
//! An entry may be refused *before* it is appended, because the leader has no quorum or is transferring its
//! leadership. The proposer then retries the entry, in order and for a limited time. After any other result,
//! the entry may have been appended and is not sent again. The outcomes of its commands come from the local
//! apply path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use mesarch_storage::types::committed_leader;
use mesarch_storage::{Payload, Types};
use mesarch_types::NodeId;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::backpressure::{ApplyLagThrottle, pause};
use crate::election::{Election, monotonic_now};
use crate::envelope::Envelope;
use crate::erased::{DynProposals, Packed};
use crate::leadership::RaftLeadership;
use crate::metrics::ProposeMetrics;
use crate::proposal_queue::{BatchThreshold, QueueLimits};
use crate::start::Clock;
use crate::state_machine::Raft;
use crate::status::Members;

/// Maximum number of commands in one entry.
const ENTRY_COMMANDS_MAX: usize = 256;
/// Limits of the proposal queue. The byte limit leaves room for two commands of maximum size and some smaller
/// ones.
pub(crate) const QUEUE: QueueLimits = QueueLimits {
    commands: 16_384,
    bytes: 64 << 20,
    enough: ENTRY_COMMANDS_MAX,
    enough_bytes: PACKED_BYTES_MAX,
    batch_delay: Duration::from_millis(50),
};
/// Maximum size in bytes of an entry with several commands. A larger command gets its own entry.
pub const PACKED_BYTES_MAX: usize = 256 << 10;
/// Maximum number of bytes that an envelope adds to its commands: the header, and a few bytes per command.
const ENVELOPE_BYTES_MAX: usize = 64 + 8 * ENTRY_COMMANDS_MAX;
/// Maximum size of a command in bytes.
///
/// The largest command that a client can cause is an ACCEPT call of 8 MiB. Its command contains each byte
/// about three times at most: in the TaskInfo, in the ExecutorInfo within it, and in the numeric form of the
/// resources of both. The limit is not higher, because all later commands wait until a quorum has received
/// and synced this one.
pub const COMMAND_BYTES_MAX: usize = 24 << 20;
/// Maximum size of any entry in bytes.
pub(crate) const ENTRY_BYTES_MAX: usize = COMMAND_BYTES_MAX + ENVELOPE_BYTES_MAX;
/// Maximum number of entries that are in flight in Raft.
const ENTRIES_IN_FLIGHT: usize = 8;
/// Number of entries in flight from which only full entries are sent, because an entry with one command costs
/// every master nearly as much as an entry with many. The value is two, so that one entry can be written to
/// disk while another is on the network.
const FULL_BATCHES_FROM: usize = 2;
/// Pause before refused entries are sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// An entry that was sent to Raft.
struct InFlightEntry {
    first: u64,
    count: u64,
    term: u64,
    payload: Payload,
    /// True if the entry contains a [promised](crate::ProposeOptions::promised) command.
    promised: bool,
    since: Instant,
    /// Queue permits for the bytes of all commands, released on drop.
    _room: Option<OwnedSemaphorePermit>,
}

/// Result of sending an entry to Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AppendResult {
    /// The entry was appended, or may have been. The proposer must not send it again.
    Appended,
    /// The entry was not appended.
    Refused,
}

/// Dependencies of the proposer.
pub(crate) struct ProposerDeps {
    pub(crate) raft: Raft,
    pub(crate) election: Election,
    pub(crate) proposals: Arc<dyn DynProposals>,
    pub(crate) leadership: watch::Receiver<RaftLeadership>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) throttle: ApplyLagThrottle,
    /// Number of entries with promised commands that were given up while this node led.
    pub(crate) losses: watch::Sender<u64>,
    pub(crate) clock: Clock,
    /// Maximum time for which a refused entry is retried. This is longer than the time after which clients
    /// are disconnected from a leader without a quorum. A short loss of the quorum therefore only delays
    /// commands.
    pub(crate) order_timeout: Duration,
    pub(crate) stop: CancellationToken,
}

pub(crate) struct Proposer {
    deps: ProposerDeps,
    in_flight: FuturesUnordered<BoxFuture<'static, (InFlightEntry, AppendResult)>>,
    /// Refused entries by first sequence number. No new entry is sent while this map is not empty.
    refused: BTreeMap<u64, InFlightEntry>,
    /// First sequence number of the newest entry that may have been appended. Older entries must not be
    /// appended after it.
    appended: u64,
    /// Time at which the newest entry was sent. The next entry follows after `pause` at the earliest, so that
    /// slow followers can catch up.
    sent: Instant,
    pause: Duration,
    metrics: ProposeMetrics,
}

impl Proposer {
    pub(crate) fn new(deps: ProposerDeps) -> Self {
        Self {
            deps,
            in_flight: FuturesUnordered::new(),
            refused: BTreeMap::new(),
            appended: 0,
            sent: Instant::now(),
            pause: Duration::ZERO,
            metrics: ProposeMetrics::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let proposals = self.deps.proposals.clone();
        loop {
            self.pack().await;

            // Read the remaining pause only once. If it ended between two reads, no branch of the `select!`
            // would be enabled.
            let pause = self.pause_left();
            let may_send = self.has_capacity() && pause.is_zero();
            let must_retry = self.in_flight.is_empty() && !self.refused.is_empty();
            let threshold = self.threshold();

            tokio::select! {
                () = self.deps.stop.cancelled() => return,
                () = proposals.batch_ready(threshold), if may_send => {}
                Some((entry, appended)) = self.in_flight.next() => self.finish_append(entry, appended),
                () = sleep(RETRY_PAUSE), if must_retry => self.retry().await,
                () = sleep(pause), if !pause.is_zero() => {}
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.refused.is_empty() && self.in_flight.len() < ENTRIES_IN_FLIGHT
    }

    fn pause_left(&self) -> Duration {
        self.pause.saturating_sub(self.sent.elapsed())
    }

    fn behind(&self) -> Duration {
        let members = self.deps.members.borrow();
        self.deps.throttle.behind(|node| members.voters.contains_key(&NodeId(node)))
    }

    fn threshold(&self) -> BatchThreshold {
        if self.in_flight.len() < FULL_BATCHES_FROM {
            BatchThreshold::AnyDue
        } else {
            BatchThreshold::FullEntry
        }
    }

    async fn pack(&mut self) {
        while self.has_capacity() && self.pause_left().is_zero() {
            let packed = self.deps.proposals.pack(self.threshold(), fits, &|term| self.leads(term));
            let Some(packed) = packed else {
                break;
            };

            let entry = self.encode(packed);
            self.send(entry).await;
        }
    }

    /// Encodes packed commands as one entry.
    fn encode(&self, packed: Packed) -> InFlightEntry {
        let Packed { term, first, commands, promised, room } = packed;
        let count = commands.len() as u64;
        self.metrics.entry_commands.record(count as f64);

        let origin = self.deps.proposals.origin();
        let stamp = (self.deps.clock)();
        let payload = Envelope { origin, first, stamp, commands }.encode();
        debug_assert!(payload.0.len() <= ENTRY_BYTES_MAX);
        InFlightEntry { first, count, term, payload, promised, since: Instant::now(), _room: room }
    }

    fn leads(&self, term: u64) -> bool {
        let leadership = self.deps.leadership.borrow();
        leadership.is_self && leadership.term == term
    }

    /// Sends an entry to Raft. Raft appends entries in the order of these calls.
    async fn send(&mut self, entry: InFlightEntry) {
        if !self.refused.is_empty() || !self.deps.election.borrow().accepts_entries(monotonic_now()) {
            return self.finish_append(entry, AppendResult::Refused);
        }

        self.sent = Instant::now();
        self.pause = pause(self.behind(), self.pause);

        let (responder, answer) = ProgressResponder::<Types, _>::complete_only();
        let write = self.deps.raft.write(entry.payload.clone());
        let sent = write.with_leader(committed_leader(entry.term)).responder(responder).await;

        let appended = async move {
            let appended = match sent {
                Ok(()) => answer.await.map_or(AppendResult::Appended, |result| append_result(&result)),
                Err(_) => AppendResult::Appended,
            };
            (entry, appended)
        };
        self.in_flight.push(Box::pin(appended));
    }

    fn finish_append(&mut self, entry: InFlightEntry, appended: AppendResult) {
        match appended {
            AppendResult::Appended => {
                self.appended = self.appended.max(entry.first);
                self.metrics.commit_seconds.record(entry.since.elapsed());
            }
            AppendResult::Refused => {
                self.refused.insert(entry.first, entry);
            }
        }
    }

    /// Sends refused entries again, in order. Called only while no entry is in flight. Gives up an entry if a
    /// newer one may have been appended, if this node no longer leads in its term, or if its retry time is
    /// over.
    async fn retry(&mut self) {
        for (first, entry) in std::mem::take(&mut self.refused) {
            let keeps_order = first > self.appended;
            let leads = self.leads(entry.term);
            if keeps_order && leads && entry.since.elapsed() < self.deps.order_timeout {
                self.send(entry).await;
                continue;
            }

            self.deps.proposals.refuse(first, entry.count);
            if leads && entry.promised {
                self.deps.losses.send_modify(|count| *count += 1);
            }
        }
    }
}

impl Drop for Proposer {
    fn drop(&mut self) {
        for (first, entry) in std::mem::take(&mut self.refused) {
            self.deps.proposals.refuse(first, entry.count);
        }
        self.deps.proposals.close_queue();
    }
}

/// Returns true if an entry with `packed` commands has room for another command. `bytes` is the total size of
/// the commands including the new one.
fn fits(packed: usize, bytes: usize) -> bool {
    packed == 0 || (packed < ENTRY_COMMANDS_MAX && bytes <= PACKED_BYTES_MAX - ENVELOPE_BYTES_MAX)
}

/// Decides whether an entry may have been appended. Only two errors prove that it was not; after any other
/// error, the entry may still commit.
fn append_result(result: &ClientWriteResult<Types>) -> AppendResult {
    match result {
        Err(ClientWriteError::ForwardToLeader(forward)) => match forward.reason {
            ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => AppendResult::Refused,
            ForwardReason::NotLeader => AppendResult::Appended,
        },
        _ => AppendResult::Appended,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::errors::ForwardToLeader;

    use super::*;

    #[test]
    fn only_rejections_before_the_append_are_retried() {
        let forward = |reason| ForwardToLeader::<Types>::empty().with_reason(reason);
        let cases = [
            (ClientWriteError::ForwardToLeader(forward(ForwardReason::LeaseExpired)), AppendResult::Refused),
            (
                ClientWriteError::ForwardToLeader(forward(ForwardReason::LeadershipTransfer)),
                AppendResult::Refused,
            ),
            (ClientWriteError::ForwardToLeader(forward(ForwardReason::NotLeader)), AppendResult::Appended),
            (
                ClientWriteError::LogEntryDiscarded(forward(ForwardReason::LeaseExpired)),
                AppendResult::Appended,
            ),
        ];
        for (error, expected) in cases {
            assert_eq!(append_result(&Err(error.clone())), expected, "{error}");
        }
    }

    #[test]
    fn a_full_entry_stays_within_its_size_limit() {
        let origin = crate::envelope::Origin { node: u64::MAX, epoch: [0xff; 16] };
        let stamp = crate::Stamp { cluster_ms: u64::MAX, wall_ms: u64::MAX };
        let packed = (PACKED_BYTES_MAX - ENVELOPE_BYTES_MAX) / ENTRY_COMMANDS_MAX;
        for (count, length, max) in
            [(1, COMMAND_BYTES_MAX, ENTRY_BYTES_MAX), (ENTRY_COMMANDS_MAX, packed, PACKED_BYTES_MAX)]
        {
            let command = Bytes::from(vec![1; length]);
            let envelope = Envelope { origin, first: u64::MAX, stamp, commands: vec![command; count] };
            assert!(envelope.encode().0.len() <= max);
        }
    }

    #[test]
    fn a_large_command_gets_its_own_entry() {
        let room = PACKED_BYTES_MAX - ENVELOPE_BYTES_MAX;
        for (packed, bytes, expect) in [
            (0, 1, true),
            (0, COMMAND_BYTES_MAX, true),
            (1, room, true),
            (1, room + 1, false),
            (1, COMMAND_BYTES_MAX, false),
            (ENTRY_COMMANDS_MAX - 1, room, true),
            (ENTRY_COMMANDS_MAX, 1, false),
        ] {
            assert_eq!(fits(packed, bytes), expect, "{packed} and {bytes} bytes");
        }
    }
}
