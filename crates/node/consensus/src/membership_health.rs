//! Tracks the health of the members, and checks membership changes against rules that preserve the quorum.
//!
//! Raft itself accepts any change that the current majority commits, even if the new members have no majority
//! of running nodes. The leader therefore first checks each change against the current health of the members.
//! A refusal names the violated rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesarch_consensus_core::election::Timing;
use mesarch_consensus_core::reachability::{BlockedPath, failures_tolerated};
use mesarch_consensus_core::replication_progress::{LogGrowth, MemberProgress};
use mesarch_storage::NodeInfo;
use mesarch_telemetry::names;
use mesarch_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::backpressure::ApplyLagThrottle;
use crate::control::RaftControl;
use crate::erased::DynProposals;
use crate::metrics;
use crate::status::{Members, Role, SnapshotProgress, Status};

/// Minimum time without a response after which a member counts as unhealthy. Four heartbeat intervals apply
/// if they are longer.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// Number of replication rounds by which the silence of a slow or distant member may be longer. Its answers
/// can wait for its disk.
const SILENCE_ROUNDS: u64 = 4;
/// Duration of one write to its log, in ms, after which the leader counts as unhealthy. It continues to
/// commit through the followers, but its own disk no longer counts for a quorum.
const LEADER_WRITE_MS_MAX: u64 = 5_000;
/// Interval between two checks of the members.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Reason why a membership change is refused. The refused change has no effect. Each message names the
/// violated rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipRefusal {
    /// The node is not a member of the cluster.
    #[error("rule \"member\": node {0} is not a member")]
    NotAMember(NodeId),
    /// Another member already uses the address.
    #[error("rule \"address\": {address} is the address of node {node}")]
    AddressTaken {
        /// The address.
        address: String,
        /// The member that uses this address.
        node: NodeId,
    },
    /// A member has a loopback address, which the new node on another machine cannot reach.
    #[error(
        "rule \"address\": node {node} has the loopback address {address}; start it with another one, and run `mesarch members update`"
    )]
    Loopback {
        /// The Raft address of the member.
        address: String,
        /// The member.
        node: NodeId,
    },
    /// The node is already a member with a different address.
    #[error(
        "rule \"address\": node {0} is a member under another address; `mesarch members update` changes it"
    )]
    OtherAddress(NodeId),
    /// Two processes run with copies of one data directory.
    #[error(
        "rule \"one process\": another process still runs as node {node} at {address}; stop it for good first"
    )]
    StillRuns {
        /// The node.
        node: NodeId,
        /// The Raft address in the log.
        address: String,
    },
    /// The new node does not respond, or responds with another identity.
    #[error("rule \"answers\": node {node} does not answer at {address}: {why}")]
    DoesNotAnswer {
        /// The node.
        node: NodeId,
        /// Raft address of the node.
        address: String,
        /// Description of the failure.
        why: String,
    },
    /// The new node does not support the feature level of the cluster. It would stop at the first entry that
    /// it cannot decode.
    #[error("rule \"level\": node {node} supports feature levels up to {known}, the cluster uses {level}")]
    TooOld {
        /// The node.
        node: NodeId,
        /// The highest feature level that the node supports.
        known: u32,
        /// The feature level of the cluster.
        level: u32,
    },
    /// The node has not responded recently. As a voter, it would only increase the size of the quorum.
    #[error(
        "rule \"healthy\": node {0} has not answered recently; an unavailable voter only makes a quorum harder to reach"
    )]
    Silent(NodeId),
    /// The node does not keep up with the leader's log.
    #[error(
        "rule \"caught up\": node {node} lags by {lag} entries; wait until `mesarch members list` shows it as healthy"
    )]
    Lags {
        /// The node.
        node: NodeId,
        /// Number of missing log entries.
        lag: u64,
    },
    /// The node is the only voter.
    #[error("rule \"last voter\": node {0} is the only voter; promote another one first")]
    LastVoter(NodeId),
    /// The remaining voters would not have a healthy majority.
    #[error(
        "rule \"quorum\": without node {node}, {healthy} of {voters} voters would be healthy, and {needed} are needed; \
         bring others back first"
    )]
    Quorum {
        /// The node to remove.
        node: NodeId,
        /// Number of healthy voters after the removal.
        healthy: usize,
        /// Number of voters after the removal.
        voters: usize,
        /// Size of a majority after the removal.
        needed: usize,
    },
    /// The remaining voters might not elect a leader.
    #[error(
        "rule \"quorum\": without node {node}, an election could fail, because node {from} does not reach node {to}; repair this path first"
    )]
    BlockedPath {
        /// The node to remove.
        node: NodeId,
        /// The voter that opens the connections.
        from: NodeId,
        /// The voter that does not answer on them.
        to: NodeId,
    },
}

/// Health of a member, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    /// True if the member responds and [keeps up](mesarch_consensus_core::replication_progress) with the log.
    /// The leader is healthy unless a write to its log has been running for more than 5 s.
    pub healthy: bool,
    /// True if the member has responded recently.
    pub is_responding: bool,
    /// Time in ms since `healthy` last changed under the current leader.
    pub for_ms: u64,
    /// Time in ms since the last response; `None` if the member has not responded to the current leader.
    /// Always 0 for the leader itself.
    pub silent_ms: Option<u64>,
    /// Number of entries of the leader's log that the member is not known to have; `None` if the leader has
    /// no information.
    pub lag: Option<u64>,
    /// The snapshot transfer to this member, if one is in progress.
    pub snapshot: Option<SnapshotProgress>,
}

/// Records since when each member is healthy or unhealthy. Cheap to clone; all clones share their data.
#[derive(Clone, Debug)]
pub(crate) struct HealthTracker {
    known: Arc<Mutex<HealthHistory>>,
    silence_max_ms: u64,
    began: Instant,
}

#[derive(Debug, Default)]
struct HealthHistory {
    /// Term of the leader to which `members` belongs. A new term starts a new history.
    term: u64,
    members: BTreeMap<NodeId, MemberHistory>,
    log: LogGrowth,
}

#[derive(Debug)]
struct MemberHistory {
    progress: MemberProgress,
    healthy: bool,
    /// Time of the last change of `healthy`, counted from the creation of the tracker.
    since: Duration,
}

impl HealthTracker {
    pub(crate) fn new(timing: Timing) -> Self {
        let silence_max = SILENCE_MIN.max(timing.heartbeat * 4);
        Self { known: Arc::default(), silence_max_ms: silence_max.as_millis() as u64, began: Instant::now() }
    }

    /// Returns the current health of all members. Empty if `status` is not from a leader.
    pub(crate) fn health(&self, status: &Status) -> BTreeMap<NodeId, Health> {
        self.health_at(status, Instant::now())
    }

    fn health_at(&self, status: &Status, now: Instant) -> BTreeMap<NodeId, Health> {
        let now = now.saturating_duration_since(self.began);
        let mut known = self.known.lock();
        known.log.record(status.last_log.unwrap_or(0), now);

        if status.role != Role::Leader || known.term != status.term {
            known.term = status.term;
            known.members.clear();
        }
        if status.role != Role::Leader {
            return BTreeMap::new();
        }

        known.members.retain(|node, _| status.members.contains(*node));
        status.members.all().map(|(node, _)| (*node, self.update(&mut known, status, *node, now))).collect()
    }

    /// Updates the history of one member, and returns its health.
    fn update(&self, known: &mut HealthHistory, status: &Status, node: NodeId, now: Duration) -> Health {
        let unknown = MemberHistory { progress: MemberProgress::default(), healthy: false, since: now };
        let member = known.members.entry(node).or_insert(unknown);
        let replication = status.replication.get(&node);

        let (silent_ms, lag) = vitals(status, node);
        let round_ms = replication.map_or(0, |replication| replication.round_ms);
        let is_responding =
            silent_ms.is_some_and(|silent_ms| silent_ms <= self.silence_max_ms + SILENCE_ROUNDS * round_ms);

        let keeps_up = if node == status.node {
            status.log_write_ms <= LEADER_WRITE_MS_MAX
        } else if let Some(matched) = replication.and_then(|replication| replication.matched) {
            member.progress.update(&known.log, matched, Duration::from_millis(round_ms), now)
        } else {
            false
        };

        let healthy = is_responding && keeps_up;
        if member.healthy != healthy {
            member.healthy = healthy;
            member.since = now;
        }

        let for_ms = now.saturating_sub(member.since).as_millis() as u64;
        let snapshot = replication.and_then(|replication| replication.snapshot);
        Health { healthy, is_responding, for_ms, silent_ms, lag, snapshot }
    }
}

/// Returns the time since the last response in ms, and the number of missing log entries.
fn vitals(status: &Status, node: NodeId) -> (Option<u64>, Option<u64>) {
    if node == status.node {
        return (Some(0), Some(0));
    }
    let replication = status.replication.get(&node);
    let last = status.last_log.unwrap_or(0);
    let lag = replication.map(|it| last.saturating_sub(it.matched.unwrap_or(0)));
    (replication.and_then(|it| it.silent_ms), lag)
}

/// `None` if the Raft address has a host name.
pub(crate) fn is_loopback(info: &NodeInfo) -> Option<bool> {
    info.raft.parse().ok().map(|address: std::net::SocketAddr| address.ip().is_loopback())
}

/// Checks whether `node` may become a member with these addresses. Returns true if the node is already a
/// member.
pub(crate) fn may_add(members: &Members, node: NodeId, info: &NodeInfo) -> Result<bool, MembershipRefusal> {
    for (other, known) in members.all() {
        if *other == node {
            return if known == info { Ok(true) } else { Err(MembershipRefusal::OtherAddress(node)) };
        }
        if is_loopback(known) == Some(true) && is_loopback(info) == Some(false) {
            return Err(MembershipRefusal::Loopback { address: known.raft.clone(), node: *other });
        }
        for (address, taken) in [(&info.raft, &known.raft), (&info.client, &known.client)] {
            if address == taken {
                return Err(MembershipRefusal::AddressTaken { address: address.clone(), node: *other });
            }
        }
    }
    Ok(false)
}

/// Returns the other member at the Raft address of the new `node`, if there is one. Checks that `node` may
/// become a member in its place.
pub(crate) fn may_replace(
    members: &Members,
    node: NodeId,
    info: &NodeInfo,
) -> Result<Option<NodeId>, MembershipRefusal> {
    let Some((&old, _)) = members.all().find(|(other, known)| **other != node && known.raft == info.raft)
    else {
        return Ok(None);
    };
    let mut remaining = members.clone();
    remaining.voters.remove(&old);
    remaining.learners.remove(&old);
    may_add(&remaining, node, info).map(|_| Some(old))
}

/// Checks whether `node` may become a voter.
pub(crate) fn may_promote(
    members: &Members,
    health: &BTreeMap<NodeId, Health>,
    node: NodeId,
) -> Result<(), MembershipRefusal> {
    if members.voters.contains_key(&node) {
        return Ok(());
    }
    let known = health.get(&node).ok_or(MembershipRefusal::NotAMember(node))?;
    match known.lag {
        _ if known.healthy => Ok(()),
        Some(lag) if known.is_responding => Err(MembershipRefusal::Lags { node, lag }),
        _ => Err(MembershipRefusal::Silent(node)),
    }
}

/// Returns false if `node` would lose an election: it misses committed entries, and will not get them soon.
/// Missing other entries is no obstacle, because the cause may be the leader that wants to hand over.
pub(crate) fn may_take_over(status: &Status, health: &BTreeMap<NodeId, Health>, node: NodeId) -> bool {
    let matched = status.replication.get(&node).and_then(|replication| replication.matched);
    let misses_committed = matched.is_some() && matched < status.committed;
    !misses_committed || health.get(&node).is_some_and(|known| known.healthy)
}

/// Checks whether `node` can be removed without losing the quorum. Learners can always be removed.
pub(crate) fn may_remove(
    members: &Members,
    health: &BTreeMap<NodeId, Health>,
    blocked: &[BlockedPath],
    node: NodeId,
) -> Result<(), MembershipRefusal> {
    if members.learners.contains_key(&node) {
        return Ok(());
    }
    if !members.voters.contains_key(&node) {
        return Err(MembershipRefusal::NotAMember(node));
    }
    let left: BTreeSet<NodeId> = members.voters.keys().copied().filter(|voter| *voter != node).collect();
    if left.is_empty() {
        return Err(MembershipRefusal::LastVoter(node));
    }
    let voters = left.len();
    let healthy: BTreeSet<NodeId> =
        left.into_iter().filter(|voter| health.get(voter).is_some_and(|it| it.healthy)).collect();
    if failures_tolerated(voters, &healthy, blocked).is_some() {
        return Ok(());
    }
    let needed = voters / 2 + 1;
    Err(match blocked.iter().find(|path| healthy.contains(&path.from) && healthy.contains(&path.to)) {
        Some(path) if healthy.len() >= needed => {
            MembershipRefusal::BlockedPath { node, from: path.from, to: path.to }
        }
        _ => MembershipRefusal::Quorum { node, healthy: healthy.len(), voters, needed },
    })
}

/// Updates the gauges of the members and of the open proposals until `stop`.
pub(crate) async fn watch_members(
    control: Arc<RaftControl>,
    throttle: ApplyLagThrottle,
    proposals: Arc<dyn DynProposals>,
    stop: CancellationToken,
) {
    let mut ticks = tokio::time::interval(LOOK_EVERY);
    let mut shown = BTreeSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let status = control.status();
        let mut health = control.health_tracker.health(&status);
        if control.is_abandoned() {
            // Without a quorum the leader sends no appends, so running members look like dead ones.
            health.clear();
        }
        show(&status, &health, &mut shown);
        let behind = throttle.behind(|node| status.members.voters.contains_key(&NodeId(node)));
        ::metrics::gauge!(names::RAFT_NEAREST_VOTER_BEHIND_SECONDS).set(behind.as_secs_f64());
        ::metrics::gauge!(names::RAFT_COMMANDS_OPEN).set(proposals.open() as f64);
    }
}

fn show(status: &Status, health: &BTreeMap<NodeId, Health>, shown: &mut BTreeSet<NodeId>) {
    let voters = status.members.voters.len();
    let learners = status.members.learners.len();
    ::metrics::gauge!(names::RAFT_MEMBERS, "kind" => "voter").set(voters as f64);
    ::metrics::gauge!(names::RAFT_MEMBERS, "kind" => "learner").set(learners as f64);
    shown.extend(health.keys());
    for node in shown.iter() {
        for (name, value) in gauges(health.get(node)) {
            metrics::member(*node, name, value);
        }
    }
    shown.retain(|node| health.contains_key(node));
}

/// Returns the gauges of a member. Unknown values are NaN. All values are unknown on masters that do not
/// lead, and after the member was removed.
fn gauges(health: Option<&Health>) -> [(&'static str, f64); 5] {
    let snapshot = health.and_then(|it| it.snapshot);
    let known = [
        (names::RAFT_MEMBER_HEALTHY, health.map(|it| f64::from(u8::from(it.healthy)))),
        (names::RAFT_MEMBER_STABLE_SECONDS, health.map(|it| it.for_ms as f64 / 1e3)),
        (names::RAFT_MEMBER_LAG_ENTRIES, health.and_then(|it| it.lag).map(|lag| lag as f64)),
        (names::RAFT_MEMBER_SNAPSHOT_SENT_BYTES, snapshot.map(|it| it.sent as f64)),
        (names::RAFT_MEMBER_SNAPSHOT_BYTES, snapshot.map(|it| it.bytes as f64)),
    ];
    known.map(|(name, value)| (name, value.unwrap_or(f64::NAN)))
}

#[cfg(test)]
mod tests;
