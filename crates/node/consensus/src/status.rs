//! Status of a node, for operators.

use std::collections::BTreeMap;

use mesarch_storage::{NodeInfo, Types};
use mesarch_types::{ClusterId, NodeId};
use openraft::{Instant, RaftMetrics, ServerState};

use crate::leadership::RaftLeadership;
use crate::resource_guard::ResourceExhausted;

/// The members of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// Members that vote.
    pub voters: BTreeMap<NodeId, NodeInfo>,
    /// Members that receive the log and do not vote.
    pub learners: BTreeMap<NodeId, NodeInfo>,
}

impl Members {
    /// Iterates over the voters, then the learners.
    pub fn all(&self) -> impl Iterator<Item = (&NodeId, &NodeInfo)> {
        self.voters.iter().chain(&self.learners)
    }

    /// Returns true if `node` is a voter or a learner.
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains_key(&node) || self.learners.contains_key(&node)
    }

    pub(crate) fn of(metrics: &RaftMetrics<Types>) -> Self {
        let config = &metrics.membership_config;
        let voters: Vec<u64> = config.voter_ids().collect();
        let named = config.nodes().map(|(id, info)| (NodeId(*id), info.clone()));
        let (voters, learners) = named.partition(|(id, _)| voters.contains(&id.0));
        Self { voters, learners }
    }
}

/// The Raft role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the log and does not vote, or has not joined a cluster yet.
    Learner,
    /// Votes and follows a leader.
    Follower,
    /// Is running for election.
    Candidate,
    /// Leads the cluster.
    Leader,
    /// Is stopping.
    Stopping,
}

impl From<ServerState> for Role {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Learner => Self::Learner,
            ServerState::Follower => Self::Follower,
            ServerState::Candidate => Self::Candidate,
            ServerState::Leader => Self::Leader,
            ServerState::Shutdown => Self::Stopping,
        }
    }
}

/// Progress of a snapshot transfer to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// Bytes sent. Some MB of these may still be in transit.
    pub sent: u64,
    /// Size of the snapshot file in bytes.
    pub bytes: u64,
}

/// Replication state of one node, as known by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replication {
    /// Index of the last entry that is known to match the leader's log.
    pub matched: Option<u64>,
    /// Time in ms since the node last responded; `None` if the node has never responded.
    pub silent_ms: Option<u64>,
    /// Time in ms that the node needs to store an entry: one round trip and one sync. 0 if the node is sick
    /// or does not answer heartbeats.
    pub round_ms: u64,
    /// The snapshot transfer in progress, if any.
    pub snapshot: Option<SnapshotProgress>,
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Id of this node.
    pub node: NodeId,
    /// The cluster of this node; `None` until the node has joined one.
    pub cluster: Option<ClusterId>,
    /// Incarnation of the cluster.
    pub incarnation: u64,
    /// Raft role of this node.
    pub role: Role,
    /// The newest term that this node knows.
    pub term: u64,
    /// The current leader, if this node knows it.
    pub leader: Option<NodeId>,
    /// Index of the last entry in the log.
    pub last_log: Option<u64>,
    /// Index of the last entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry applied on this node; 0 before the first entry.
    pub applied: u64,
    /// Index of the last entry that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    /// Size of all entries in the log, in bytes.
    pub log_bytes: u64,
    /// Number of entries in the log.
    pub log_entries: usize,
    /// Time in ms for which the current write to the log has been running; 0 if there is none.
    pub log_write_ms: u64,
    /// Time in ms since a quorum last responded. Set only on the leader.
    pub quorum_silent_ms: Option<u64>,
    /// Members of the cluster.
    pub members: Members,
    /// Replication state of the other nodes. Set only on the leader.
    pub replication: BTreeMap<NodeId, Replication>,
    /// The resource that is nearly exhausted, if any.
    pub full: Option<ResourceExhausted>,
    /// Reason why this node cannot join its cluster, if there is one. Only another data directory or node id
    /// helps.
    pub obstacle: Option<String>,
}

impl Status {
    /// The status of a node that has no log and no cluster.
    #[cfg(test)]
    pub(crate) fn blank(node: NodeId) -> Self {
        Self::of(&RaftMetrics::new_initial(node.0))
    }

    /// Adopts what Raft does not know: the end of the leader's process, or a later leader while Raft waits
    /// for the disk.
    pub(crate) fn follow(&mut self, leadership: &RaftLeadership) {
        let leads = self.role == Role::Leader;
        let is_stale = leadership.term < self.term || (leads && leadership.term == self.term);
        if leadership.is_self || is_stale {
            return;
        }
        (self.term, self.leader) = (leadership.term, leadership.leader.as_ref().map(|(node, _)| *node));
        if leads || (self.role == Role::Candidate && self.leader.is_some()) {
            (self.role, self.quorum_silent_ms) = (Role::Follower, None);
            self.replication.clear();
        }
    }

    pub(crate) fn of(metrics: &RaftMetrics<Types>) -> Self {
        let index = |id: &Option<mesarch_storage::types::LogId>| id.as_ref().map(|id| id.index);
        Self {
            node: NodeId(metrics.id),
            cluster: None,
            incarnation: 0,
            role: metrics.state.into(),
            term: metrics.current_term,
            leader: metrics.current_leader.map(NodeId),
            last_log: metrics.last_log_index,
            committed: index(&metrics.local_committed),
            applied: 0,
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            log_bytes: 0,
            log_entries: 0,
            log_write_ms: 0,
            quorum_silent_ms: metrics.last_quorum_acked.as_ref().map(|at| at.elapsed().as_millis() as u64),
            members: Members::of(metrics),
            replication: replication(metrics),
            full: None,
            obstacle: None,
        }
    }
}

fn replication(metrics: &RaftMetrics<Types>) -> BTreeMap<NodeId, Replication> {
    let matched = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
    matched
        .map(|(id, matched)| {
            let last_response =
                metrics.heartbeat.as_ref().and_then(|heartbeats| heartbeats.get(id)).and_then(Option::as_ref);
            let silent_ms = last_response.map(|at| at.elapsed().as_millis() as u64);
            let matched = matched.as_ref().map(|id| id.index);
            (NodeId(*id), Replication { matched, silent_ms, round_ms: 0, snapshot: None })
        })
        .collect()
}
