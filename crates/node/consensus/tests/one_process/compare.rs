//! Comparison of states between nodes: a node with a wrong state must stop, and all others must continue.
//! Also tests that the leader learns the feature levels of all members.

use mesarch_consensus::{NodeId, Options};
use tokio::time::timeout;

use crate::support::{CHECKPOINT_EVERY, Cluster, PATIENCE, plain, small_log, until};

/// Changes a value that a node has applied, like a bit flip in memory.
fn damage(cluster: &Cluster, node: u64, number: u64) {
    cluster.nodes[&node].history.lock()[0] = number;
}

/// Commits numbers for two checkpoint intervals, so that every node reaches a checkpoint.
async fn commit_a_checkpoint(cluster: &Cluster, not: Option<u64>, first: u64) -> Vec<u64> {
    let numbers: Vec<u64> = (first..first + 2 * CHECKPOINT_EVERY as u64).collect();
    for number in &numbers {
        cluster.commit_but(not, *number).await;
    }
    numbers
}

/// Waits until a node stops by itself, and returns the reason.
async fn must_stop(cluster: &mut Cluster, id: u64) -> String {
    let node = cluster.nodes.remove(&id).unwrap();
    let why = timeout(PATIENCE, node.running.failed()).await.expect("it stops").to_string();
    node.running.halt().await.unwrap();
    why
}

async fn damaged(leads: bool) {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    cluster.all_settled(&[1]).await;
    let (leader, _) = cluster.leader().await;
    let wrong = if leads { leader } else { leader % 3 + 1 };
    damage(&cluster, wrong, 666);
    commit_a_checkpoint(&cluster, None, 100).await;
    let why = must_stop(&mut cluster, wrong).await;
    assert!(why.contains("on a majority of the masters"), "{why}");
    // The others continue. The stopped node's data on disk is correct, so the node can start again.
    let _ = cluster.commit(7).await;
    let expected = [vec![1], (100..100 + 20).collect(), vec![7]].concat();
    cluster.start_node(wrong, None).await.unwrap();
    cluster.all_settled(&expected).await;
    cluster.commit(8).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_a_different_state_stops() {
    damaged(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_different_state_stops() {
    damaged(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_divergent_node_stops_after_reconnecting() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    cluster.commit(1).await;
    cluster.all_settled(&[1]).await;
    let (leader, _) = cluster.leader().await;
    let wrong = leader % 3 + 1;
    damage(&cluster, wrong, 666);
    cluster.connect(wrong, false).await;
    commit_a_checkpoint(&cluster, Some(wrong), 100).await;
    assert!(cluster.handle(wrong).fatal().reason().is_none(), "it knows nothing yet");
    cluster.connect(wrong, true).await;
    must_stop(&mut cluster, wrong).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_restored_from_a_snapshot_has_the_same_digests() {
    let mut cluster = Cluster::start(3, small_log).await;
    cluster.commit(0).await;
    let (leader, _) = cluster.leader().await;
    let lagging = leader % 3 + 1;
    cluster.halt(lagging).await;
    let numbers: Vec<u64> = (0..200).collect();
    for number in &numbers[1..] {
        cluster.commit(*number).await;
    }
    until(|| cluster.handle(leader).status().purged.filter(|purged| *purged > 100)).await;
    cluster.start_node(lagging, None).await.unwrap();
    cluster.settled(lagging, &numbers).await;
    commit_a_checkpoint(&cluster, None, 1_000).await;
    damage(&cluster, lagging, 666);
    commit_a_checkpoint(&cluster, None, 2_000).await;
    must_stop(&mut cluster, lagging).await;
    cluster.halt_all().await;
}

fn level_by_id(options: &mut Options) {
    options.feature_level = options.node_id.0 as u32;
}

#[tokio::test(flavor = "multi_thread")]
async fn reachable_members_report_their_feature_level() {
    let mut cluster = Cluster::start(3, level_by_id).await;
    cluster.commit(1).await;
    // A commit needs only two nodes, so the third may not know the members yet.
    cluster.all_settled(&[1]).await;
    let known = cluster.handle(2).known_levels().await;
    assert_eq!(known, (1..=3).map(|id| (NodeId(id), Some(id as u32))).collect());
    cluster.halt(3).await;
    let known = cluster.handle(2).known_levels().await;
    assert_eq!(known, [(NodeId(1), Some(1)), (NodeId(2), Some(2)), (NodeId(3), None)].into());
    cluster.halt_all().await;
}
