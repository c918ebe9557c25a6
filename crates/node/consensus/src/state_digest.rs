//! Compares the state of this node with the states of the other members.
//! [`mesarch_consensus_core::digest_comparison`] decides which node stops, and explains why this is safe.
//!
//! After a checkpoint, the apply path passes on an O(1) copy of the state. A background task computes the
//! digests, one at a time, and exchanges them with the other members. Digests that other members send arrive
//! through the Raft service.
//!
//! A node whose state differs from a majority records this in its data directory, sends its digests once
//! more, and stops. At the next start, [`refuse_damage`] allows the node to run only from a state before the
//! difference.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use mesarch_consensus_core::digest_comparison::{Checkpoint, DigestComparison, DigestVerdict, Voters};
use mesarch_storage::{DataDir, DivergenceMarker, Fatal, NodeInfo, SnapshotStore};
use mesarch_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, mpsc};
use tokio_util::sync::CancellationToken;

use crate::blocking;
use crate::control::RaftControl;
use crate::erased::DynFrozen;
use crate::metrics::{self, DigestMetrics};
use crate::network::client::Dialer;
use crate::network::history_guard::HistoryGuard;
use crate::start::StartError;

/// Maximum number of states that wait for their digest while another digest is computed. If the queue is
/// full, the checkpoint is skipped.
pub(crate) const QUEUE_STATES: usize = 1;
/// Interval for asking the other members again about checkpoints without a verdict.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// A copy of the state after a checkpoint.
pub(crate) struct FrozenState {
    pub(crate) index: u64,
    pub(crate) frozen: Box<dyn DynFrozen>,
    pub(crate) voters: Voters,
}

/// The digests of this node and of the other members. Clones share their data.
#[derive(Clone)]
pub(crate) struct DigestExchange(Arc<Shared>);

struct Shared {
    me: NodeId,
    known: Mutex<DigestComparison>,
    /// Log index of the newest checkpoint on which a majority agreed with this node; 0 if there is none.
    agreed: AtomicU64,
    /// Data directory, which stores the [`DivergenceMarker`] for the next start.
    dir: Arc<DataDir>,
    /// True once this process has found its state damaged. More verdicts may follow until the process ends,
    /// and must not change the marker.
    damaged: Mutex<bool>,
    /// The reason to stop. It is set after the marker is on disk.
    damage: SetOnce<String>,
    fatal: Fatal,
    metrics: DigestMetrics,
}

impl DigestExchange {
    pub(crate) fn new(dir: Arc<DataDir>, fatal: Fatal) -> Self {
        let me = dir.identity().node;
        let known = Mutex::new(DigestComparison::new(me));
        let agreed = AtomicU64::new(0);
        let damaged = Mutex::new(false);
        let metrics = DigestMetrics::new();
        Self(Arc::new(Shared { me, known, agreed, dir, damaged, damage: SetOnce::new(), fatal, metrics }))
    }

    /// Processes the digests of another node, and returns the digests of this node.
    pub(crate) fn exchange(&self, from: NodeId, theirs: &[Checkpoint]) -> Vec<Checkpoint> {
        let verdicts = self.0.known.lock().record_digests(from, theirs);
        self.settle(verdicts);
        self.checkpoints()
    }

    fn computed(&self, checkpoint: Checkpoint, voters: Voters) {
        let verdicts = self.0.known.lock().computed(checkpoint, voters);
        self.settle(verdicts);
    }

    fn checkpoints(&self) -> Vec<Checkpoint> {
        self.0.known.lock().checkpoints()
    }

    fn is_open(&self) -> bool {
        self.0.known.lock().is_open()
    }

    fn settle(&self, verdicts: Vec<(u64, DigestVerdict)>) {
        for (index, verdict) in verdicts {
            self.0.metrics.count(metrics::verdict(verdict));
            match verdict {
                DigestVerdict::Agrees => {
                    tracing::debug!(index, "a majority has the same state");
                    self.agrees(index);
                }
                DigestVerdict::Undecided => {
                    tracing::info!(index, "too few masters reported the digest of their state")
                }
                DigestVerdict::Split => {
                    tracing::error!(
                        index,
                        "the masters have different states, and no majority has the same state"
                    );
                }
                DigestVerdict::OtherDiffers { node, theirs } => tracing::error!(
                    index, %node, digest = format_args!("{theirs:032x}"),
                    "the state of a master differs from the majority, which includes this one; that master must stop"
                ),
                DigestVerdict::Differs { ours, theirs } => self.damaged(index, ours, theirs),
            }
        }
    }

    /// Handles a checkpoint on which a majority agrees with this node. The first one in a process clears the
    /// marker of an earlier process.
    fn agrees(&self, index: u64) {
        let damaged = self.0.damaged.lock();
        if *damaged || self.0.agreed.fetch_max(index, Ordering::Relaxed) > 0 {
            return;
        }
        match self.0.dir.damage() {
            Ok(None) => {}
            Ok(Some(_)) => {
                if let Err(error) = self.0.dir.clear_damage() {
                    tracing::error!(%error, "cannot remove the record of an earlier divergence");
                }
            }
            Err(error) => tracing::error!(%error, "cannot read the record of an earlier divergence"),
        }
    }

    /// Records that the state of this node differs from the majority. Blocking on the disk is acceptable,
    /// because this node stops anyway.
    fn damaged(&self, differs: u64, ours: u128, theirs: u128) {
        if std::mem::replace(&mut *self.0.damaged.lock(), true) {
            return;
        }
        let agreed = Some(self.0.agreed.load(Ordering::Relaxed)).filter(|agreed| *agreed > 0);
        let again = self.0.dir.damage().is_ok_and(|earlier| earlier.is_some());
        if let Err(error) = self.0.dir.record_damage(&DivergenceMarker { agreed, differs, again }) {
            tracing::error!(%error, "cannot store that the state of this master diverged");
        }
        drop(self.0.damage.set(format!(
            "the state after log entry {differs} has digest {ours:032x} here and {theirs:032x} on a majority of the \
             masters: this one is damaged"
        )));
    }

    /// Waits until this node is damaged, runs `send_digests`, and reports a fatal error.
    ///
    /// The slowest node has the digests of the others before its own. If it stopped at once, the others would
    /// never see the difference, and their metrics are the only source of the alert.
    async fn stop_if_damaged(&self, send_digests: impl Future<Output = ()>) {
        let reason = self.0.damage.wait().await;
        send_digests.await;
        self.0.fatal.report(format_args!("{reason}"));
    }
}

/// Refuses to start from a snapshot that may contain the wrong state for which an earlier process stopped.
///
/// If the snapshot is older than that state, the node replays the log from the snapshot. This repairs errors
/// that existed only in memory. If the state differs again after the replay, the next start is refused.
/// Blocks.
pub(crate) fn refuse_damage(dir: &DataDir, snapshots: &SnapshotStore) -> Result<(), StartError> {
    let Some(damage) = dir.damage()? else { return Ok(()) };
    let newest = snapshots.newest();
    let covered = newest.and_then(|newest| newest.meta().last_log_id).map_or(0, |covered| covered.index);
    if damage.again || damage.may_be_in(covered) {
        let path = dir.path().to_path_buf();
        let differs = damage.differs;
        return Err(StartError::Damaged { path, differs, covered });
    }
    tracing::warn!(
        differs = damage.differs,
        covered,
        "the last process ended because its state differed; replaying the log from before the difference"
    );
    Ok(())
}

/// Passes the states after checkpoints from the apply path to the background task.
pub(crate) struct Checkpoints {
    me: NodeId,
    queue: mpsc::Sender<FrozenState>,
    metrics: DigestMetrics,
}

impl Checkpoints {
    pub(crate) fn new(me: NodeId) -> (Self, mpsc::Receiver<FrozenState>) {
        let (queue, taken) = mpsc::channel(QUEUE_STATES);
        (Self { me, queue, metrics: DigestMetrics::new() }, taken)
    }

    /// Passes on a copy of the state. Does nothing if this node is the only voter. Skips the checkpoint if
    /// the queue is full, because an earlier digest takes too long.
    pub(crate) fn take(&self, index: u64, voters: Voters, freeze: impl FnOnce() -> Box<dyn DynFrozen>) {
        if voters.iter().flatten().all(|node| *node == self.me) {
            return;
        }
        match self.queue.try_reserve() {
            Ok(permit) => permit.send(FrozenState { index, frozen: freeze(), voters }),
            Err(_) => self.metrics.count(metrics::SKIPPED),
        }
    }
}

/// Compares the states until `stop`, or until this node turns out to be damaged.
pub(crate) async fn compare(
    taken: mpsc::Receiver<FrozenState>,
    digests: DigestExchange,
    control: Arc<RaftControl>,
    dialer: Dialer,
    stop: CancellationToken,
) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = compute_and_exchange(taken, &digests, &control, &dialer) => {}
        () = digests.stop_if_damaged(exchange(&digests, &control, &dialer)) => {}
    }
}

/// Computes digests and exchanges them with the other members until the apply path ends.
async fn compute_and_exchange(
    mut taken: mpsc::Receiver<FrozenState>,
    digests: &DigestExchange,
    control: &RaftControl,
    dialer: &Dialer,
) {
    let mut ticks = tokio::time::interval(ASK_AGAIN);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            next = taken.recv() => match next {
                Some(next) => digest(next, digests).await,
                None => return,
            },
            _ = ticks.tick(), if digests.is_open() => {}
        }
        exchange(digests, control, dialer).await;
    }
}

/// Computes a digest on a background thread. The copy is dropped there as well: it may be the last reference
/// to large parts of the old state.
async fn digest(taken: FrozenState, digests: &DigestExchange) {
    let FrozenState { index, frozen, voters } = taken;
    let timer = digests.0.metrics.seconds.clone();
    let computed = blocking::run("digest", move || {
        let started = std::time::Instant::now();
        let digest = frozen.digest();
        timer.record(started.elapsed());
        digest
    });
    match computed.await {
        Ok(digest) => digests.computed(Checkpoint { index, digest }, voters),
        Err(error) => digests.0.fatal.report(format_args!("cannot compute the digest of the state: {error}")),
    }
}

/// Sends the digests of this node to all other members concurrently, and processes their responses. Members
/// that do not respond are asked again later.
async fn exchange(digests: &DigestExchange, control: &RaftControl, dialer: &Dialer) {
    let ours = digests.checkpoints();
    let members = control.members();
    let others = members.all().filter(|(node, _)| **node != digests.0.me);
    let calls = others.map(|(node, info)| ask(*node, info, dialer, &control.history_guard, &ours, digests));
    join_all(calls.collect::<Vec<_>>()).await;
}

async fn ask(
    node: NodeId,
    info: &NodeInfo,
    dialer: &Dialer,
    history_guard: &HistoryGuard,
    ours: &[Checkpoint],
    digests: &DigestExchange,
) {
    let answer = dialer.peer(node, info).compare_digests(history_guard.digests_with_terms(ours)).await;
    match answer.and_then(|theirs| Ok(history_guard.comparable_digests(theirs)?)) {
        Ok(theirs) => drop(digests.exchange(node, &theirs)),
        Err(error) => tracing::debug!(%node, %error, "cannot get the state digests of a master"),
    }
}

#[cfg(test)]
mod tests;
