//! Elections, restarts and leadership transfers. Acknowledged commands must never be lost, whichever node
//! stops.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mesarch_consensus::{
    COMMAND_BYTES_MAX, NodeId, Options, ProposalError, ProposeError, ProposeOptions, ReadError, ReserveUse,
    Resource, Role,
};
use mesarch_storage::DataDir;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{BLOCKED, Cluster, PATIENCE, command, plain, slow_timers, small_log, until};

/// Time that a stopping leader waits for a node that does not answer.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_agree_on_commands_and_their_order() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(0).await;
    let (leader, term) = cluster.leader().await;
    let handle = cluster.handle(leader).clone();
    let mut tickets = Vec::new();
    for number in 1..2_000 {
        tickets.push(handle.propose(term, command(number)).await.unwrap());
    }
    for (position, ticket) in (1..).zip(tickets) {
        assert_eq!(timeout(PATIENCE, ticket).await.unwrap(), Ok(position));
    }
    cluster.all_settled(&(0..2_000).collect::<Vec<_>>()).await;
    handle.read_barrier().await.unwrap();
    assert!(handle.applied_index() > 0);
    let follower = cluster.handle(leader % 3 + 1);
    assert_eq!(follower.read_barrier().await, Err(ReadError::NotLeader { leader: Some(NodeId(leader)) }));
    let refused = follower.propose(term, command(0)).await.unwrap_err();
    assert!(matches!(refused, ProposeError::NotLeader { leader: Some((id, _)) } if id == NodeId(leader)));
    assert!(matches!(handle.propose(term + 1, command(0)).await, Err(ProposeError::NotLeader { .. })));
    let status = handle.status();
    assert_eq!((status.role, status.members.voters.len(), status.replication.len()), (Role::Leader, 3, 2));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_has_all_committed_commands() {
    let mut cluster = Cluster::start(3, plain).await;
    let mut expected = Vec::new();
    for round in 0..2 {
        for number in 0..20 {
            cluster.commit(round * 100 + number).await;
            expected.push(round * 100 + number);
        }
        let (leader, _) = cluster.leader().await;
        if round == 0 {
            cluster.halt(leader).await;
            cluster.commit(99).await;
            expected.push(99);
            cluster.start_node(leader, None).await.unwrap();
        }
    }
    cluster.all_settled(&expected).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_tolerate_two_failures() {
    let mut cluster = Cluster::start(5, plain).await;
    cluster.commit(1).await;
    let (leader, _) = cluster.leader().await;
    assert_eq!(cluster.handle(leader).membership().voters.len(), 5);
    for gone in [leader, leader % 5 + 1] {
        cluster.halt(gone).await;
    }
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_slows_down_for_slower_followers() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(0).await;
    let (leader, _) = cluster.leader().await;
    let followers = || cluster.nodes.iter().filter(|(id, _)| **id != leader).map(|(_, node)| node);
    for node in followers() {
        node.entry_ms.store(10, Ordering::Relaxed);
    }
    let numbers: Vec<u64> = (0..600).collect();
    for number in &numbers[1..] {
        // The leader reacts to a lag of 100 ms. On a fast machine, it would commit hundreds of entries before
        // that.
        tokio::time::sleep(Duration::from_millis(1)).await;
        cluster.commit(*number).await;
    }
    let nearest = followers().map(|node| node.history.lock().len()).max().unwrap();
    assert!(nearest > 400, "alone it would have far fewer, and has {nearest}");
    cluster.all_settled(&numbers).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_leader_is_replaced_before_the_election_timeout() {
    let mut cluster = Cluster::plan(3, slow_timers).await;
    let members = cluster.infos.clone();
    for id in [3, 2, 1] {
        cluster.start_node(id, (id == 1).then(|| members.clone())).await.unwrap();
    }
    cluster.commit(1).await;
    let (leader, _) = cluster.leader().await;
    let others_know = |cluster: &Cluster| {
        let known = cluster.nodes.values().filter(|node| node.handle.leadership().borrow().leader.is_some());
        (known.count() == 3).then_some(())
    };
    until(|| others_know(&cluster)).await;

    cluster.halt(leader).await;
    let started = Instant::now();
    cluster.commit_but(Some(leader), 2).await;
    assert!(started.elapsed() < Duration::from_secs(6), "{:?}", started.elapsed());
    cluster.halt_all().await;
}

/// The first follower in the order of candidates misses an entry. It cannot win, but its vote requests must
/// not prevent the election of another node.
#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_follower_does_not_prevent_an_election() {
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    cluster.commit(1).await;
    let (leader, _) = cluster.leader().await;
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.settled(followers[0], &[1]).await;
    cluster.part(leader, followers[0]).await;
    cluster.commit(2).await;
    cluster.settled(followers[1], &[1, 2]).await;
    cluster.halt(leader).await;
    // The proxies still accept connections for the stopped leader. The crash detector has proof only when
    // they end too.
    cluster.refuse(leader).await;
    assert_eq!(cluster.leader().await.0, followers[1]);
    cluster.commit(3).await;
    cluster.all_settled(&[1, 2, 3]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn restarts_lose_no_commands() {
    let mut cluster = Cluster::start_on_sled(3, plain).await;
    let mut expected: Vec<u64> = (0..30).collect();
    for number in &expected {
        cluster.commit(*number).await;
    }
    for stopped in [vec![3], vec![1, 2], vec![1, 2, 3]] {
        for id in &stopped {
            cluster.halt(*id).await;
        }
        for id in &stopped {
            cluster.start_node(*id, None).await.unwrap();
        }
        let number = 1_000 + stopped.len() as u64;
        cluster.commit(number).await;
        expected.push(number);
        cluster.all_settled(&expected).await;
    }
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_node_receives_a_snapshot_and_restarts_from_it() {
    let mut cluster = Cluster::start(3, small_log).await;
    cluster.commit(0).await;
    let (leader, _) = cluster.leader().await;
    let lagging = leader % 3 + 1;
    cluster.halt(lagging).await;
    let expected: Vec<u64> = (0..200).collect();
    for number in &expected[1..] {
        cluster.commit(*number).await;
    }
    until(|| cluster.handle(leader).status().purged.filter(|purged| *purged > 100)).await;
    cluster.start_node(lagging, None).await.unwrap();
    cluster.settled(lagging, &expected).await;
    // The state machine has the snapshot before Raft's metrics report it.
    until(|| cluster.handle(lagging).status().snapshot.filter(|index| *index > 100)).await;
    cluster.halt_all().await;
    for id in [1, 2, 3] {
        cluster.start_node(id, None).await.unwrap();
    }
    cluster.commit(777).await;
    cluster.all_settled(&[expected, vec![777]].concat()).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn commands_of_an_isolated_leader_resolve_to_not_committed() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    cluster.commit(1).await;
    let (old, term) = cluster.leader().await;
    cluster.connect(old, false).await;
    let lost = cluster.handle(old).propose(term, command(666)).await.unwrap();
    cluster.commit_but(Some(old), 2).await;
    cluster.connect(old, true).await;
    assert_eq!(timeout(PATIENCE, lost).await.unwrap(), Err(ProposalError::NotCommitted));
    cluster.commit(3).await;
    cluster.all_settled(&[1, 2, 3]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_commit_after_the_leader_regains_its_quorum() {
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    cluster.commit(1).await;
    let (leader, term) = cluster.leader().await;
    cluster.connect(leader, false).await;
    let late = cluster.handle(leader).propose(term, command(2)).await.unwrap();
    cluster.connect(leader, true).await;
    assert_eq!(timeout(PATIENCE, late).await.unwrap(), Ok(1));
    cluster.halt_all().await;
}

/// The leader still leads its term, but has lost its quorum.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_isolated_leader_reports_lost_commands() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    // A leader that no quorum has answered yet would look as if it had lost its quorum.
    cluster.commit(1).await;
    let (leader, term) = cluster.leader().await;
    let handle = cluster.handle(leader).clone();
    for id in 1..=3 {
        cluster.connect(id, false).await;
    }
    // Commands that are appended before the leader notices the loss stay in the log, so they do not count as
    // lost yet. A failed read does not show that it has noticed, because a read can time out earlier.
    assert_eq!(handle.read_barrier().await, Err(ReadError::NoQuorum));
    timeout(PATIENCE, handle.abandoned()).await.unwrap();

    let mut losses = handle.losses();
    for (options, results) in [(ProposeOptions::default(), false), (PROMISED, true)] {
        let given_up = handle.propose_in(options, term, command(1)).await.unwrap();
        assert_eq!(timeout(PATIENCE, given_up).await.unwrap(), Err(ProposalError::NotCommitted));
        let heard = timeout(Duration::from_millis(100), losses.changed()).await;
        assert_eq!(heard.is_ok(), results, "{options:?}");
    }
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_commands_are_unknown_when_the_node_ends() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    cluster.commit(1).await;
    let (leader, term) = cluster.leader().await;
    cluster.connect(leader, false).await;
    let open = cluster.handle(leader).propose(term, command(2)).await.unwrap();
    let handle = cluster.handle(leader).clone();
    cluster.halt(leader).await;
    assert!(timeout(PATIENCE, open).await.unwrap().is_err());
    let refused = handle.propose(term, command(3)).await;
    assert!(matches!(refused, Err(ProposeError::NotLeader { .. } | ProposeError::Stopped)));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_on_request_and_on_shutdown() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    cluster.commit(1).await;
    let (leader, term) = cluster.leader().await;
    let to = leader % 3 + 1;
    cluster.handle(leader).transfer(Some(NodeId(to))).await.unwrap();
    let (next, next_term) = cluster.leader_but(Some(leader)).await;
    assert_eq!(next, to);
    assert!(next_term > term);
    cluster.commit(2).await;
    let node = cluster.nodes.remove(&next).unwrap();
    node.running.stop().await.unwrap();
    cluster.commit(3).await;
    cluster.all_settled(&[1, 2, 3]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_resolves_all_commands() {
    for _ in 0..5 {
        let mut cluster = Cluster::start(3, slow_timers).await;
        cluster.commit(0).await;
        let (leader, term) = cluster.leader().await;
        let clients = (0..16).map(|_| {
            let handle = cluster.handle(leader).clone();
            tokio::spawn(async move {
                let mut committed = 0;
                while let Ok(ticket) = handle.propose(term, command(1)).await {
                    match timeout(PATIENCE, ticket).await.expect("a command is resolved in time") {
                        Ok(_) => committed += 1,
                        Err(ProposalError::NotCommitted) => {}
                        Err(ProposalError::Unknown) => panic!("whether it was committed is unknown"),
                    }
                }
                committed
            })
        });
        let clients: Vec<_> = clients.collect();
        let node = cluster.nodes.remove(&leader).unwrap();
        until(|| (node.history.lock().len() > 100).then_some(())).await;
        node.running.stop().await.unwrap();
        let mut committed = 0;
        for client in clients {
            committed += client.await.unwrap();
        }
        assert!(committed > 50, "{committed} were told as committed");
        cluster.halt_all().await;
    }
}

/// The leader chooses the follower with the longest log that answered within the last second. Both followers
/// are as good, so in one of the two rounds it chooses the one that has just ended.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_transfers_to_the_available_follower() {
    for gone in [1, 2] {
        let mut cluster = Cluster::start(3, slow_timers).await;
        cluster.commit(1).await;
        let (leader, _) = cluster.leader().await;
        let left = (leader + 2 - gone) % 3 + 1;
        let gone = (leader - 1 + gone) % 3 + 1;
        until(|| {
            let followers = cluster.handle(leader).status().replication;
            let matched: Vec<_> = followers.values().map(|follower| follower.matched).collect();
            (matched.len() == 2 && matched[0].is_some() && matched[0] == matched[1]).then_some(())
        })
        .await;
        cluster.halt(gone).await;
        let node = cluster.nodes.remove(&leader).unwrap();
        let began = Instant::now();
        node.running.stop().await.unwrap();
        assert!(began.elapsed() < TRANSFER_DEADLINE, "{:?}", began.elapsed());
        // Alone it cannot win an election: the old leader voted for it before it ended.
        assert_eq!(cluster.leader().await.0, left);
        cluster.halt_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn masters_that_stop_together_do_not_wait_for_each_other() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    cluster.commit(1).await;
    let stopping: Vec<_> = std::mem::take(&mut cluster.nodes)
        .into_values()
        .map(|node| tokio::spawn(node.running.stop()))
        .collect();
    let began = Instant::now();
    for stopped in stopping {
        stopped.await.unwrap().unwrap();
    }
    assert!(began.elapsed() < TRANSFER_DEADLINE, "{:?}", began.elapsed());
    // Nobody leads after the start of all: this election needs the timers.
    cluster.tune = plain;
    for id in 1..=3 {
        cluster.start_node(id, None).await.unwrap();
    }
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_initial_members_are_ignored_at_later_starts() {
    let mut cluster = Cluster::start(1, plain).await;
    cluster.commit(1).await;
    let before = cluster.handle(1).identity();
    cluster.halt(1).await;
    cluster.start_node(1, Some(cluster.infos.clone())).await.unwrap();
    assert_eq!(cluster.handle(1).identity(), before);
    cluster.commit(2).await;
    cluster.all_settled(&[1, 2]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_own_address_can_be_corrected_before_the_cluster_begins() {
    let mut cluster = Cluster::plan(1, plain).await;
    let wrong = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut members = cluster.infos.clone();
    members.get_mut(&NodeId(1)).unwrap().raft = wrong.local_addr().unwrap().to_string();
    cluster.start_node(1, Some(members)).await.unwrap();
    timeout(PATIENCE, wrong.accept()).await.expect("the node checks the address").unwrap();
    assert_eq!(cluster.handle(1).identity().0, None);
    cluster.halt(1).await;
    cluster.start_node(1, Some(cluster.infos.clone())).await.unwrap();
    cluster.commit(1).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_bootstrap_is_finished_at_the_next_start() {
    let mut cluster = Cluster::plan(1, plain).await;
    let options = cluster.options(1);
    let dir = DataDir::open(&options.data_dir, options.node_id).unwrap();
    let members = cluster.infos.iter().map(|(id, info)| (id.0, info.clone())).collect();
    let drawn = dir.begin_bootstrap(&members).unwrap();
    drop(dir);
    cluster.start_node(1, None).await.unwrap();
    cluster.commit(1).await;
    assert_eq!(cluster.handle(1).identity().0, Some(drawn));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_of_another_cluster_rejects_messages() {
    let mut ours = Cluster::start(1, plain).await;
    let mut theirs = Cluster::plan(2, plain).await;
    let alone = theirs.infos.iter().filter(|(id, _)| **id == NodeId(2));
    let alone = alone.map(|(id, info)| (*id, info.clone())).collect();
    theirs.start_node(2, Some(alone)).await.unwrap();
    theirs.commit(20).await;
    ours.commit(10).await;
    let stranger = theirs.infos[&NodeId(2)].clone();
    let refused = ours.handle(1).add_learner(NodeId(2), stranger, 1).await.unwrap_err();
    assert!(refused.to_string().contains("the sender belongs to cluster"), "{refused}");
    ours.commit(11).await;
    theirs.commit(21).await;
    theirs.all_settled(&[20, 21]).await;
    ours.all_settled(&[10, 11]).await;
    ours.halt_all().await;
    theirs.halt_all().await;
}

const PATIENT: ProposeOptions = ProposeOptions { reserve: ReserveUse::None, can_wait: true, promised: false };
const PROMISED: ProposeOptions =
    ProposeOptions { reserve: ReserveUse::None, can_wait: false, promised: true };
const RELIEF: ProposeOptions = ProposeOptions { reserve: ReserveUse::All, can_wait: false, promised: false };

#[tokio::test(flavor = "multi_thread")]
async fn delayable_commands_share_an_entry_and_keep_their_order() {
    let mut cluster = Cluster::start(1, plain).await;
    let (leader, term) = cluster.leader().await;
    let handle = cluster.handle(leader).clone();
    let before = handle.applied_index();
    let mut tickets = Vec::new();
    for number in 0..20 {
        tickets.push(handle.propose_in(PATIENT, term, command(number)).await.unwrap());
    }
    tickets.push(handle.propose(term, command(20)).await.unwrap());
    for (position, ticket) in tickets.into_iter().enumerate() {
        assert_eq!(timeout(PATIENCE, ticket).await.unwrap(), Ok(position));
    }
    // On a slow machine the batching time may end before the last command arrives, so several entries are
    // possible.
    assert!(handle.applied_index() - before < 20, "{} entries", handle.applied_index() - before);
    let alone = handle.propose_in(PATIENT, term, command(21)).await.unwrap();
    assert_eq!(timeout(PATIENCE, alone).await.unwrap(), Ok(21), "patience ends");
    cluster.halt_all().await;
}

fn no_disk(options: &mut Options) {
    options.reserve.disk_bytes = u64::MAX;
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_are_rejected_if_too_large_or_disk_space_is_low() {
    let mut cluster = Cluster::start(1, no_disk).await;
    let (_, term) = cluster.leader().await;
    let full = cluster.handle(1).propose(term, command(1)).await.unwrap_err();
    assert!(matches!(full, ProposeError::Full(full) if full.what == Resource::Disk));
    let relief = cluster.handle(1).propose_in(RELIEF, term, command(1)).await.unwrap();
    assert_eq!(timeout(PATIENCE, relief).await.unwrap(), Ok(0), "the reserve is for what must go on");
    let frequent = ProposeOptions { reserve: ReserveUse::Most, ..RELIEF };
    let refused = cluster.handle(1).propose_in(frequent, term, command(1)).await;
    assert!(matches!(refused, Err(ProposeError::Full(_))), "less than a quarter of the reserve is left");
    let big = vec![0; COMMAND_BYTES_MAX + 1].into();
    assert!(matches!(cluster.handle(1).propose(term, big).await, Err(ProposeError::TooLarge { .. })));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_its_leadership_if_all_disks_are_low() {
    let mut cluster = Cluster::start(3, no_disk).await;
    let (leader, term) = cluster.leader().await;
    // A leader with low disk space looks for a successor every second.
    sleep(Duration::from_millis(2500)).await;
    assert_eq!(cluster.leader().await, (leader, term));
    let relief = cluster.handle(leader).propose_in(RELIEF, term, command(1)).await.unwrap();
    assert_eq!(timeout(PATIENCE, relief).await.unwrap(), Ok(0));
    cluster.halt_all().await;
}

fn no_disk_at_the_first(options: &mut Options) {
    if options.node_id == NodeId(1) {
        no_disk(options);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_with_low_disk_space_transfers_its_leadership() {
    let mut cluster = Cluster::start(3, no_disk_at_the_first).await;
    // The first leader may be the node without disk space, but the cluster must soon accept proposals.
    cluster.commit(1).await;
    let (leader, _) = cluster.leader_but(Some(1)).await;
    cluster.handle(leader).transfer(Some(NodeId(1))).await.unwrap();
    cluster.commit_but(Some(1), 2).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_is_stale_until_it_has_applied_the_entries_of_its_predecessor() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(0).await;
    cluster.all_settled(&[0]).await;
    let (old, _) = cluster.leader().await;
    let set_followers = |cluster: &Cluster, entry_ms| {
        let followers = cluster.nodes.iter().filter(|(id, _)| **id != old);
        for (_, node) in followers {
            node.entry_ms.store(entry_ms, Ordering::Relaxed);
        }
    };
    set_followers(&cluster, BLOCKED);
    cluster.commit(1).await;
    cluster.halt(old).await;
    let (new, _) = cluster.leader().await;
    let handle = cluster.handle(new).clone();
    let elected = Instant::now();
    let is_after_election = |age: &dyn Fn() -> Option<Duration>| {
        let since_election = elected.elapsed();
        age().filter(|age| *age < since_election)
    };

    until(|| is_after_election(&|| handle.status().quorum_silent_ms.map(|ms| Duration::from_millis(ms + 1))))
        .await;
    assert_eq!(is_after_election(&|| handle.staleness()), None);
    set_followers(&cluster, 0);
    until(|| is_after_election(&|| handle.staleness())).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_of_the_staleness_do_not_block_commits() {
    let mut cluster = Cluster::start(1, plain).await;
    cluster.commit(0).await;
    let handle = cluster.handle(1).clone();
    // The answer to the commit can arrive before Raft's metrics show it.
    until(|| handle.staleness()).await;
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let reader = std::thread::spawn(move || {
        while finished.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            assert!(handle.staleness().is_some());
        }
    });
    for number in 1..300 {
        cluster.commit(number).await;
    }
    drop(finish);
    reader.join().unwrap();
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_does_not_name_a_crashed_leader() {
    let mut cluster = Cluster::start(3, slow_timers).await;
    cluster.commit(0).await;
    cluster.all_settled(&[0]).await;
    let (leader, _) = cluster.leader().await;
    cluster.halt(leader % 3 + 1).await;
    cluster.halt(leader).await;
    let last = cluster.handle((leader + 1) % 3 + 1);
    until(|| last.leadership().borrow().leader.is_none().then_some(())).await;
    assert_eq!(last.status().leader, None);
    cluster.halt_all().await;
}
