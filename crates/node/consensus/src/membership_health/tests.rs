use super::*;
use crate::status::Replication;

const LEADER: NodeId = NodeId(1);

fn info(node: u64) -> NodeInfo {
    NodeInfo { raft: format!("m{node}:5052"), client: format!("m{node}:5050") }
}

fn named(nodes: &[u64]) -> BTreeMap<NodeId, NodeInfo> {
    nodes.iter().map(|node| (NodeId(*node), info(*node))).collect()
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    Members { voters: named(voters), learners: named(learners) }
}

/// Status of node 1 as leader with last log index 5,000. `others` contains the id, the matched log index and
/// the time since the last response in ms for each other node.
fn status(members: Members, others: &[(u64, u64, u64)]) -> Status {
    let replication = others.iter().map(|(node, matched, silent_ms)| {
        let matched = Some(*matched);
        let silent_ms = Some(*silent_ms);
        (NodeId(*node), Replication { matched, silent_ms, round_ms: 0, snapshot: None })
    });
    let replication = replication.collect();
    Status { role: Role::Leader, last_log: Some(5_000), members, replication, ..Status::blank(LEADER) }
}

fn health_tracker() -> HealthTracker {
    HealthTracker::new(Timing::default())
}

#[test]
fn a_voter_can_be_removed_only_with_a_healthy_majority_left() {
    let quorum = |node, healthy, voters, needed| {
        Err(MembershipRefusal::Quorum { node: NodeId(node), healthy, voters, needed })
    };
    /// Voters, unresponsive voters, the voter to remove, and the expected result.
    type Case<'a> = (&'a [u64], &'a [u64], u64, Result<(), MembershipRefusal>);
    let table: &[Case<'_>] = &[
        (&[1, 2, 3], &[], 2, Ok(())),
        (&[1, 2, 3], &[2], 2, Ok(())),
        (&[1, 2, 3], &[3], 2, quorum(2, 1, 2, 2)),
        (&[1, 2, 3], &[], 9, Err(MembershipRefusal::NotAMember(NodeId(9)))),
        (&[1, 2, 3, 4, 5], &[4, 5], 4, Ok(())),
        (&[1, 2, 3, 4, 5], &[4, 5], 2, quorum(2, 2, 4, 3)),
        (&[1, 2], &[2], 2, Ok(())),
        (&[1, 2], &[], 1, Ok(())),
        (&[1, 2], &[2], 1, quorum(1, 0, 1, 1)),
        (&[1], &[], 1, Err(MembershipRefusal::LastVoter(LEADER))),
        // Node 7 is a learner and does not count for the quorum.
        (&[1, 2, 3], &[2, 3], 7, Ok(())),
    ];
    for (voters, away, node, expect) in table {
        let others = voters.iter().filter(|voter| **voter != 1);
        let others = others.map(|voter| (*voter, 5_000, if away.contains(voter) { 60_000 } else { 10 }));
        let status = status(members(voters, &[7]), &others.collect::<Vec<_>>());
        let found = may_remove(&status.members, &health_tracker().health(&status), &[], NodeId(*node));
        assert_eq!(&found, expect, "{voters:?} without {node}, away: {away:?}");
    }
}

#[test]
fn a_learner_is_promoted_only_if_it_answers_and_is_up_to_date() {
    let table = [
        (5_000, 10, Ok(())),
        (4_999, 10, Err(MembershipRefusal::Lags { node: NodeId(4), lag: 1 })),
        (5_000, 60_000, Err(MembershipRefusal::Silent(NodeId(4)))),
    ];
    for (matched, silent_ms, expect) in table {
        let status = status(members(&[1], &[4]), &[(4, matched, silent_ms)]);
        let found = may_promote(&status.members, &health_tracker().health(&status), NodeId(4));
        assert_eq!(found, expect, "{matched} {silent_ms}");
    }
    let unknown = status(members(&[1], &[4]), &[]);
    let health = health_tracker().health(&unknown);
    assert_eq!(may_promote(&unknown.members, &health, NodeId(4)), Err(MembershipRefusal::Silent(NodeId(4))));
    assert_eq!(
        may_promote(&unknown.members, &health, NodeId(5)),
        Err(MembershipRefusal::NotAMember(NodeId(5)))
    );
    assert_eq!(may_promote(&unknown.members, &health, LEADER), Ok(()), "it votes already");
}

#[test]
fn a_voter_that_answers_but_does_not_advance_counts_for_nothing() {
    let health_tracker = health_tracker();
    let began = Instant::now();
    let at = |seconds: u64| began + Duration::from_secs(seconds);
    let uncommitted = status(members(&[1, 2, 3], &[]), &[(2, 5_000, 10), (3, 4_980, 10)]);
    let committed = Status { committed: Some(5_000), ..uncommitted.clone() };
    let before_election = Status { last_log: Some(4_980), ..Status::blank(LEADER) };
    health_tracker.health_at(&before_election, at(0));

    let health = health_tracker.health_at(&committed, at(1));
    assert!(health[&NodeId(3)].healthy, "the entries are on their way");
    assert!(may_take_over(&committed, &health, NodeId(3)));

    let health = health_tracker.health_at(&committed, at(7));
    assert!(!health[&NodeId(3)].healthy);
    assert!(may_remove(&committed.members, &health, &[], NodeId(2)).is_err());
    assert!(!may_take_over(&committed, &health, NodeId(3)));
    assert!(may_take_over(&uncommitted, &health, NodeId(3)), "it could win the election");
}

#[test]
fn a_new_member_needs_an_unused_id_and_unused_addresses() {
    let known = members(&[1, 2], &[3]);
    let taken = |address: &str, node| {
        Err(MembershipRefusal::AddressTaken { address: address.to_owned(), node: NodeId(node) })
    };
    let half = NodeInfo { raft: "m9:5052".into(), client: "m2:5050".into() };
    for (node, info, expect) in [
        (4, info(4), Ok(false)),
        (3, info(3), Ok(true)),
        (3, info(4), Err(MembershipRefusal::OtherAddress(NodeId(3)))),
        (4, info(3), taken("m3:5052", 3)),
        (4, half, taken("m2:5050", 2)),
    ] {
        assert_eq!(may_add(&known, NodeId(node), &info), expect, "{node} {info}");
    }
}

#[test]
fn a_cluster_on_loopback_admits_no_other_machine() {
    let at = |host: &str| NodeInfo { raft: format!("{host}:5052"), client: format!("{host}:5050") };
    let known = Members { voters: [(LEADER, at("127.0.0.1"))].into(), learners: BTreeMap::new() };
    assert_eq!(may_add(&known, NodeId(2), &at("127.0.0.2")), Ok(false));
    assert!(matches!(may_add(&known, NodeId(2), &at("10.0.0.2")), Err(MembershipRefusal::Loopback { .. })));
}

#[test]
fn only_a_leader_reports_health_and_its_duration() {
    let health_tracker = health_tracker();
    let began = Instant::now();
    let at = |ms: u64| began + Duration::from_millis(ms);
    let health_at = |silent_ms: u64, now: u64| {
        let status = status(members(&[1, 2], &[]), &[(2, 5_000, silent_ms)]);
        let health = health_tracker.health_at(&status, at(now))[&NodeId(2)];
        (health.healthy, health.for_ms)
    };
    assert_eq!(health_at(10, 0), (true, 0));
    assert_eq!(health_at(10, 700), (true, 700));
    assert_eq!(health_at(3_000, 1_000), (false, 0));
    assert_eq!(health_at(9_000, 7_000), (false, 6_000));
    let mut follower = status(members(&[1, 2], &[]), &[]);
    follower.role = Role::Follower;
    assert!(health_tracker.health_at(&follower, at(7_000)).is_empty());
    assert_eq!(health_at(10, 8_000), (true, 0), "another reign begins anew");
}

#[test]
fn gauges_report_the_known_health_of_a_member() {
    let snapshot = Some(SnapshotProgress { sent: 3, bytes: 9 });
    let health = Health {
        healthy: false,
        is_responding: false,
        for_ms: 1_500,
        silent_ms: None,
        lag: Some(7),
        snapshot,
    };
    let told: Vec<_> = gauges(Some(&health)).into_iter().filter(|(_, value)| !value.is_nan()).collect();
    let expect = [
        (names::RAFT_MEMBER_HEALTHY, 0.0),
        (names::RAFT_MEMBER_STABLE_SECONDS, 1.5),
        (names::RAFT_MEMBER_LAG_ENTRIES, 7.0),
        (names::RAFT_MEMBER_SNAPSHOT_SENT_BYTES, 3.0),
        (names::RAFT_MEMBER_SNAPSHOT_BYTES, 9.0),
    ];
    assert_eq!(told, expect);
    assert!(gauges(None).iter().all(|(_, value)| value.is_nan()));
}

#[test]
fn a_node_replaces_only_the_member_at_its_raft_address() {
    let members =
        Members { voters: [1, 2].map(|node| (NodeId(node), info(node))).into(), ..Members::default() };
    let replaced = |node, info| may_replace(&members, NodeId(node), &info);
    assert_eq!(replaced(3, info(2)), Ok(Some(NodeId(2))));
    assert_eq!([replaced(3, info(3)), replaced(2, info(2))], [Ok(None), Ok(None)]);
    assert_eq!(replaced(3, NodeInfo { client: info(2).client, ..info(3) }), Ok(None));
    assert_eq!(replaced(1, info(2)), Err(MembershipRefusal::OtherAddress(NodeId(1))));
    assert!(replaced(3, NodeInfo { client: info(1).client, ..info(2) }).is_err());
}
