//! Computes which failures the masters survive, from the leader's measurements.

use mesarch_consensus::{Health, Members};
use mesarch_consensus_core::{
    handover::Vitals,
    reachability::{self, BlockedPath},
};
use mesarch_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the number of voters that may fail, so that the others still elect a leader that agents reach.
pub(crate) fn tolerated(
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
