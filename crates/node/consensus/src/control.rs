//! Requests of a [`Handle`](crate::Handle) to Raft: reads, snapshots and membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use mesarch_consensus_core::handover::DELAY_MAX;
use mesarch_fault_injection::{Fault, on};
use mesarch_storage::{Log, NodeInfo, SnapshotFile, SnapshotStore, Types};
use mesarch_types::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::raft::ChangeMembershipRequest;
use openraft::{ChangeMembers, RaftMetrics, ReadPolicy};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::address_check::differs;
use crate::election::{Election, monotonic_now};
use crate::leadership::RaftLeadership;
use crate::membership_health::{
    Health, HealthTracker, MembershipRefusal, is_loopback, may_add, may_promote, may_remove, may_replace,
};
use crate::network::client::Dialer;
use crate::network::history_guard::HistoryGuard;
use crate::network::quorum_acks::SentAppend;
use crate::state_machine::Raft;
use crate::status::{Members, Status};

/// Timeout for a read.
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// Interval for checking the node that is being removed.
const TARGET_LOOK_EVERY: Duration = Duration::from_millis(10);
/// Maximum time for which a new member may fail to respond. Its process may still be starting.
const ANSWER_RETRY_TIME: Duration = Duration::from_secs(5);
/// Maximum time for which a membership change waits until it satisfies its rule.
const RULE_RETRY_TIME: Duration = Duration::from_secs(2);
/// Interval for checking the rule or the new member again.
const RULE_LOOK_EVERY: Duration = Duration::from_millis(50);
/// Maximum wait for a removed voter to learn that it no longer votes.
const REMOVAL_NOTICE_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout for a requested snapshot.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(300);
/// Duration of one write to the log after which a request for a snapshot fails.
const DISK_HANGS_AFTER: Duration = Duration::from_secs(10);
/// Interval for checking whether the snapshot is written.
const SNAPSHOT_LOOK_EVERY: Duration = Duration::from_millis(50);
/// Timeout for a membership change.
const MEMBERSHIP_DEADLINE: Duration = Duration::from_secs(30);

/// Reason why a linearizable read failed. The read had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader {
        /// The current leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// No quorum confirmed the leadership in time.
    #[error("no quorum confirmed the leadership in time")]
    NoQuorum,
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// Reason why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader {
        /// The current leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The change violates a rule. It had no effect.
    #[error(transparent)]
    Rule(#[from] MembershipRefusal),
    /// Raft refused the change, usually because another change is in progress. The change had no effect.
    #[error("rejected: {0}")]
    Refused(String),
    /// The change was started, but its outcome is unknown. Check the current membership.
    #[error("it is unknown whether the change was committed")]
    Unknown,
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// Reason why no snapshot was created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// This node has not applied any entry yet.
    #[error("this node has applied nothing yet")]
    Empty,
    /// The disk does not respond, so no snapshot can be written.
    #[error("the disk of this master has not responded for {} s; ask another master", DISK_HANGS_AFTER.as_secs())]
    DiskHangs,
    /// The snapshot was not written in time.
    #[error("the snapshot was not written in time")]
    TimedOut,
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// Multiple of `election_max` after which a leader without a quorum counts as replaced. An election begins
/// after about twice `election_max`.
const ABANDONED_AFTER_TIMEOUTS: u32 = 5;

/// Returns the time after which a leader without responses from a quorum counts as replaced. By then, another
/// node leads if a quorum exists.
pub(crate) fn abandoned_after(election_max: Duration) -> Duration {
    election_max * ABANDONED_AFTER_TIMEOUTS
}

/// Operations of a [`Handle`](crate::Handle) that need Raft.
///
/// Methods that other crates await return boxed futures, so that openraft is compiled only in this crate.
pub(crate) struct RaftControl {
    pub(crate) raft: Raft,
    pub(crate) leadership: watch::Receiver<RaftLeadership>,
    pub(crate) log: Log,
    pub(crate) snapshots: SnapshotStore,
    /// Index of the last entry applied here.
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) health_tracker: HealthTracker,
    /// See [`Timing::election_max`](crate::Timing::election_max).
    pub(crate) election_max: Duration,
    pub(crate) election: Election,
    /// Held during a transfer of the leadership.
    pub(crate) transferring: tokio::sync::Mutex<()>,
    pub(crate) dialer: Dialer,
    pub(crate) history_guard: HistoryGuard,
    /// The highest feature level that this node supports.
    pub(crate) level: u32,
}

impl RaftControl {
    /// Waits until a quorum has acknowledged an append that was sent after this call, and until the entries
    /// that were committed before it are applied.
    ///
    /// openraft has at most one empty append in flight to each follower. The next one confirms all reads that
    /// have arrived meanwhile, so the traffic does not grow with the number of reads.
    pub(crate) fn read(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            // Fault injection: skip the check that a quorum confirms the leadership.
            if on(Fault::BarrierIgnored) {
                return Ok(());
            }

            let first_append = self.dialer.acks.next();
            let deadline = Instant::now() + READ_DEADLINE;
            while Instant::now() < deadline {
                tokio::select! {
                    biased;
                    read = self.read_index(deadline) => read?,
                    error = self.lost_quorum() => return Err(error),
                }

                // With a faulty clock, Raft could count an old answer as a new one.
                if self.acknowledged().is_some_and(|append| append.number >= first_append) {
                    return Ok(());
                }
            }
            Err(ReadError::NoQuorum)
        })
    }

    /// Returns true if no quorum has answered this leader for so long that another node leads by now,
    /// provided that a quorum exists.
    pub(crate) fn is_abandoned(&self) -> bool {
        let silence = self.election.borrow().quorum_silence(monotonic_now());
        silence.is_some_and(|silence| silence > abandoned_after(self.election_max))
    }

    /// Waits until this node does not lead, or no quorum answers its heartbeats. Returns the error of a read.
    async fn lost_quorum(&self) -> ReadError {
        loop {
            sleep(self.election_max).await;
            let leadership = self.leadership.borrow().clone();
            if !leadership.is_self {
                return ReadError::NotLeader { leader: leadership.leader.map(|(node, _)| node) };
            }
            if !self.election.borrow().has_quorum(monotonic_now()) {
                return ReadError::NoQuorum;
            }
        }
    }

    pub(crate) fn add_learner(
        &self,
        node: NodeId,
        info: NodeInfo,
        level: u32,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.require_leadership()?;
            if may_add(&self.members(), node, &info)? {
                return Ok(());
            }
            self.exchange_disks().await;
            self.probe(node, &info, level).await?;
            // From now on, the new node refuses the same disks as the other members.
            self.exchange_disks_with(node, &info).await;
            self.change(ChangeMembers::AddNodes(BTreeMap::from([(node.0, info)]))).await
        })
    }

    pub(crate) fn predecessor(
        &self,
        node: NodeId,
        info: NodeInfo,
        level: u32,
    ) -> BoxFuture<'_, Result<Option<NodeId>, MembershipError>> {
        Box::pin(async move {
            self.require_leadership()?;
            let Some(old) = may_replace(&self.members(), node, &info)? else { return Ok(None) };
            self.exchange_disks().await;
            let Err(refusal) = self.probe(node, &info, level).await else { return Ok(Some(old)) };
            let runs = self.health_tracker.health(&self.status()).get(&old).is_some_and(|old| old.healthy);
            Err(if runs {
                MembershipRefusal::AddressTaken { address: info.raft, node: old }
            } else {
                refusal
            }
            .into())
        })
    }

    pub(crate) fn update(&self, node: NodeId, info: NodeInfo) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.require_leadership()?;
            let members = self.members();
            let (_, known) =
                members.all().find(|(id, _)| **id == node).ok_or(MembershipRefusal::NotAMember(node))?;
            if *known == info && self.committed_members().get(&node) == Some(&info) {
                return Ok(());
            }
            let is_remote = |member: &NodeInfo| is_loopback(member) == Some(false);
            if crate::first_start::resolves_to_loopback(&info).await
                && members.all().any(|(id, other)| *id != node && is_remote(other))
            {
                return Err(MembershipRefusal::Loopback { address: info.raft, node }.into());
            }
            self.check_move(node, known, &info).await?;
            self.change(ChangeMembers::SetNodes(BTreeMap::from([(node.0, info)]))).await
        })
    }

    /// Checks that the member runs at `new`, and that no copy of it runs at `old`. Two copies could vote
    /// twice.
    async fn check_move(
        &self,
        node: NodeId,
        old: &NodeInfo,
        new: &NodeInfo,
    ) -> Result<(), MembershipRefusal> {
        let refusal = |why: String| MembershipRefusal::DoesNotAnswer { node, address: new.raft.clone(), why };
        let at_old = self.dialer.peer(node, old);
        let at_new = self.dialer.peer(node, new);
        let reply = at_new.describe().await.map_err(|error| refusal(error.to_string()))?;
        if differs(&reply.client, &new.client) {
            return Err(refusal(format!("it serves clients at {}, not at {}", reply.client, new.client)));
        }
        let is_own = node.0 == self.metrics().id;
        let is_copy = is_own && reply.process[..] != self.dialer.verifier.process
            || at_old
                .describe()
                .await
                .is_ok_and(|other| other.cluster == reply.cluster && other.process != reply.process);
        if is_copy {
            return Err(MembershipRefusal::StillRuns { node, address: old.raft.clone() });
        }

        if !is_own {
            // This request checks the cluster and the disk, and stops an outdated copy.
            at_new.known_level().await.map_err(|error| refusal(error.to_string()))?;
        }
        Ok(())
    }

    /// The addresses in the newest membership that this node knows to be committed.
    pub(crate) fn committed_members(&self) -> BTreeMap<NodeId, NodeInfo> {
        self.metrics()
            .committed_membership_config
            .nodes()
            .map(|(node, info)| (NodeId(*node), info.clone()))
            .collect()
    }

    pub(crate) fn promote(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.comply(|members, health| may_promote(members, health, node)).await?;
            self.change(ChangeMembers::AddVoterIds(BTreeSet::from([node.0]))).await
        })
    }

    pub(crate) fn pass_vote(&self, from: NodeId, to: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.comply(|members, health| {
                may_promote(members, health, to)?;
                may_remove(members, health, &self.blocked_paths(), from)
            })
            .await?;

            // In the other order, the quorum would for a moment depend on the new voter.
            self.change(ChangeMembers::RemoveVoters(BTreeSet::from([from.0]))).await?;
            self.promote(to).await
        })
    }

    pub(crate) fn remove(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.comply(|members, health| may_remove(members, health, &self.blocked_paths(), node)).await?;
            if NodeId(self.metrics().id) == node {
                let handed_over = self.transfer(None).await;
                handed_over.map_err(|error| MembershipError::Refused(error.to_string()))?;
                let leader = self.leadership.borrow().leader.as_ref().map(|(node, _)| *node);
                return Err(MembershipError::NotLeader { leader });
            }
            let removed = BTreeSet::from([node.0]);
            if self.members().voters.contains_key(&node) {
                // Make the voter a learner first. It then still receives the log entry about this change, and
                // starts no more elections.
                self.change(ChangeMembers::RemoveVoters(removed.clone())).await?;
                self.brought_up(node).await;
            }
            self.change(ChangeMembers::RemoveNodes(removed)).await
        })
    }

    pub(crate) fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.raft.try_shutdown().await {
                tracing::warn!(%error, "Raft did not shut down cleanly");
            }
        })
    }

    pub(crate) fn members(&self) -> Members {
        Members::of(&self.metrics())
    }

    pub(crate) fn status(&self) -> Status {
        let mut status = Status::of(&self.metrics());
        status.follow(&self.leadership.borrow());
        let silent = |append: SentAppend| append.at.elapsed().as_millis() as u64;
        status.quorum_silent_ms = status.quorum_silent_ms.and(self.acknowledged().map(silent));
        for (node, replication) in &mut status.replication {
            replication.snapshot = self.dialer.transfers.progress(*node);
            let answer = self.election.borrow().responsive(node.0, monotonic_now());
            let working = answer.filter(|answer| answer.vitals.delay <= DELAY_MAX);
            replication.round_ms =
                working.map_or(0, |answer| (answer.round_trip + answer.vitals.delay).as_millis() as u64);
        }
        status.log_bytes = self.log.bytes();
        status.log_entries = self.log.entries();
        status.log_write_ms = self.log.write_duration().as_millis() as u64;
        status
    }

    /// Returns a snapshot that covers at least everything applied on this node now.
    pub(crate) fn snapshot(&self) -> BoxFuture<'_, Result<SnapshotFile, SnapshotError>> {
        Box::pin(async move {
            let goal = *self.applied.borrow();
            if goal == 0 {
                return Err(SnapshotError::Empty);
            }
            let deadline = Instant::now() + SNAPSHOT_DEADLINE;
            while Instant::now() < deadline {
                let newest = self.snapshots.newest();
                let covers = |it: &SnapshotFile| it.meta().last_log_id.is_some_and(|last| last.index >= goal);
                if let Some(newest) = newest.filter(covers) {
                    return Ok(newest);
                }
                if self.log.write_duration() > DISK_HANGS_AFTER {
                    return Err(SnapshotError::DiskHangs);
                }
                // A snapshot in progress may have started before `goal` was applied. Request snapshots until
                // one covers `goal`.
                if let Ok(Err(_)) =
                    tokio::time::timeout(DISK_HANGS_AFTER, self.raft.trigger().snapshot()).await
                {
                    return Err(SnapshotError::Stopped);
                }
                sleep(SNAPSHOT_LOOK_EVERY).await;
            }
            Err(SnapshotError::TimedOut)
        })
    }

    /// Returns the log index of the committed entry with the current members, if `node` is one of them.
    pub(crate) fn member_since(&self, node: NodeId) -> Option<u64> {
        let committed = self.metrics().committed_membership_config;
        committed.get_node(&node.0)?;
        committed.log_id().as_ref().map(|id| id.index)
    }

    pub(crate) fn known_levels(&self) -> BoxFuture<'_, BTreeMap<NodeId, Option<u32>>> {
        Box::pin(async move {
            let me = NodeId(self.metrics().id);
            let members = self.members();
            let calls = members.all().map(|(node, info)| async move {
                if *node == me {
                    return (*node, Some(self.level));
                }
                let answer = self.dialer.peer(*node, info).known_level().await;
                if let Err(error) = &answer {
                    tracing::debug!(%node, %error, "cannot get the feature level of a member");
                }
                (*node, answer.ok())
            });
            join_all(calls.collect::<Vec<_>>()).await.into_iter().collect()
        })
    }

    async fn read_index(&self, deadline: Instant) -> Result<(), ReadError> {
        match timeout_at(deadline, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Err(_) => Err(ReadError::NoQuorum),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(_))) => Err(ReadError::Stopped),
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
                Err(ReadError::NoQuorum)
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ReadError::NotLeader { leader: forward.leader_id.map(NodeId) })
            }
        }
    }

    /// Returns the newest append that a quorum has acknowledged in the current term.
    fn acknowledged(&self) -> Option<SentAppend> {
        let watch = self.raft.metrics();
        let metrics = watch.borrow_watched();
        let voters = metrics.membership_config.membership().get_joint_config();
        self.dialer.acks.of_quorum(metrics.id, metrics.current_term, voters)
    }

    fn metrics(&self) -> RaftMetrics<Types> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns true if this node has applied an entry of its current term, and thus all committed entries of
    /// earlier terms.
    pub(crate) fn has_applied_current_term(&self) -> bool {
        let metrics = self.metrics();
        metrics.last_applied.is_some_and(|entry| entry.leader_id.term == metrics.current_term)
    }

    /// Applies a membership change. Voters that leave the set of voters stay in the cluster as learners.
    ///
    /// A change must add or remove at most one voter. Raft then needs one entry and no joint configuration,
    /// so a leader that fails leaves nothing for the next one to finish.
    async fn change(&self, change: ChangeMembers<u64, NodeInfo>) -> Result<(), MembershipError> {
        let change = self.raft.change_membership_with_payload(ChangeMembershipRequest::new(change, true));
        let Ok(result) = tokio::time::timeout(MEMBERSHIP_DEADLINE, change).await else {
            return Err(MembershipError::Unknown);
        };

        let outcome = result.map_err(membership_error)?;
        debug_assert!(outcome.joint.is_none(), "a change of the members needed a joint configuration");
        Ok(())
    }

    fn require_leadership(&self) -> Result<(), MembershipError> {
        let leadership = self.leadership.borrow();
        if leadership.is_self {
            return Ok(());
        }
        Err(MembershipError::NotLeader { leader: leadership.leader.as_ref().map(|(node, _)| *node) })
    }

    /// Checks a rule against the current health of the members. Repeats a failed check for
    /// [`RULE_RETRY_TIME`], because a new leader has not received responses from all members yet.
    async fn comply(
        &self,
        rule: impl Fn(&Members, &BTreeMap<NodeId, Health>) -> Result<(), MembershipRefusal> + Send + Sync,
    ) -> Result<(), MembershipError> {
        let deadline = Instant::now() + RULE_RETRY_TIME;
        loop {
            self.require_leadership()?;
            let status = self.status();
            match rule(&status.members, &self.health_tracker.health(&status)) {
                Ok(()) => return Ok(()),
                Err(rule) if Instant::now() >= deadline => return Err(rule.into()),
                Err(_) => sleep(RULE_LOOK_EVERY).await,
            }
        }
    }

    /// Checks that the process at `info` responds, has the expected id, belongs to no other cluster and
    /// supports feature `level`. Repeats a failed request for [`ANSWER_RETRY_TIME`], because the process may
    /// have just started.
    async fn probe(&self, node: NodeId, info: &NodeInfo, level: u32) -> Result<(), MembershipRefusal> {
        let peer = self.dialer.peer(node, info);
        let deadline = Instant::now() + ANSWER_RETRY_TIME;
        loop {
            match peer.known_level().await {
                Ok(known) if known < level => return Err(MembershipRefusal::TooOld { node, known, level }),
                Ok(_) => return Ok(()),
                Err(_) if Instant::now() < deadline => sleep(RULE_LOOK_EVERY).await,
                Err(error) => {
                    let address = info.raft.clone();
                    let why = error.to_string();
                    return Err(MembershipRefusal::DoesNotAnswer { node, address, why });
                }
            }
        }
    }

    /// Exchanges with all other members the disk ids that each member has recorded for each node.
    ///
    /// A member that joined after a node was lost has no record of this node. It would accept an empty disk
    /// under the lost node's id, while the other members refuse that disk forever.
    pub(crate) async fn exchange_disks(&self) {
        let me = NodeId(self.metrics().id);
        let members = self.members();
        let others = members.all().filter(|(node, _)| **node != me);
        let calls = others.map(|(node, info)| self.exchange_disks_with(*node, info));
        join_all(calls.collect::<Vec<_>>()).await;
    }

    /// Exchanges disk ids with one member. Members that do not respond, or whose version lacks this request,
    /// are skipped.
    async fn exchange_disks_with(&self, node: NodeId, info: &NodeInfo) {
        if let Err(error) = self.dialer.peer(node, info).exchange_disks().await {
            tracing::debug!(%node, %error, "cannot exchange disk ids with a member");
        }
    }

    /// Waits until `node` has received the current log, so that it learns of its removal. Gives up after
    /// [`REMOVAL_NOTICE_DEADLINE`], and returns at once if nothing is replicated to the node.
    async fn brought_up(&self, node: NodeId) {
        let goal = self.metrics().last_log_index;
        let deadline = Instant::now() + REMOVAL_NOTICE_DEADLINE;
        while Instant::now() < deadline {
            let status = Status::of(&self.metrics());
            let known = status.replication.get(&node);
            if known.is_none_or(|known| known.matched >= goal) {
                return;
            }
            sleep(TARGET_LOOK_EVERY).await;
        }
    }
}

fn membership_error(error: RaftError<Types, ClientWriteError<Types>>) -> MembershipError {
    match error {
        RaftError::Fatal(_) => MembershipError::Stopped,
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MembershipError::NotLeader { leader: forward.leader_id.map(NodeId) }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => MembershipError::Unknown,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            MembershipError::Refused(error.to_string())
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => {
            MembershipError::Refused(error.to_string())
        }
    }
}
