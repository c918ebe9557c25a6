//! Handle to a running node: proposals, reads, leadership and membership changes.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mesarch_consensus_core::election::Annotations;
use mesarch_consensus_core::election_cause::ElectionCause;
use mesarch_consensus_core::reachability::BlockedPath;
use mesarch_storage::{Fatal, NodeInfo, SnapshotFile};
use mesarch_types::{ClusterId, NodeId};
use tokio::sync::{oneshot, watch};

use crate::control::{MembershipError, RaftControl, ReadError, SnapshotError};
use crate::election::handover::TransferError;
use crate::election::monotonic_now;
use crate::erased::Proposals;
use crate::leadership::RaftLeadership;
use crate::membership_health::Health;
use crate::network::peer_verifier::PeerVerifier;
use crate::network::staleness::StalenessTracker;
use crate::proposal_queue::Queued;
use crate::proposer::COMMAND_BYTES_MAX;
use crate::resource_guard::{ReserveUse, ResourceExhausted};
use crate::status::{Members, Status};

/// Maximum time that a proposal waits for a free slot in the queue.
pub(crate) const QUEUE_WAIT: Duration = Duration::from_secs(1);
/// Interval at which a leader checks that a quorum still responds.
const ABANDONED_LOOK_EVERY: Duration = Duration::from_millis(250);

/// Reason why a command was not proposed. The command had no effect, so the caller can propose it again on
/// any node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader in the requested term.
    #[error("this node is not the leader of that term")]
    NotLeader {
        /// The current leader, if this node knows it.
        leader: Option<(NodeId, NodeInfo)>,
    },
    /// The queue had no free slot within one second.
    #[error("too many proposals are waiting")]
    Busy,
    /// A resource (disk, memory or file descriptors) is nearly exhausted.
    #[error(transparent)]
    Full(#[from] ResourceExhausted),
    /// The command exceeds the size limit.
    #[error("a command has {bytes} bytes, at most {max} are allowed")]
    TooLarge {
        /// Size of the command in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// Options for proposing a command. By default, a command is refused while a resource is nearly exhausted,
/// and is packed into the next entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposeOptions {
    /// Part of the reserve that the command may use while a resource is nearly exhausted.
    pub reserve: ReserveUse,
    /// Allows the command to wait in the queue for up to 50 ms, because its outcome is not urgent. The
    /// wait ends early when a command without this option follows, when the queued commands fill an entry, or
    /// when [`Handle::flush_batch`] is called.
    pub can_wait: bool,
    /// Marks a command whose client gets its answer as soon as the command is queued, so that the client will
    /// not retry. If this node gives up the command while it still leads, [`Handle::losses`] changes.
    pub promised: bool,
}

/// Reason why a proposed command has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposalError {
    /// The command was not committed and never will be.
    #[error("the command was not committed and never will be")]
    NotCommitted,
    /// The node stopped, or a snapshot replaced its state, before the outcome was known.
    #[error("it is unknown whether the command was committed")]
    Unknown,
}

/// A future for the outcome of a queued command. It resolves after this node has applied the command.
///
/// There is no deadline: the ticket stays pending while the command may still commit. Dropping the ticket
/// does not cancel the command.
#[derive(Debug)]
#[must_use = "the command may be refused later"]
pub struct Ticket<O> {
    outcome: oneshot::Receiver<Result<O, ProposalError>>,
}

impl<O> Future for Ticket<O> {
    type Output = Result<O, ProposalError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = Pin::new(&mut self.outcome).poll(context);
        outcome.map(|result| result.unwrap_or(Err(ProposalError::Unknown)))
    }
}

/// State shared by all clones of a [`Handle`].
pub(crate) struct Shared {
    pub(crate) losses: watch::Receiver<u64>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) staleness: StalenessTracker,
    pub(crate) full: watch::Receiver<Option<ResourceExhausted>>,
    pub(crate) control: Arc<RaftControl>,
    pub(crate) identity: Box<dyn Fn() -> (Option<ClusterId>, u64) + Send + Sync>,
    pub(crate) verifier: PeerVerifier,
    pub(crate) fatal: Fatal,
}

/// Proposes commands, reads the status and changes members. Cheap to clone.
pub struct Handle<O> {
    pub(crate) proposals: Arc<Proposals<O>>,
    pub(crate) shared: Arc<Shared>,
}

impl<O> std::fmt::Debug for Handle<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Handle")
    }
}

impl<O> Clone for Handle<O> {
    fn clone(&self) -> Self {
        Self { proposals: self.proposals.clone(), shared: self.shared.clone() }
    }
}

impl<O: Send + 'static> Handle<O> {
    /// Proposes `command` in `term` with the default [`ProposeOptions`].
    pub async fn propose(&self, term: u64, command: Bytes) -> Result<Ticket<O>, ProposeError> {
        self.propose_in(ProposeOptions::default(), term, command).await
    }

    /// Proposes `command` in `term`, and only in that term.
    ///
    /// Waits at most one second for a free slot in the queue. Commands that one task proposes in order are
    /// applied in that order. The term is checked again when the command is appended.
    pub async fn propose_in(
        &self,
        options: ProposeOptions,
        term: u64,
        command: Bytes,
    ) -> Result<Ticket<O>, ProposeError> {
        self.check(term, &command)?;
        if let Some(full) = self.shortage().filter(|full| full.refuses(options.reserve)) {
            return Err(ProposeError::Full(full));
        }
        match tokio::time::timeout(QUEUE_WAIT, self.proposals.queue.reserve(command.len())).await {
            Err(_) => Err(ProposeError::Busy),
            Ok(Err(_)) => Err(ProposeError::Stopped),
            Ok(Ok(slot)) => {
                let (reply, outcome) = oneshot::channel();
                slot.put(Queued { term, command, reply, options });
                Ok(Ticket { outcome })
            }
        }
    }

    /// The resource that this node runs low on, if any.
    pub fn shortage(&self) -> Option<ResourceExhausted> {
        self.shared.full.borrow().clone()
    }

    /// Ends the extra wait of all queued [`can_wait`](ProposeOptions::can_wait) commands, because a caller
    /// now waits for one of them. Later commands are not affected.
    pub fn flush_batch(&self) {
        self.proposals.queue.flush_batch();
    }

    fn check(&self, term: u64, command: &Bytes) -> Result<(), ProposeError> {
        if command.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes: command.len(), max: COMMAND_BYTES_MAX });
        }
        let leadership = self.shared.control.leadership.borrow();
        if !leadership.is_self || leadership.term != term {
            return Err(ProposeError::NotLeader { leader: leadership.leader.clone() });
        }
        Ok(())
    }

    /// Returns a watch on the current leader and term.
    pub fn leadership(&self) -> watch::Receiver<RaftLeadership> {
        self.shared.control.leadership.clone()
    }

    /// Waits until the local state includes everything that was committed on any node before this call
    /// (ReadIndex).
    ///
    /// Works only on the leader, and takes one or two round trips to a quorum. Concurrent calls share them.
    /// Times out after 5 s.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        self.shared.control.read().await
    }

    /// Waits until no quorum has responded to this leader for five times `election_max`.
    ///
    /// Until then, commands that this leader accepts wait for a quorum. Raft keeps such a leader in its term
    /// until it learns of a newer term, although it cannot commit. Servers should therefore close their
    /// client connections when this future resolves.
    pub async fn abandoned(&self) {
        // Require two checks in a row: after a pause of this process, the responses of the other nodes may
        // not be processed yet.
        let mut looks = 0;
        while looks < 2 {
            tokio::time::sleep(ABANDONED_LOOK_EVERY).await;
            looks = if self.shared.control.is_abandoned() { looks + 1 } else { 0 };
        }
    }

    /// Returns a watch that changes when this node gives up an entry with a
    /// [`promised`](ProposeOptions::promised) command while it still leads. Earlier losses are not reported.
    pub fn losses(&self) -> watch::Receiver<u64> {
        let mut losses = self.shared.losses.clone();
        losses.mark_unchanged();
        losses
    }

    /// Transfers the leadership to `to`, or by default to a healthy follower with the longest log. Returns
    /// when another node leads. Times out after 2.5 s, or later with slow disks and networks; this node then
    /// continues to lead.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<(), TransferError> {
        self.shared.control.transfer(to).await
    }

    /// Returns a snapshot that covers at least everything applied on this node at the time of the call. Uses
    /// the newest snapshot if that covers enough. Times out after 5 min.
    ///
    /// # Errors
    /// Nothing is applied yet, the snapshot is not written in time, or the node is stopping.
    pub async fn snapshot(&self) -> Result<SnapshotFile, SnapshotError> {
        self.shared.control.snapshot().await
    }

    /// Returns the members of the cluster according to this node's log.
    pub fn membership(&self) -> Members {
        self.shared.control.members()
    }

    /// Returns a watch on the [`membership`](Handle::membership).
    pub fn memberships(&self) -> watch::Receiver<Members> {
        self.shared.members.clone()
    }

    /// Returns the health of all members. Empty on a node that does not lead.
    pub fn health(&self) -> BTreeMap<NodeId, Health> {
        self.shared.control.health_tracker.health(&self.shared.control.status())
    }

    /// Returns the vitals of this node and of the members whose heartbeats or answers it gets.
    pub fn vitals(&self) -> BTreeMap<NodeId, mesarch_consensus_core::handover::Vitals> {
        self.shared.control.vitals()
    }

    /// Changes the annotations that this node sends to the other members.
    pub fn annotate(&self, change: impl FnOnce(&mut Annotations)) {
        self.shared.control.election.send_modify(|state| change(&mut state.annotations));
    }

    /// Returns the last known annotations of a member. They are empty if the member has been silent since the
    /// start of this process.
    pub fn annotations(&self, node: NodeId) -> Annotations {
        self.shared.control.election.borrow().annotations_of(node.0).cloned().unwrap_or_default()
    }

    /// Returns the blocked paths between running voters. A path appears after about 3 s, or 5 s if only large
    /// packets are lost.
    pub fn blocked_paths(&self) -> Vec<BlockedPath> {
        self.shared.control.blocked_paths()
    }

    /// Returns the id of this node, and the reason why it last ran for election.
    pub fn last_candidacy(&self) -> (NodeId, ElectionCause) {
        let control = &self.shared.control;
        (NodeId(*control.raft.node_id()), control.election.borrow().election_cause)
    }

    /// Returns the time since a leader last worked; `None` if no member that has answered knows of one.
    pub fn leaderless(&self) -> Option<Duration> {
        self.shared.control.election.borrow().leaderless(monotonic_now())
    }

    /// Restores the value of [`leaderless`](Self::leaderless) after a restart.
    pub fn restore_leaderless(&self, age: Duration) {
        self.shared.control.election.send_modify(|state| state.record_leader_work(age, monotonic_now()));
    }

    /// Records that this node serves clients as the leader at this moment.
    pub fn record_serving(&self) {
        // No task waits for this change.
        self.shared.control.election.send_if_modified(|state| {
            state.record_serving(monotonic_now());
            false
        });
    }

    /// Returns the time since another member answered a heartbeat; `None` if it never answered this process.
    pub fn silence_of(&self, node: NodeId) -> Option<Duration> {
        self.shared
            .control
            .election
            .borrow()
            .peers
            .answer(node.0)
            .map(|answer| monotonic_now().duration_since(answer.at))
    }

    /// Returns the index of the last entry applied on this node; 0 before the first entry.
    pub fn applied_index(&self) -> u64 {
        *self.shared.applied.borrow()
    }

    /// Returns a watch on the [`applied_index`](Handle::applied_index).
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.clone()
    }

    /// Returns the age of the local state: committed changes of this last period may be missing. `None` if
    /// the age is unknown.
    ///
    /// - On a follower, this is the time since the newest message from the leader whose committed entries are
    ///   all applied here.
    /// - On the leader, this is the time since a quorum last responded. Until the first response, and until
    ///   it has applied the entries of earlier leaders, it is the time as on a follower.
    ///
    /// Network latency is not included. If the other nodes have replaced a leader that still runs, changes by
    /// the new leader are not accounted for.
    pub fn staleness(&self) -> Option<Duration> {
        let control = &self.shared.control;
        // Release the lock at once: `status` takes it again, and would wait forever behind a writer.
        let is_leader = control.leadership.borrow().is_self;
        let is_complete = is_leader && control.has_applied_current_term();
        let silent_ms = if is_complete { control.status().quorum_silent_ms } else { None };
        let silent = silent_ms.map(Duration::from_millis);
        silent.or_else(|| self.shared.staleness.staleness())
    }

    /// Returns the full status of this node for operators.
    pub fn status(&self) -> Status {
        let (cluster, incarnation) = self.identity();
        let mut status = self.shared.control.status();
        (status.cluster, status.incarnation) = (cluster, incarnation);
        status.applied = self.applied_index();
        status.full = self.shared.full.borrow().clone();
        status.obstacle = self.shared.verifier.obstacle();
        status
    }

    /// Returns the id of this node's cluster and the incarnation of the cluster. The id is `None` until the
    /// node has joined a cluster.
    pub fn identity(&self) -> (Option<ClusterId>, u64) {
        (self.shared.identity)()
    }

    /// Adds a learner: a node that receives the log and does not vote.
    ///
    /// The process of the new node must respond, belong to no other cluster and support feature `level`. Has
    /// no effect if the node is already a member. Takes at most 45 s.
    ///
    /// # Errors
    /// A [`MembershipRefusal`](crate::MembershipRefusal) or Raft prevents the change, or this node does not
    /// lead. After `Unknown`, the node may still be added.
    pub async fn add_learner(&self, node: NodeId, info: NodeInfo, level: u32) -> Result<(), MembershipError> {
        self.shared.control.add_learner(node, info, level).await
    }

    /// Changes the addresses of a member. It must respond at the new Raft address, and no copy of it at the
    /// old one.
    ///
    /// # Errors
    /// See [`Handle::add_learner`].
    pub async fn update(&self, node: NodeId, info: NodeInfo) -> Result<(), MembershipError> {
        self.shared.control.update(node, info).await
    }

    /// Returns the member whose Raft address the new `node` has taken over, if there is one. That member
    /// cannot run any more, because `node` has answered at its address. Changes nothing.
    ///
    /// # Errors
    /// `node` could not be added even after the removal of that member, or this node does not lead.
    pub async fn predecessor(
        &self,
        node: NodeId,
        info: NodeInfo,
        level: u32,
    ) -> Result<Option<NodeId>, MembershipError> {
        self.shared.control.predecessor(node, info, level).await
    }

    /// Makes a healthy learner a voter. Has no effect if the node is already a voter. Takes at most 35 s.
    ///
    /// # Errors
    /// Same as for [`add_learner`](Handle::add_learner).
    pub async fn promote(&self, node: NodeId) -> Result<(), MembershipError> {
        self.shared.control.promote(node).await
    }

    /// Makes the voter `from` a learner, and then the healthy learner `to` a voter. Takes at most 70 s.
    ///
    /// # Errors
    /// Same as for [`add_learner`](Handle::add_learner). The first of the two changes may have taken effect.
    pub async fn pass_vote(&self, from: NodeId, to: NodeId) -> Result<(), MembershipError> {
        self.shared.control.pass_vote(from, to).await
    }

    /// Removes a learner, or a voter if the remaining voters keep a quorum. The caller must not use its id
    /// again.
    ///
    /// A leader that is asked to remove itself transfers the leadership instead and returns `NotLeader`.
    /// Takes at most 70 s.
    ///
    /// # Errors
    /// Same as for [`add_learner`](Handle::add_learner).
    pub async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        self.shared.control.remove(node).await
    }

    /// Asks all members, including learners, for the highest feature level that they support. The value is
    /// `None` if a member does not respond within five seconds.
    pub async fn known_levels(&self) -> BTreeMap<NodeId, Option<u32>> {
        self.shared.control.known_levels().await
    }

    /// Returns a handle that reports why the node must stop.
    pub fn fatal(&self) -> Fatal {
        self.shared.fatal.clone()
    }
}
