//! Measurements that are not part of the replicated state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use mesarch_allocator::QueuedClient;
use mesarch_proto::cluster::{Master, master::State};
use mesarch_types::ConditionsByAgent;
use serde::{Deserialize, Serialize};

/// The health of the masters and of the allocation. Followers get it from the leader. Without an answer, they
/// report what their own heartbeats show.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Health {
    /// The time of the request, in milliseconds since 1970.
    pub now_ms: u64,
    /// The Raft term.
    pub term: u64,
    /// Node id of the leader. `None` also if a former leader is silent or has lost its quorum.
    pub leader: Option<u64>,
    /// Number of voters that can still fail. `None` if the leader has not answered.
    pub failures_tolerated: Option<u32>,
    /// The zones of which any one can still fail. Empty if the leader has not answered.
    pub zones_tolerated: BTreeSet<String>,
    /// Always false. Followers of version 0.1 cannot parse the leader's report without this field.
    pub is_changing_members: bool,
    /// The members, by node id.
    pub members: Vec<Member>,
    /// The directions between running voters that do not work.
    pub blocked_paths: Vec<BlockedPath>,
    /// Empty if the leader has not answered.
    pub allocation: AllocationHealth,
    /// Empty if the leader has not answered. The list may be incomplete in a large cluster.
    pub forwarders: Vec<ForwarderFault>,
}

/// A direction between two running voters that does not work.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BlockedPath {
    /// Node id of the master that opens the connections.
    pub from: u64,
    /// Node id of the master that does not answer on them.
    pub to: u64,
    /// True if heartbeats pass.
    pub loses_only_large_packets: bool,
}

/// A fault that an agent reports about its forwarder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ForwarderFault {
    /// Id of the agent.
    pub agent: String,
    /// Id of the agent that it does not reach, if that is the fault.
    pub peer: Option<String>,
    /// Completes the sentence "The forwarder …".
    pub text: String,
}

/// The facts that only the leader task has. The lists may be incomplete in a large cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AllocationHealth {
    /// `None` until the leader's first report.
    pub order: Option<OfferOrder>,
    /// Ids of the frameworks that have let an offer expire, and have answered none since.
    pub hoarding: BTreeSet<String>,
    /// The agents that have a link, but cannot start tasks.
    pub agents: AgentHealth,
    /// Number of lost agents that are not marked unreachable, because too many agents are disconnected.
    pub removals_held: u64,
    /// The longest recent delay of the leader's work, in milliseconds, if the leader is overloaded.
    pub overload_lag_ms: Option<u64>,
    /// The cluster time at which each disconnected framework is removed, in milliseconds, by id.
    pub failover_ends: BTreeMap<String, u64>,
}

/// The frameworks that wait for offers, by id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OfferOrder(BTreeMap<String, Vec<RankedWait>>);

/// A [`QueuedClient`] with its rank. The lowest rank is served first.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct RankedWait {
    pub(crate) role: String,
    pub(crate) rank: usize,
    pub(crate) since_ms: u64,
    pub(crate) is_starving: bool,
}

impl OfferOrder {
    /// Indexes the allocator's queue.
    pub fn new(queue: impl IntoIterator<Item = QueuedClient>) -> Self {
        let mut waits = BTreeMap::<_, Vec<_>>::new();
        for (rank, QueuedClient { framework, role, since, is_starving, .. }) in queue.into_iter().enumerate()
        {
            let wait = RankedWait { role: role.to_string(), rank, since_ms: since.0, is_starving };
            waits.entry(framework.to_string()).or_default().push(wait);
        }
        Self(waits)
    }
}

impl AllocationHealth {
    pub(crate) fn waits_of(&self, framework: &str) -> impl Iterator<Item = &RankedWait> {
        self.order.as_ref().and_then(|order| order.0.get(framework)).into_iter().flatten()
    }
}

/// The reasons why agents that have a link cannot start tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AgentHealth {
    /// The agents that have conditions.
    pub conditions: ConditionsByAgent,
    /// True while the leader lacks disk space or memory. It then offers no agent, and pauses all stacks.
    #[serde(rename = "is_leader_full")]
    pub leader_has_shortage: bool,
    /// The cluster time at which the holds of a framework are expected to end, in milliseconds, by id.
    #[serde(default)]
    pub expected_starts: BTreeMap<String, u64>,
}

impl AgentHealth {
    /// Returns the [`Self::expected_starts`] of a queue.
    pub fn expected_starts_of(queue: &[QueuedClient]) -> BTreeMap<String, u64> {
        let holders = queue.iter().filter_map(|client| Some((&client.framework, client.expected_start?)));
        holders
            .map(|(id, start)| (id.to_string(), start.0.next_multiple_of(EXPECTED_START_STEP_MS)))
            .collect()
    }
}

/// Precision of an expected start, in milliseconds. Each change makes the cached views outdated.
const EXPECTED_START_STEP_MS: u64 = 10_000;

/// A master.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// Node id.
    pub node: u64,
    /// Address for other masters.
    pub raft: String,
    /// Address for clients.
    pub client: String,
    /// The last known host name of its machine.
    pub hostname: Option<String>,
    /// The last known fault domain, as `region/zone`.
    pub domain: Option<String>,
    /// True if the master counts for the quorum.
    pub is_voter: bool,
    /// True if the master answers the leader and keeps up with its log. `None` if the leader has not
    /// answered.
    pub is_healthy: Option<bool>,
    /// Time at which `is_healthy` last changed, in milliseconds since 1970.
    pub health_changed_ms: Option<u64>,
    /// Time since the last answer to the leader, in milliseconds.
    pub silent_ms: Option<u64>,
    /// Number of log entries that the master lacks.
    pub lag_entries: Option<u64>,
    /// Number of snapshot bytes sent so far. `None` unless the leader is sending a snapshot to the master.
    pub snapshot_sent_bytes: Option<u64>,
    /// Size of that snapshot, in bytes.
    pub snapshot_bytes: Option<u64>,
    /// The master's own measurements. `None` if neither its heartbeats nor its answers arrive.
    pub vitals: Option<MemberVitals>,
    /// The invariant that the master's state violated at its last check. The text names no object.
    pub violated_invariant: Option<String>,
    /// Index of the master's last committed entry, if the cluster has lost entries that the master has.
    pub kept_history: Option<u64>,
}

impl Member {
    /// Names the master for people, such as `2 (m5)`.
    pub fn label(&self) -> String {
        match &self.hostname {
            Some(hostname) => format!("{} ({hostname})", self.node),
            None => self.node.to_string(),
        }
    }

    /// Like [`Member::label`], with one of the master's addresses.
    pub(crate) fn label_at(&self, address: &str) -> String {
        match &self.hostname {
            Some(hostname) => format!("{} ({hostname}, {address})", self.node),
            None => format!("{} ({address})", self.node),
        }
    }
}

/// The measurements in the heartbeats of a master.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct MemberVitals {
    /// Time of a write to the disk in milliseconds, if that is too long.
    pub slow_write_ms: Option<u64>,
    /// Time for which entries have waited to be committed or applied in milliseconds, if that is too long.
    pub stall_ms: Option<u64>,
    /// True if disk space, memory or file descriptors have reached their reserve.
    pub lacks_resources: bool,
    /// True if most agents reach another master, but not this one.
    pub is_cut_off: bool,
    /// Number of agents that reach another master, but not this one. In a large cluster, only a sample is
    /// counted.
    pub missing_agents: u32,
    /// True if the master runs at other addresses than those in the membership.
    pub is_misplaced: bool,
}

impl Health {
    /// Number of voters.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.is_voter).count()
    }

    /// Number of voters that form a majority.
    pub fn quorum(&self) -> usize {
        self.voters() / 2 + 1
    }

    /// The members that are unreachable, or that the leader knows to be unhealthy.
    pub fn unhealthy(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.iter();
        members
            .filter(|member| member.is_healthy == Some(false) || self.state_of(member) == State::Unreachable)
    }

    /// Returns the time since the health of a member last changed, in milliseconds.
    pub fn stable_ms(&self, member: &Member) -> Option<u64> {
        member.health_changed_ms.map(|changed| self.now_ms.saturating_sub(changed))
    }

    /// Names a master for people, as [`Member::label`] does.
    pub fn label_of(&self, node: u64) -> String {
        self.member(node).map_or_else(|| node.to_string(), Member::label)
    }

    /// Returns the label `instance` of a member in Prometheus. It has the host name in place of an IP
    /// address, if no other member has that name.
    pub fn instance_of(&self, member: &Member) -> String {
        let namesakes = self.members.iter().filter(|other| other.hostname == member.hostname).count();
        match (&member.hostname, member.client.parse::<SocketAddr>()) {
            (Some(hostname), Ok(address)) if namesakes == 1 => format!("{hostname}:{}", address.port()),
            _ => member.client.clone(),
        }
    }

    /// Returns the member with this node id.
    pub(crate) fn member(&self, node: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    /// Returns true if the member runs, but the leader does not reach it. Without a leader, any other master
    /// counts.
    pub(crate) fn is_blocked(&self, member: &Member) -> bool {
        let mut paths = self.blocked_paths.iter();
        paths.any(|path| path.to == member.node && self.leader.is_none_or(|leader| leader == path.from))
    }

    /// Returns the state of a member. Only a master that the leader knows to be up to date is a follower, so
    /// that a rolling restart can wait for it.
    pub fn state_of(&self, member: &Member) -> State {
        match member.is_healthy {
            _ if self.leader == Some(member.node) => State::Leader,
            Some(true) if member.is_voter => State::Follower,
            Some(true) => State::Learner,
            _ if member.vitals.is_none() => State::Unreachable,
            _ if self.leader.is_none() => State::NoLeader,
            Some(false) if self.is_blocked(member) => State::Unreachable,
            Some(false) => State::CatchingUp,
            None => State::Unknown,
        }
    }

    pub(crate) fn masters(&self) -> impl Iterator<Item = Master> {
        self.members.iter().map(|member| Master {
            node: member.node,
            address: member.client.clone(),
            state: self.state_of(member).into(),
            is_voter: member.is_voter,
            domain: member.domain.clone().unwrap_or_default(),
            hostname: member.hostname.clone().unwrap_or_default(),
        })
    }
}
