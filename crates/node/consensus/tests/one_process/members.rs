//! Changes of the membership. The cluster must keep its quorum and all acknowledged commands.

use std::time::Duration;

use mesarch_consensus::{MembershipError, MembershipRefusal, NodeId, NodeInfo, StartError};
use mesarch_storage::{DataDir, LogBackend, SledLog, backend::MetaKey, codec::encode_vote, types::vote};
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, PATIENCE, plain, until};

/// Feature level of the nodes in these tests.
const LEVEL: u32 = 1;
/// Time until a node without a leader has asked the others if it was removed. It asks after three seconds,
/// and checks once a second.
const ASKS_WITHIN: Duration = Duration::from_secs(5);

/// Starts node `id` and adds it as a learner. Returns the leader's answer.
async fn add(cluster: &mut Cluster, id: u64) -> Result<(), MembershipError> {
    cluster.add(id).await;
    cluster.start_node(id, None).await.unwrap();
    let (leader, _) = cluster.leader().await;
    cluster.handle(leader).add_learner(NodeId(id), cluster.infos[&NodeId(id)].clone(), LEVEL).await
}

/// Waits until node `id` ends by itself, and returns the reason.
async fn ended(cluster: &mut Cluster, id: u64) -> String {
    let node = cluster.nodes.remove(&id).unwrap();
    let why = timeout(PATIENCE, node.running.failed()).await.expect("it ends by itself");
    node.running.halt().await.unwrap();
    why.to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn members_can_be_added_and_removed_members_stop() {
    let mut cluster = Cluster::start(1, plain).await;
    cluster.commit(1).await;
    for id in [2, 3] {
        add(&mut cluster, id).await.unwrap();
        cluster.settled(id, &[1]).await;
        cluster.handle(1).promote(NodeId(id)).await.unwrap();
    }
    assert_eq!(cluster.handle(1).membership().voters.len(), 3);
    assert_eq!(cluster.handle(3).identity(), cluster.handle(1).identity());
    let health = cluster.handle(1).health();
    assert!(health.len() == 3 && health.values().all(|health| health.healthy), "{health:?}");
    assert!(cluster.handle(2).health().is_empty(), "only the leader knows");
    cluster.handle(1).remove(NodeId(3)).await.unwrap();
    let why = ended(&mut cluster, 3).await;
    assert!(why.contains("removed this master from the cluster"), "{why}");
    let again = cluster.start_node(3, None).await.unwrap_err();
    assert!(matches!(again, StartError::Removed { .. }), "{again}");
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    let members = cluster.handle(1).memberships().borrow().clone();
    assert_eq!((members.voters.len(), members.learners.len()), (2, 0));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_whose_addition_was_not_committed_is_not_removed() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    cluster.commit(1).await;
    let (leader, _) = cluster.leader().await;
    cluster.add(4).await;
    cluster.start_node(4, None).await.unwrap();
    let handle = cluster.handle(leader).clone();
    let info = cluster.infos[&NodeId(4)].clone();

    // Only node 4 receives the entry that adds it. Then the leader ends.
    cluster.connect(leader, false).await;
    let adding = tokio::spawn({
        let info = info.clone();
        async move { handle.add_learner(NodeId(4), info, LEVEL).await }
    });
    until(|| cluster.handle(4).membership().learners.contains_key(&NodeId(4)).then_some(())).await;
    cluster.halt(leader).await;
    assert!(adding.await.unwrap().is_err());
    let (next, _) = cluster.leader().await;
    cluster.handle(next).remove(NodeId(leader)).await.unwrap();

    // Without a leader, node 4 asks the others if it was removed.
    sleep(ASKS_WITHIN).await;
    assert_eq!(cluster.handle(4).fatal().reason(), None);
    cluster.handle(next).add_learner(NodeId(4), info, LEVEL).await.unwrap();
    cluster.settled(4, &[1]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_removed_while_down_learns_it_at_its_next_start() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    // A commit needs only two nodes, and a node that has never seen its membership committed does not ask.
    cluster.all_settled(&[1]).await;
    let (leader, term) = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.halt(away).await;
    cluster.handle(leader).remove(NodeId(away)).await.unwrap();
    cluster.start_node(away, None).await.unwrap();
    let why = ended(&mut cluster, away).await;
    assert!(why.contains("removed this master"), "{why}");
    assert_eq!(cluster.leader().await, (leader, term), "it disturbed nobody");
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_reused_node_id_is_rejected_by_every_leader() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    cluster.all_settled(&[1]).await;
    let (leader, _) = cluster.leader().await;
    let lost = leader % 3 + 1;
    cluster.halt(lost).await;
    cluster.handle(leader).remove(NodeId(lost)).await.unwrap();
    add(&mut cluster, 4).await.unwrap();
    cluster.handle(leader).promote(NodeId(4)).await.unwrap();
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    cluster.handle(leader).transfer(Some(NodeId(4))).await.unwrap();
    let refused = add(&mut cluster, lost).await.unwrap_err();
    assert!(refused.to_string().contains("needs a new node id"), "{refused}");
    assert_eq!(cluster.leader().await.0, 4);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_change_that_would_lose_the_quorum_is_rejected() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    let (leader, _) = cluster.leader().await;
    let away = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    cluster.halt(away).await;
    let handle = cluster.handle(leader).clone();
    until(|| handle.health().get(&NodeId(away)).is_some_and(|health| !health.healthy).then_some(())).await;
    let quorum = MembershipRefusal::Quorum { node: NodeId(other), healthy: 1, voters: 2, needed: 2 };
    assert_eq!(handle.remove(NodeId(other)).await, Err(quorum.into()));
    let nobody = NodeInfo { raft: "127.0.0.1:9".into(), client: "127.0.0.1:8".into() };
    let unheard = handle.add_learner(NodeId(9), nobody, LEVEL).await.unwrap_err();
    assert!(matches!(&unheard, MembershipError::Rule(MembershipRefusal::DoesNotAnswer { .. })), "{unheard}");
    cluster.add(4).await;
    cluster.start_node(4, None).await.unwrap();
    let info = cluster.infos[&NodeId(4)].clone();
    let old = handle.add_learner(NodeId(4), info.clone(), LEVEL + 1).await;
    assert_eq!(
        old,
        Err(MembershipRefusal::TooOld { node: NodeId(4), known: LEVEL, level: LEVEL + 1 }.into())
    );
    handle.add_learner(NodeId(4), info, LEVEL).await.unwrap();
    cluster.settled(4, &[1]).await;
    cluster.halt(4).await;
    until(|| handle.health().get(&NodeId(4)).is_some_and(|health| !health.healthy).then_some(())).await;
    assert_eq!(handle.promote(NodeId(4)).await, Err(MembershipRefusal::Silent(NodeId(4)).into()));
    let follower = cluster.handle(other).remove(NodeId(4)).await;
    assert_eq!(follower, Err(MembershipError::NotLeader { leader: Some(NodeId(leader)) }));
    // Stopped nodes and learners can be removed.
    handle.remove(NodeId(4)).await.unwrap();
    handle.remove(NodeId(away)).await.unwrap();
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_transfers_its_leadership_before_its_removal() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    let (leader, _) = cluster.leader().await;
    let moved = cluster.handle(leader).remove(NodeId(leader)).await.unwrap_err();
    assert!(
        matches!(moved, MembershipError::NotLeader { leader: Some(next) } if next.0 != leader),
        "{moved}"
    );
    let (next, _) = cluster.leader_but(Some(leader)).await;
    assert_eq!(cluster.handle(next).membership().voters.len(), 3, "nothing else was done yet");
    cluster.handle(next).remove(NodeId(leader)).await.unwrap();
    let why = ended(&mut cluster, leader).await;
    assert!(why.contains("removed this master"), "{why}");
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    let (last, _) = cluster.leader().await;
    let other = *cluster.nodes.keys().find(|id| **id != last).unwrap();
    cluster.handle(last).remove(NodeId(other)).await.unwrap();
    let only = cluster.handle(last).remove(NodeId(last)).await;
    assert_eq!(only, Err(MembershipRefusal::LastVoter(NodeId(last)).into()));
    cluster.commit(3).await;
    drop(ended(&mut cluster, other).await);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_same_initial_members_on_all_nodes_create_one_cluster() {
    let mut cluster = Cluster::plan(3, plain).await;
    let members = cluster.infos.clone();
    for id in [2, 1] {
        cluster.start_node(id, Some(members.clone())).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    for id in [1, 2] {
        assert_eq!(cluster.handle(id).identity().0, None, "node {id} waits for node 3");
    }
    cluster.start_node(3, Some(members.clone())).await.unwrap();
    cluster.commit(1).await;
    cluster.all_settled(&[1]).await;

    // The first member loses its disk while the others are down. It must not create another cluster.
    cluster.halt_all().await;
    cluster.new_disk(1);
    cluster.start_node(1, Some(members.clone())).await.unwrap();
    cluster.start_node(2, Some(members.clone())).await.unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(cluster.handle(1).identity().0, None);
    cluster.start_node(3, Some(members)).await.unwrap();
    cluster.commit(2).await;
    cluster.settled(3, &[1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_member_follows_a_leader_that_it_has_never_heard_of() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    cluster.all_settled(&[1]).await;
    cluster.halt(3).await;
    for id in [4, 5] {
        add(&mut cluster, id).await.unwrap();
        cluster.settled(id, &[1]).await;
        let (leader, _) = cluster.leader().await;
        cluster.handle(leader).promote(NodeId(id)).await.unwrap();
    }
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    // Now the majority needs node 3, and none of the members that it knows runs.
    cluster.halt(1).await;
    cluster.halt(2).await;
    cluster.start_node(3, None).await.unwrap();
    cluster.commit(3).await;
    cluster.all_settled(&[1, 2, 3]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_created_after_a_crash_that_left_only_the_first_vote() {
    let mut cluster = Cluster::plan_on_sled(1, plain).await;
    let members = cluster.infos.clone();
    let dir = DataDir::open(&cluster.options(1).data_dir, NodeId(1)).unwrap();
    dir.begin_bootstrap(&members.iter().map(|(id, info)| (id.0, info.clone())).collect()).unwrap();
    let mut log = SledLog::open(&dir.log_folder()).unwrap();
    log.put_meta(MetaKey::Vote, &encode_vote(&vote(1, 1, false))).unwrap();
    log.sync().unwrap();
    drop((log, dir));
    cluster.start_node(1, Some(members)).await.unwrap();
    cluster.commit(1).await;
    cluster.halt_all().await;
}
