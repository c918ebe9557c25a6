//! Computes which failures the masters survive, from the leader's measurements.

use mesarch_cluster_view::Member;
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

/// Returns the zones of which any one may fail. A voter without a zone may be in each of them.
pub(crate) fn zones_tolerated(
    members: &[Member],
    blocked_paths: &[BlockedPath],
    mut vitals: BTreeMap<NodeId, Vitals>,
) -> BTreeSet<String> {
    let voters: Vec<&Member> = members.iter().filter(|member| member.is_voter).collect();
    vitals
        .retain(|node, _| voters.iter().any(|voter| voter.node == node.0 && voter.is_healthy == Some(true)));

    let mut zones: BTreeSet<String> = voters.iter().filter_map(|voter| voter.domain.clone()).collect();
    zones.retain(|zone| {
        let inside = voters.iter().filter(|voter| voter.domain.as_ref().is_none_or(|own| own == zone));
        let lost = inside.map(|voter| NodeId(voter.node)).collect();
        reachability::survives_loss(voters.len(), &vitals, blocked_paths, &lost)
    });
    zones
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

    #[test]
    fn only_healthy_voters_with_another_zone_outlive_a_zone() {
        let voter = |node, zone: &str| Member {
            node,
            is_voter: true,
            is_healthy: Some(true),
            domain: Some(zone.to_owned()),
            ..Member::default()
        };
        let with_third = |third: Member| -> Vec<String> {
            let members = [voter(1, "a"), voter(2, "b"), third];
            zones_tolerated(&members, &[], of_three_voters(Vitals::default())).into_iter().collect()
        };

        assert_eq!(with_third(voter(3, "c")), ["a", "b", "c"]);
        assert_eq!(with_third(voter(3, "a")), ["b"]);
        assert_eq!(with_third(Member { is_healthy: Some(false), ..voter(3, "c") }), ["c"]);
        assert!(with_third(Member { domain: None, ..voter(3, "c") }).is_empty());
        assert!(with_third(Member { is_voter: false, ..voter(3, "c") }).is_empty());
    }
}
