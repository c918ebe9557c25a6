//! openraft's type configuration, and aliases for its generic types.

use std::fmt;

use bytes::Bytes;
use openraft::type_config::alias;
use openraft::vote::RaftLeaderId;
#[cfg(not(feature = "turmoil"))]
use openraft_rt_tokio::TokioRuntime as Runtime;
use serde::{Deserialize, Serialize};

#[cfg(feature = "turmoil")]
use crate::turmoil_runtime::Runtime;

/// Network addresses of a master. Part of the replicated membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeInfo {
    /// `host:port` of the Raft listener, for other masters.
    pub raft: String,
    /// `host:port` of the client listener, for frameworks, agents and operators.
    pub client: String,
}

impl fmt::Display for NodeInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "raft={} client={}", self.raft, self.client)
    }
}

/// Content of a log entry: opaque bytes that the proposer has encoded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload(pub Bytes);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

openraft::declare_raft_types!(
    /// openraft's configuration. `leader_id_std` allows one leader per term, so a term alone works as a
    /// fencing token.
    pub Types:
        D = Payload,
        R = (),
        NodeId = u64,
        Node = NodeInfo,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = Runtime,
);

/// A log entry.
pub type Entry = alias::EntryOf<Types>;
/// Term and index of an entry.
pub type LogId = alias::LogIdOf<Types>;
/// The leader's part of a log id. Holds only the term.
pub type CommittedLeaderId = alias::CommittedLeaderIdOf<Types>;
/// A vote: the term, the candidate, and whether a quorum has granted the vote.
pub type Vote = alias::VoteOf<Types>;
/// The membership and the log id at which it was decided.
pub type StoredMembership = alias::StoredMembershipOf<Types>;
/// The voters and learners of the cluster.
pub type Membership = openraft::Membership<u64, NodeInfo>;
/// Metadata of a snapshot: the last log entry and the membership that the snapshot covers.
pub type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// Returns the leader's part of the log ids of `term`.
pub fn committed_leader(term: u64) -> CommittedLeaderId {
    openraft::impls::leader_id_std::LeaderId::new(term, 0).to_committed()
}

/// Returns the log id of the entry at `index` that the leader of `term` wrote.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(committed_leader(term), index)
}

/// Returns the vote for `node` in `term`. `committed` means that a quorum has granted the vote.
pub fn vote(term: u64, node: u64, committed: bool) -> Vote {
    Vote { leader_id: openraft::impls::leader_id_std::LeaderId::new(term, node), committed }
}
