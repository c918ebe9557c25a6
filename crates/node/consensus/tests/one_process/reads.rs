//! A quorum confirms every read, and concurrent reads share the confirmation.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::support::{Cluster, Speed, plain};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Starts three distant nodes. Also returns the id of their leader.
async fn start_distant() -> (Cluster, u64) {
    let speed = Speed { delay: ROUND_TRIP / 2, ..Speed::FAST };
    let cluster = Cluster::plan(3, plain).await.boot_over(Some(speed)).await;
    cluster.commit(0).await;
    cluster.all_settled(&[0]).await;

    let (leader, _) = cluster.leader().await;
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_read_uses_no_confirmation_that_began_before_it() {
    let (mut cluster, leader) = start_distant().await;
    let handle = cluster.handle(leader);

    // Most reads arrive while the confirmation of an earlier one is in flight.
    let read = async |number: u32| {
        sleep(ROUND_TRIP * number / 5).await;
        let arrived = Instant::now();
        handle.read_barrier().await.unwrap();
        arrived.elapsed()
    };
    let latencies = join_all((0..15).map(read)).await;

    assert!(latencies.iter().all(|latency| *latency >= ROUND_TRIP), "{latencies:?}");
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn waiting_reads_share_a_confirmation() {
    const READS: usize = 2_000;
    /// Size of the headers of one gRPC message in a frame of HTTP/2.
    const MESSAGE_BYTES_MIN: usize = 14;

    let (mut cluster, leader) = start_distant().await;
    let follower = leader % 3 + 1;
    let handle = cluster.handle(leader);

    let before = cluster.sent_bytes(leader, follower);
    let results = join_all((0..READS).map(|_| handle.read_barrier())).await;
    let sent = cluster.sent_bytes(leader, follower) - before;

    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert!(sent < READS * MESSAGE_BYTES_MIN / 2, "{sent} bytes for {READS} reads");
    cluster.halt_all().await;
}
