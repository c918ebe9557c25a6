//! Random faults while a writer proposes commands: stopped nodes, partitions and leadership transfers.
//!
//! No acknowledged command may be lost, none may be applied twice, commands that were reported as not
//! committed must not appear, and all nodes must agree.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesarch_consensus::{Handle, Options, ProposalError};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, PATIENCE, command, production_timers, small_log};

type Handles = Arc<Mutex<BTreeMap<u64, Handle<usize>>>>;

/// Number of faults after which the test waits for a successful write. On a busy machine, faults could
/// otherwise prevent all writes.
const FAULTS_IN_A_ROW: usize = 3;

/// The outcomes that the writer received.
#[derive(Default)]
struct WriteResults {
    acknowledged: Vec<u64>,
    never: Vec<u64>,
    unknown: Vec<u64>,
}

/// Proposes 1, 2, 3, … one after the other to the current leader.
async fn write(handles: Handles, stop: Arc<AtomicBool>, progress: Arc<Notify>) -> WriteResults {
    let mut results = WriteResults::default();
    let mut number = 0;
    while !stop.load(Ordering::SeqCst) {
        let leading = handles.lock().values().find_map(|handle| {
            let leadership = handle.leadership().borrow().clone();
            leadership.is_self.then(|| (handle.clone(), leadership.term))
        });
        let Some((handle, term)) = leading else {
            sleep(Duration::from_millis(1)).await;
            continue;
        };
        let Ok(ticket) = handle.propose(term, command(number + 1)).await else {
            continue;
        };
        number += 1;
        match timeout(PATIENCE, ticket).await.expect("a command is resolved once the cluster is whole") {
            Ok(_) => {
                results.acknowledged.push(number);
                progress.notify_waiters();
            }
            Err(ProposalError::NotCommitted) => results.never.push(number),
            Err(ProposalError::Unknown) => results.unknown.push(number),
        }
    }
    results
}

/// A small random number generator. The same seed produces the same faults.
struct Choices(u64);

impl Choices {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

async fn one_fault(cluster: &mut Cluster, handles: &Handles, choices: &mut Choices) {
    let node = 1 + choices.below(3);
    let pause = Duration::from_millis(50 + choices.below(700));
    match choices.below(4) {
        0 | 1 => {
            handles.lock().remove(&node);
            cluster.halt(node).await;
            sleep(pause).await;
            cluster.start_node(node, None).await.unwrap();
            handles.lock().insert(node, cluster.handle(node).clone());
        }
        2 => {
            cluster.connect(node, false).await;
            sleep(pause).await;
            cluster.connect(node, true).await;
        }
        _ => drop(cluster.handle(node).transfer(None).await),
    }
    sleep(Duration::from_millis(choices.below(300))).await;
}

fn check(results: &WriteResults, history: &[u64]) {
    assert!(history.is_sorted_by(|left, right| left < right), "applied twice or out of order");
    let lost: Vec<_> =
        results.acknowledged.iter().filter(|number| history.binary_search(number).is_err()).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    let risen: Vec<_> = results.never.iter().filter(|number| history.binary_search(number).is_ok()).collect();
    assert!(risen.is_empty(), "said never to commit, and applied: {risen:?}");
}

async fn faults(seed: u64, rounds: usize, mut cluster: Cluster) {
    let handles: Handles = Arc::default();
    for (id, node) in &cluster.nodes {
        handles.lock().insert(*id, node.handle.clone());
    }
    let stop = Arc::new(AtomicBool::new(false));
    let progress = Arc::new(Notify::new());
    let writer = tokio::spawn(write(handles.clone(), stop.clone(), progress.clone()));
    let mut choices = Choices(seed);
    for round in 0..rounds {
        if round % FAULTS_IN_A_ROW == 0 {
            timeout(PATIENCE, progress.notified()).await.expect("a whole cluster accepts writes");
        }
        one_fault(&mut cluster, &handles, &mut choices).await;
    }
    stop.store(true, Ordering::SeqCst);
    let results = writer.await.unwrap();
    cluster.commit(u64::MAX).await;
    let (leader, _) = cluster.leader().await;
    let history = cluster.nodes[&leader].history.lock().clone();
    cluster.all_settled(&history).await;
    check(&results, &history);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn faults_with_a_small_log() {
    let tune = |options: &mut Options| {
        production_timers(options);
        small_log(options);
    };
    faults(1, 12, Cluster::start_wired(3, tune).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn faults_on_sled() {
    faults(2, 12, Cluster::plan_on_sled(3, production_timers).await.boot_over(None).await).await;
}
