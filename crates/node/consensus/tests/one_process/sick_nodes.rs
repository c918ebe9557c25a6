//! Nodes that run but are slow, distant or half cut off. With default settings, the others must keep
//! committing.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mesarch_consensus::{MembershipRefusal, NodeId, Options, Role, Timing, TransferError};
use mesarch_consensus_core::election_cause::ElectionCause;
use mesarch_consensus_core::handover::Trouble;
use mesarch_consensus_core::reachability::{Blockage, BlockedPath};
use tokio::time::sleep;

use crate::support::disk::Fault;
use crate::support::{Cluster, Speed, command, long_command, plain, production_timers, slow_timers, until};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Waits until all nodes have the first command. Returns the leader and its term.
async fn settled(cluster: &Cluster) -> (u64, u64) {
    cluster.commit(0).await;
    cluster.all_settled(&[0]).await;
    cluster.leader().await
}

fn others(leader: u64) -> [u64; 2] {
    [leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn set(cluster: &Cluster, nodes: &[u64], fault: Fault) {
    for node in nodes {
        *cluster.faults[node].lock() = fault;
    }
}

fn newest_term(cluster: &Cluster) -> u64 {
    cluster.nodes.values().map(|node| node.handle.status().term).max().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_election_opens_no_connection() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    let (leader, _) = settled(&cluster).await;
    let [one, other] = others(leader);
    let opened = |cluster: &Cluster| [cluster.connections(one, other), cluster.connections(other, one)];
    // For small messages, for entries, and for the crash detector.
    until(|| opened(&cluster).iter().all(|count| *count >= 3).then_some(())).await;
    let before = opened(&cluster);
    cluster.halt(leader).await;
    cluster.commit(1).await;
    assert_eq!(opened(&cluster), before);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_is_cut_off_for_a_long_time_starts_no_term() {
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    let (leader, term) = settled(&cluster).await;
    let [follower, _] = others(leader);

    // openraft's own timer would start an election after two timeouts of 15 s each.
    cluster.connect(follower, false).await;
    sleep(Duration::from_secs(32)).await;

    assert_eq!(newest_term(&cluster), term);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_connections_are_refused_starts_no_term() {
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    let (leader, term) = settled(&cluster).await;
    let [refused, other] = others(leader);
    for to in [leader, other] {
        cluster.refuse_from(refused, to).await;
        sleep(ms(700)).await;
        assert_eq!(newest_term(&cluster), term);
    }
    cluster.commit(1).await;
    cluster.all_settled(&[0, 1]).await;
    cluster.halt_all().await;
}

/// Node 1 notices the loss of its quorum after four seconds, and the others elect a leader after one.
fn long_timeouts_on_node_1(options: &mut Options) {
    production_timers(options);
    if options.node_id == NodeId(1) {
        options.timing = Timing { heartbeat: ms(100), election_min: ms(2000), election_max: ms(4000) };
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_with_longer_timeouts_than_its_voters_answers_no_stale_read() {
    let mut cluster = Cluster::start_wired(3, long_timeouts_on_node_1).await;
    let (leader, _) = settled(&cluster).await;
    if leader != 1 {
        cluster.handle(leader).transfer(Some(NodeId(1))).await.unwrap();
    }
    cluster.commit(1).await;
    cluster.connect(1, false).await;
    cluster.commit_but(Some(1), 2).await;
    assert!(cluster.handle(1).read_barrier().await.is_err(), "this read would miss the last command");
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_idle_leader_with_a_hanging_disk_hands_over_and_knows_its_successor() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    let (old, _) = settled(&cluster).await;
    set(&cluster, &[old], Fault::Hangs);
    cluster.commit(1).await;
    let (next, term) = cluster.leader_but(Some(old)).await;
    let known = || cluster.handle(old).leadership().borrow().leader.as_ref().map(|(node, _)| node.0);
    until(|| known().filter(|node| *node == next)).await;
    assert_eq!(cluster.handle(old).status().role, Role::Follower);
    // The sick node is no successor.
    cluster.handle(next).transfer(None).await.unwrap();
    let (third, third_term) = cluster.leader_but(Some(next)).await;
    assert!(third != old && third_term == term + 1);
    set(&cluster, &[old], Fault::None);
    cluster.commit(2).await;
    cluster.all_settled(&[0, 1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_with_a_hanging_disk_hands_over_although_it_reaches_only_one_follower() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    let (old, _) = settled(&cluster).await;
    cluster.part(old, others(old)[0]).await;
    set(&cluster, &[old], Fault::Hangs);
    let term = cluster.handle(old).status().term;
    let _stuck = cluster.handle(old).propose(term, command(1)).await;
    cluster.commit_but(Some(old), 2).await;
    set(&cluster, &[old], Fault::None);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_hands_over_if_its_only_quorum_has_a_hanging_disk() {
    let mut cluster = Cluster::start_wired(5, plain).await;
    let (old, term) = settled(&cluster).await;
    let followers: Vec<u64> = (1..=5).filter(|node| *node != old).collect();
    cluster.part(old, followers[0]).await;
    cluster.part(old, followers[1]).await;
    set(&cluster, &followers[2..3], Fault::Hangs);
    let _stuck = cluster.handle(old).propose(term, command(1)).await;
    cluster.commit_but(Some(old), 2).await;
    set(&cluster, &followers, Fault::None);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_slow_sync_does_not_keep_a_node_from_taking_over_later() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    let (old, _) = settled(&cluster).await;
    set(&cluster, &[1, 2, 3], Fault::Slow(ms(2500)));
    cluster.commit(1).await;
    set(&cluster, &[1, 2, 3], Fault::None);
    let [_, reached] = others(old);
    cluster.nodes[&reached].agents.store(2, Ordering::Relaxed);
    assert_eq!(cluster.leader_but(Some(old)).await.0, reached);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_succeeds_while_the_disk_of_the_leader_hangs() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    let (old, _) = settled(&cluster).await;
    set(&cluster, &[old], Fault::Hangs);
    assert_eq!(cluster.handle(old).transfer(None).await, Ok(()));
    set(&cluster, &[old], Fault::None);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_continues_after_a_failed_transfer() {
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    let (leader, term) = settled(&cluster).await;
    let [cut_off, _] = others(leader);
    cluster.connect(cut_off, false).await;
    assert_eq!(cluster.handle(leader).transfer(Some(NodeId(cut_off))).await, Err(TransferError::TimedOut));
    cluster.commit(1).await;
    assert_eq!(cluster.leader().await, (leader, term));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_leader_stays_if_all_disks_hang() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    let (leader, term) = settled(&cluster).await;
    set(&cluster, &[1, 2, 3], Fault::Hangs);
    let ticket = cluster.handle(leader).propose(term, command(1)).await.unwrap();
    sleep(ms(4000)).await;
    set(&cluster, &[1, 2, 3], Fault::None);
    assert_eq!(ticket.await, Ok(1));
    cluster.commit(2).await;
    assert_eq!(newest_term(&cluster), term);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_whose_entries_do_not_arrive_hands_over_despite_its_heartbeats() {
    let mut cluster = Cluster::plan(3, slow_timers).await.boot_over(Some(Speed::FAST)).await;
    let (old, term) = settled(&cluster).await;
    cluster.lose_large_packets(old, true);
    let _stuck = cluster.handle(old).propose(term, long_command(1, 8 << 10)).await.unwrap();
    cluster.commit_but(Some(old), 2).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_leadership_moves_to_a_node_that_the_agents_reach() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    let (old, term) = settled(&cluster).await;
    let [_, reached] = others(old);
    cluster.nodes[&reached].agents.store(2, Ordering::Relaxed);
    assert_eq!(cluster.leader_but(Some(old)).await, (reached, term + 1));
    let cause = ElectionCause::Handover(Some(Trouble::CutOff));
    assert_eq!(cluster.handle(reached).last_candidacy(), (NodeId(reached), cause));
    cluster.commit(1).await;
    cluster.halt_all().await;
}

/// Waits until `observer` knows of exactly these paths from one node.
async fn knows_blocked(cluster: &Cluster, observer: u64, from: u64, to: &[u64], blockage: Blockage) {
    let paths = to.iter().map(|to| BlockedPath { from: NodeId(from), to: NodeId(*to), blockage });
    let mut expected: Vec<BlockedPath> = paths.collect();
    expected.sort_by_key(|path| path.to);
    until(|| (cluster.handle(observer).blocked_paths() == expected).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_one_way_firewall_is_known_with_and_without_a_leader() {
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    let (leader, _) = settled(&cluster).await;
    let [refused, other] = others(leader);

    // A new node reports each voter as unreached until its first answer. That report looks like the
    // firewall's, but is withdrawn.
    for observer in [refused, leader] {
        let handle = cluster.handle(observer);
        until(|| (handle.vitals().len() == 3 && handle.blocked_paths().is_empty()).then_some(())).await;
    }

    cluster.refuse_from(refused, leader).await;
    cluster.refuse_from(refused, other).await;
    knows_blocked(&cluster, leader, refused, &[leader, other], Blockage::All).await;
    let refusal =
        MembershipRefusal::BlockedPath { node: NodeId(other), from: NodeId(refused), to: NodeId(leader) };
    assert_eq!(cluster.handle(leader).remove(NodeId(other)).await, Err(refusal.into()));

    cluster.halt(leader).await;
    knows_blocked(&cluster, refused, refused, &[other], Blockage::All).await;
    until(|| cluster.handle(refused).vitals().remove(&NodeId(other))).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_follower_that_loses_large_packets_is_known_until_they_arrive_again() {
    let mut cluster = Cluster::plan(3, slow_timers).await.boot_over(Some(Speed::FAST)).await;
    let (leader, _) = settled(&cluster).await;
    let [sick, other] = others(leader);
    cluster.lose_large_packets(sick, true);
    knows_blocked(&cluster, leader, sick, &[leader, other], Blockage::LargePackets).await;
    cluster.lose_large_packets(sick, false);
    until(|| cluster.handle(leader).blocked_paths().is_empty().then_some(())).await;
    cluster.halt_all().await;
}

/// Tests that count elections with the timers of the product, and therefore need a machine that is not
/// overloaded.
mod long {
    use super::*;

    /// Stops the leader, and checks that a successor commits without a series of elections.
    async fn replace_leader(mut cluster: Cluster) {
        let (leader, term) = cluster.leader().await;
        cluster.halt(leader).await;
        cluster.commit(1).await;
        assert!(newest_term(&cluster) <= term + 2, "from term {term} to {}", newest_term(&cluster));
        set(&cluster, &[1, 2, 3], Fault::None);
        cluster.halt_all().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn a_leader_is_elected_with_slow_disks() {
        let with_slow = async |slow: fn(u64) -> Vec<u64>, sync| {
            let cluster = Cluster::start(3, production_timers).await;
            let (leader, _) = settled(&cluster).await;
            set(&cluster, &slow(leader), Fault::Slow(sync));
            replace_leader(cluster).await;
        };
        tokio::join!(
            with_slow(|leader| vec![others(leader)[0]], ms(600)),
            with_slow(|leader| vec![others(leader)[1]], ms(600)),
            with_slow(|leader| others(leader).into(), ms(1000)),
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn distant_nodes_keep_their_leader_and_replace_it() {
        let speed = Speed { delay: ms(150), ..Speed::FAST };
        let cluster = Cluster::plan(3, production_timers).await.boot_over(Some(speed)).await;
        let (leader, term) = settled(&cluster).await;
        cluster.handle(leader).read_barrier().await.unwrap();
        assert_eq!(cluster.leader().await, (leader, term));
        replace_leader(cluster).await;
    }
}
