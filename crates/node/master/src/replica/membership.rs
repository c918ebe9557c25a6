//! Reports the members of the cluster and their health to operators.

use mesarch_consensus::{Handle, Health, Members};
use mesarch_consensus_core::{
    handover::Vitals,
    reachability::{self, BlockedPath},
};
use mesarch_types::NodeId;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

use super::state_machine::CommandResult;

/// All members, as seen by one master.
#[derive(Debug, Serialize)]
pub(crate) struct MembershipReport {
    /// The latest known Raft term.
    pub(crate) term: u64,
    /// Node id of the leader, if known.
    pub(crate) leader: Option<u64>,
    /// True while a change of the members is in progress.
    pub(crate) changing: bool,
    /// Number of voters that may fail, so that the others still elect a leader that agents reach. `None`
    /// unless this master leads.
    pub(crate) failures_tolerated: Option<u32>,
    /// The members, sorted by node id.
    pub(crate) members: Vec<MemberView>,
}

/// A member of the cluster. Its health is only known to the leader.
#[derive(Debug, Serialize)]
pub(crate) struct MemberView {
    /// Node id.
    pub(crate) node: u64,
    /// Address for other masters, as `host:port`.
    pub(crate) raft: String,
    /// Address for clients, as `host:port`.
    pub(crate) client: String,
    /// Role in the cluster.
    pub(crate) role: MemberRole,
    /// True if the member has responded recently and has nearly the whole log.
    pub(crate) healthy: Option<bool>,
    /// Time since `healthy` has changed under this leader, in milliseconds.
    pub(crate) healthy_ms: Option<u64>,
    /// Time since the last response to the leader, in milliseconds.
    pub(crate) silent_ms: Option<u64>,
    /// Number of log entries that the member is not known to have.
    pub(crate) lag_entries: Option<u64>,
    /// Number of snapshot bytes sent so far. `None` unless a snapshot is being sent.
    pub(crate) snapshot_sent_bytes: Option<u64>,
    /// Size of that snapshot, in bytes.
    pub(crate) snapshot_bytes: Option<u64>,
}

/// Role of a member in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberRole {
    Leader,
    Voter,
    Learner,
}

impl MemberRole {
    /// Returns true if the member counts for the quorum.
    pub(crate) fn votes(self) -> bool {
        self != Self::Learner
    }
}

impl MembershipReport {
    /// Returns the members as this master currently sees them.
    pub(crate) fn of(consensus: &Handle<CommandResult>) -> Self {
        let status = consensus.status();
        let health = consensus.health();
        let leader = status.leader;
        let failures_tolerated = (!health.is_empty())
            .then(|| tolerated(&status.members, &health, &consensus.blocked_paths(), consensus.vitals()));
        let mut members: Vec<MemberView> = status
            .members
            .all()
            .map(|(node, info)| {
                let voter = status.members.voters.contains_key(node);
                let role = if leader == Some(*node) {
                    MemberRole::Leader
                } else if voter {
                    MemberRole::Voter
                } else {
                    MemberRole::Learner
                };
                let known = health.get(node);
                let snapshot = known.and_then(|it| it.snapshot);
                MemberView {
                    node: node.0,
                    raft: info.raft.clone(),
                    client: info.client.clone(),
                    role,
                    healthy: known.map(|it| it.healthy),
                    healthy_ms: known.map(|it| it.for_ms),
                    silent_ms: known.and_then(|it| it.silent_ms),
                    lag_entries: known.and_then(|it| it.lag),
                    snapshot_sent_bytes: snapshot.map(|it| it.sent),
                    snapshot_bytes: snapshot.map(|it| it.bytes),
                }
            })
            .collect();
        members.sort_by_key(|member| member.node);
        let term = status.term;
        let leader = leader.map(|node| node.0);
        Self { term, leader, changing: consensus.is_changing_members(), failures_tolerated, members }
    }
}

fn tolerated(
    members: &Members,
    health: &BTreeMap<NodeId, Health>,
    blocked_paths: &[BlockedPath],
    mut vitals: BTreeMap<NodeId, Vitals>,
) -> u32 {
    let is_healthy = |node: &&NodeId| health.get(node).is_some_and(|known| known.healthy);
    let healthy: BTreeSet<_> = members.voters.keys().filter(is_healthy).copied().collect();
    let for_election = reachability::failures_tolerated(members.voters.len(), &healthy, blocked_paths);
    vitals.retain(|node, _| healthy.contains(node));
    let vitals: Vec<_> = vitals.into_values().collect();
    for_election.unwrap_or(0).min(reachability::spare_leaders(&vitals))
}

#[cfg(test)]
mod tests {
    use mesarch_consensus_core::reachability::Blockage;

    use super::*;

    fn of_three_voters<T: Clone>(value: T) -> BTreeMap<NodeId, T> {
        (1..=3).map(|node| (NodeId(node), value.clone())).collect()
    }

    #[test]
    fn none_of_three_healthy_voters_may_fail_while_a_path_is_blocked() {
        let members = Members { voters: of_three_voters(Default::default()), ..Members::default() };
        let health = of_three_voters(Health {
            healthy: true,
            is_responding: true,
            for_ms: 0,
            silent_ms: Some(0),
            lag: Some(0),
            snapshot: None,
        });
        let vitals = of_three_voters(Vitals::default());
        let blocked = BlockedPath { from: NodeId(2), to: NodeId(3), blockage: Blockage::All };

        assert_eq!(tolerated(&members, &health, &[], vitals.clone()), 1);
        assert_eq!(tolerated(&members, &health, &[blocked], vitals), 0);
    }
}
