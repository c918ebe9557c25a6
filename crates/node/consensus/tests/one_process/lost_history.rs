//! A leader returns on an older copy of its disk, and forms a majority with nodes that had missed entries.
//! The nodes that have these entries must keep them.

use std::time::Duration;

use mesarch_consensus::{Compaction, NodeId, Options, ProposeOptions};
use mesarch_storage::{LogBackend, MemoryLog};
use tokio::time::sleep;

use crate::support::{Cluster, Speed, command, plain, until};

/// Time in which a leader tries several times to send its entries or a snapshot.
const ATTEMPTS_TIME: Duration = Duration::from_secs(1);

/// Returns a copy of a log. Its node must be idle, because loading a log drops what is not synced.
fn copy_of(log: &MemoryLog) -> MemoryLog {
    let mut log = log.clone();
    log.sync().unwrap();
    let loaded = log.load().unwrap();

    let mut copy = MemoryLog::default();
    copy.append(&loaded.records).unwrap();
    for (key, value) in &loaded.meta {
        copy.put_meta(*key, value).unwrap();
    }
    copy.sync().unwrap();
    copy
}

/// Five nodes, of which only the two `keepers` have the numbers in `kept`.
struct Rollback {
    cluster: Cluster,
    keepers: [u64; 2],
    kept: Vec<u64>,
}

impl Rollback {
    /// Commits 20 numbers while two nodes are down. Then cuts off the keepers, stops the leader, and resets
    /// its log. Also returns the three nodes that do not run.
    async fn prepare(tune: fn(&mut Options)) -> (Self, [u64; 3]) {
        let mut cluster = Cluster::plan(5, tune).await.boot_over(Some(Speed::FAST)).await;
        cluster.commit(0).await;
        cluster.all_settled(&[0]).await;
        let (leader, _) = cluster.leader().await;
        let [first, second, third, fourth] = [0, 1, 2, 3].map(|offset| (leader + offset) % 5 + 1);
        cluster.halt(third).await;
        cluster.halt(fourth).await;

        let older = copy_of(&cluster.disks[&leader].1);
        let kept: Vec<u64> = (0..=20).collect();
        for number in &kept[1..] {
            cluster.commit(*number).await;
        }
        cluster.all_settled(&kept).await;

        let keepers = [first, second];
        for keeper in keepers {
            cluster.connect(keeper, false).await;
        }
        cluster.halt(leader).await;
        cluster.disks.get_mut(&leader).unwrap().1 = older;
        (Self { cluster, keepers, kept }, [leader, third, fourth])
    }

    /// Lets the three other nodes commit `count` other numbers, and connects the keepers again.
    async fn start(tune: fn(&mut Options), count: u64) -> Self {
        let (mut rollback, others) = Self::prepare(tune).await;
        for node in others {
            rollback.cluster.start_node(node, None).await.unwrap();
        }
        for number in 0..count {
            rollback.cluster.commit(100 + number).await;
        }

        for keeper in rollback.keepers {
            rollback.cluster.connect(keeper, true).await;
        }
        rollback
    }

    /// Checks that the leader learns who has the lost entries, and that these nodes run and keep them.
    async fn check_kept(&self) {
        let (leader, _) = self.cluster.leader().await;
        for keeper in self.keepers {
            let index = until(|| self.cluster.handle(leader).annotations(NodeId(keeper)).kept_history).await;
            assert_eq!(index, self.cluster.handle(keeper).applied_index());
        }

        sleep(ATTEMPTS_TIME).await;
        for keeper in self.keepers {
            assert_eq!(*self.cluster.nodes[&keeper].history.lock(), self.kept);
            assert_eq!(self.cluster.handle(keeper).fatal().reason(), None);
            assert!(!self.cluster.handle(leader).health()[&NodeId(keeper)].healthy);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn nodes_keep_committed_entries_that_their_leader_lacks() {
    // The leader's log is shorter than that of the keepers, or longer.
    for count in [1, 40] {
        let mut rollback = Rollback::start(plain, count).await;
        rollback.check_kept().await;

        // The leader pauses between its attempts, and the states of the keepers do not look fresh.
        let (leader, _) = rollback.cluster.leader().await;
        let [keeper, _] = rollback.keepers;
        let before = rollback.cluster.sent_bytes(leader, keeper);
        sleep(ATTEMPTS_TIME).await;
        let sent = rollback.cluster.sent_bytes(leader, keeper) - before;
        assert!(sent < 20_000, "{sent} bytes");
        assert!(rollback.cluster.handle(keeper).staleness().unwrap() > ATTEMPTS_TIME);

        rollback.cluster.halt_all().await;
    }
}

/// Takes no snapshot before the entries are lost, and purges the whole log soon after.
fn snapshot_after_50_entries(options: &mut Options) {
    options.compaction = Compaction { snapshot_entries: 50, keep_entries: 1, ..Compaction::default() };
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn no_snapshot_replaces_kept_entries_even_after_a_restart() {
    let mut rollback = Rollback::start(snapshot_after_50_entries, 1).await;
    rollback.check_kept().await;
    for keeper in rollback.keepers {
        rollback.cluster.halt(keeper).await;
    }

    let (leader, _) = rollback.cluster.leader().await;
    for number in 200..260 {
        rollback.cluster.commit(number).await;
    }
    until(|| rollback.cluster.handle(leader).status().purged.filter(|purged| *purged > 40)).await;

    for keeper in rollback.keepers {
        rollback.cluster.start_node(keeper, None).await.unwrap();
        rollback.cluster.settled(keeper, &rollback.kept).await;
    }
    rollback.check_kept().await;
    rollback.cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_digests_of_another_history_stop_no_node() {
    let (mut rollback, others) = Rollback::prepare(plain).await;
    let [keeper, _] = rollback.keepers;
    rollback.cluster.halt(keeper).await;
    for node in others {
        rollback.cluster.start_node(node, None).await.unwrap();
    }

    // A checkpoint follows each tenth number. The new leader's first entry has none, so an entry with two
    // numbers gives both histories their checkpoints at the same indexes.
    rollback.cluster.commit(100).await;
    let (leader, term) = rollback.cluster.leader().await;
    let handle = rollback.cluster.handle(leader).clone();
    let waiting = ProposeOptions { can_wait: true, ..Default::default() };
    let _packed = handle.propose_in(waiting, term, command(101)).await.unwrap();
    for number in 102..125 {
        rollback.cluster.commit(number).await;
    }
    assert_eq!(handle.applied_index(), rollback.cluster.nodes[&leader].history.lock().len() as u64 + 1);

    // The keeper computes its digests again, and no voter that it reaches has the same ones.
    rollback.cluster.connect(keeper, true).await;
    rollback.cluster.start_node(keeper, None).await.unwrap();
    until(|| handle.annotations(NodeId(keeper)).kept_history).await;
    sleep(ATTEMPTS_TIME).await;

    assert_eq!(rollback.cluster.handle(keeper).fatal().reason(), None);
    rollback.cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_follows_again_if_the_leader_has_the_kept_entries() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(0).await;
    cluster.all_settled(&[0]).await;
    let (leader, _) = cluster.leader().await;
    let follower = leader % 3 + 1;

    // The follower has refused another leader, which was replaced before it had committed anything.
    let index = cluster.handle(follower).applied_index();
    cluster.halt(follower).await;
    let marker = cluster.options(follower).data_dir.join("kept");
    std::fs::write(&marker, index.to_string()).unwrap();
    cluster.start_node(follower, None).await.unwrap();
    let announced = || cluster.handle(leader).annotations(NodeId(follower)).kept_history;
    assert_eq!(until(announced).await, index);

    cluster.commit(1).await;
    until(|| announced().is_none().then_some(())).await;
    assert!(!marker.exists());
    cluster.all_settled(&[0, 1]).await;
    cluster.halt_all().await;
}
