//! Commands that are too long to share a log entry, up to the maximum length.

use std::time::Duration;

use mesarch_consensus::{COMMAND_BYTES_MAX, Options, PACKED_BYTES_MAX, ProposeError, Timing};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::support::{Cluster, PATIENCE, command, long_command, plain, small_log};

/// Runs these tests one at a time. Each of them fills the disk's queue, so concurrent tests would only slow
/// each other down.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// Lengths around the maximum of a shared entry, around the size of a replication request, and up to the
/// maximum length.
const LENGTHS: [usize; 8] = [
    PACKED_BYTES_MAX - 4096,
    PACKED_BYTES_MAX,
    PACKED_BYTES_MAX + 1,
    1 << 20,
    (1 << 20) + 1,
    9 << 20,
    COMMAND_BYTES_MAX - 1,
    COMMAND_BYTES_MAX,
];

/// Proposes short and long commands alternately without waiting for the outcomes. Returns the numbers in
/// their order.
async fn commit_in_turns(cluster: &Cluster, first: u64, lengths: &[usize]) -> Vec<u64> {
    let (leader, term) = cluster.leader().await;
    let handle = cluster.handle(leader).clone();
    // Until a quorum has answered a new leader, Raft may refuse one entry and accept the next.
    handle.read_barrier().await.unwrap();
    let mut numbers = Vec::new();
    let mut tickets = Vec::new();
    for (number, length) in (first..).step_by(2).zip(lengths) {
        for (number, command) in [(number, command(number)), (number + 1, long_command(number + 1, *length))]
        {
            let ticket = loop {
                match handle.propose(term, command.clone()).await {
                    // The longest commands fill the queue, so the next proposal may have to be repeated.
                    Err(ProposeError::Busy) => {}
                    other => break other.unwrap(),
                }
            };
            tickets.push(ticket);
            numbers.push(number);
        }
    }
    for ticket in tickets {
        timeout(PATIENCE, ticket).await.unwrap().unwrap();
    }
    numbers
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn large_commands_survive_restarts_in_order() {
    let _alone = ONE_AT_A_TIME.lock().await;
    let mut cluster = Cluster::start_on_sled(3, plain).await;
    let mut expected = commit_in_turns(&cluster, 0, &LENGTHS).await;
    cluster.all_settled(&expected).await;
    let (leader, _) = cluster.leader().await;
    let behind = leader % 3 + 1;
    cluster.halt(behind).await;
    expected.extend(commit_in_turns(&cluster, 100, &LENGTHS[2..]).await);
    cluster.start_node(behind, None).await.unwrap();
    cluster.settled(behind, &expected).await;
    cluster.halt_all().await;
    for id in [1, 2, 3] {
        cluster.start_node(id, None).await.unwrap();
    }
    cluster.commit(1000).await;
    expected.push(1000);
    cluster.all_settled(&expected).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_above_the_size_limit_is_rejected() {
    let _alone = ONE_AT_A_TIME.lock().await;
    let mut cluster = Cluster::start(1, plain).await;
    let (leader, term) = cluster.leader().await;
    let long = long_command(1, COMMAND_BYTES_MAX + 1);
    let refused = cluster.handle(leader).propose(term, long).await.unwrap_err();
    let expect = ProposeError::TooLarge { bytes: COMMAND_BYTES_MAX + 1, max: COMMAND_BYTES_MAX };
    assert_eq!(refused, expect);
    cluster.commit(2).await;
    cluster.all_settled(&[2]).await;
    cluster.halt_all().await;
}

/// At this bandwidth, the longest entry takes 1.5 times the longest election timeout.
const SLOW_BYTES_PER_SECOND: u64 = 8 << 20;

/// Timeouts that are long enough for three logs on one disk to sync the longest entry.
fn shared_disk(options: &mut Options) {
    let ms = Duration::from_millis;
    options.timing = Timing { heartbeat: ms(200), election_min: ms(1_000), election_max: ms(2_000) };
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn heartbeats_are_not_delayed_by_a_large_entry() {
    let _alone = ONE_AT_A_TIME.lock().await;
    let mut cluster = Cluster::start_slow(3, shared_disk, SLOW_BYTES_PER_SECOND).await;
    cluster.commit(0).await;
    let before = cluster.leader().await;
    let expected = [vec![0], commit_in_turns(&cluster, 2, &[COMMAND_BYTES_MAX, COMMAND_BYTES_MAX / 2]).await];
    cluster.all_settled(&expected.concat()).await;
    assert_eq!(cluster.leader().await, before, "nobody stood for election");
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_replaces_large_entries_for_a_returning_node() {
    let _alone = ONE_AT_A_TIME.lock().await;
    let mut cluster = Cluster::start(3, small_log).await;
    let mut expected = commit_in_turns(&cluster, 0, &[2 << 20]).await;
    let (leader, _) = cluster.leader().await;
    let behind = leader % 3 + 1;
    cluster.halt(behind).await;
    expected.extend(commit_in_turns(&cluster, 100, &[1 << 20; 40]).await);
    cluster.start_node(behind, None).await.unwrap();
    cluster.settled(behind, &expected).await;
    cluster.halt_all().await;
}
