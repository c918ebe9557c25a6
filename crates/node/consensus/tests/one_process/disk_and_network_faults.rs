//! Disk and network faults: disks that fail, hang, are full or return wrong data, and networks that lose
//! packets or reject connections.
//!
//! `ops/docs/reference/fault-matrix.md` lists the guarantees that these tests check.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use mesarch_consensus::{NodeId, Options, Reserve, StartError};
use tokio::time::timeout;

use crate::support::disk::Fault;
use crate::support::{
    Cluster, PATIENCE, command, long_command, plain, production_timers, slow_timers, small_log, until,
};

fn set(cluster: &Cluster, node: u64, fault: Fault) {
    *cluster.faults[&node].lock() = fault;
}

/// The files in a folder of a node's data directory, newest last.
fn files(cluster: &Cluster, node: u64, folder: &str) -> Vec<PathBuf> {
    let folder = cluster.options(node).data_dir.join(folder);
    let mut files: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.is_file());
    files.sort();
    files
}

fn flip(file: &Path, byte: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[byte] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// More commands than a log accepts while its disk hangs.
const BEYOND_THE_QUEUE: u64 = 2_000;

/// Commits numbers on a leader whose disk hangs, until another node leads. Returns the committed numbers.
async fn commit_until_replaced(cluster: &Cluster, old: u64, term: u64) -> Vec<u64> {
    let mut committed = Vec::new();
    for number in 1..BEYOND_THE_QUEUE {
        let Ok(ticket) = cluster.handle(old).propose(term, command(number)).await else { break };
        tokio::select! {
            Ok(_) = ticket => committed.push(number),
            _ = cluster.leader_but(Some(old)) => break,
        }
    }
    cluster.leader_but(Some(old)).await;
    committed
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_with_a_hanging_disk_loses_no_commands() {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(0).await;
    let (old, term) = cluster.leader().await;
    set(&cluster, old, Fault::Hangs);
    // The other two disks form a majority, so the leader continues until it hands over.
    let committed = commit_until_replaced(&cluster, old, term).await;
    assert!(!committed.is_empty(), "it led on for a while");
    cluster.commit_but(Some(old), u64::MAX).await;
    assert_eq!(cluster.handle(old).fatal().reason(), None, "it waits for its disk");
    set(&cluster, old, Fault::None);
    let (next, _) = cluster.leader_but(Some(old)).await;
    let history = cluster.nodes[&next].history.lock().clone();
    assert!(history[1..].starts_with(&committed) && history.ends_with(&[u64::MAX]), "{history:?}");
    cluster.all_settled(&history).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_with_a_hanging_disk_is_not_healthy() {
    // One of two voters cannot be elected without the other, so this leader stays.
    let mut cluster = Cluster::start(2, slow_timers).await;
    cluster.commit(0).await;
    let (leader, term) = cluster.leader().await;
    let is_healthy = || Some(cluster.handle(leader).health().get(&NodeId(leader))?.healthy);
    assert_eq!(is_healthy(), Some(true));
    set(&cluster, leader, Fault::Hangs);
    let _waits = cluster.handle(leader).propose(term, command(1)).await.unwrap();
    until(|| is_healthy().filter(|healthy| !healthy)).await;
    set(&cluster, leader, Fault::None);
    until(|| is_healthy().filter(|healthy| *healthy)).await;
    cluster.halt_all().await;
}

async fn broken_disk(kind: ErrorKind, word: &str) {
    let mut cluster = Cluster::start(3, plain).await;
    cluster.commit(1).await;
    let (leader, term) = cluster.leader().await;
    set(&cluster, leader, Fault::Broken(kind));
    let unknown = cluster.handle(leader).propose(term, command(2)).await.unwrap();
    let why = cluster.failed(leader).await;
    assert!(why.contains(word), "{why}");
    let _either = timeout(PATIENCE, unknown).await.expect("its outcome is told, or that it is unknown");
    cluster.commit(3).await;
    set(&cluster, leader, Fault::None);
    cluster.start_node(leader, None).await.unwrap();
    cluster.commit(4).await;
    let (next, _) = cluster.leader().await;
    let history = cluster.nodes[&next].history.lock().clone();
    assert!(history == [1, 3, 4] || history == [1, 2, 3, 4], "{history:?}");
    cluster.all_settled(&history).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_disk_of_the_leader_loses_no_acknowledged_command() {
    broken_disk(ErrorKind::StorageFull, "no space left").await;
    broken_disk(ErrorKind::ReadOnlyFilesystem, "read-only").await;
}

/// A small file system mounted on a folder until it is dropped. Only root can mount one.
struct Small(PathBuf);

impl Small {
    fn mount(folder: &Path, options: &str) -> bool {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "mesarch-test"]).arg(folder).stderr(Stdio::null());
        mount.status().is_ok_and(|status| status.success())
    }

    fn over(folder: &Path) -> Self {
        assert!(Self::mount(folder, "size=2m"), "cannot mount a file system; this test needs root");
        Self(folder.to_path_buf())
    }

    fn grow(&self) {
        assert!(Self::mount(&self.0, "remount,size=64m"), "what root mounted root may change");
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // The unmount is lazy, because a failed test may still have open files in the folder.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn no_reserve(options: &mut Options) {
    options.reserve = Reserve { disk_bytes: 0, memory_bytes: 0, descriptors: 0 };
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system: needs root"]
async fn a_follower_recovers_from_a_full_disk() {
    let mut cluster = Cluster::plan_on_sled(3, no_reserve).await;
    let folder = cluster.options(3).data_dir;
    let small = Small::over(&folder);
    cluster.boot().await;
    let mut expected = Vec::new();
    let full = cluster.handle(3).fatal().clone();
    for number in 0..200 {
        let (leader, term) = cluster.leader_but(Some(3)).await;
        let long = long_command(number, 100 << 10);
        let Ok(ticket) = cluster.handle(leader).propose(term, long).await else { continue };
        if timeout(PATIENCE, ticket).await.expect("two of three have room").is_ok() {
            expected.push(number);
        }
        if full.reason().is_some() {
            break;
        }
    }
    let why = cluster.failed(3).await;
    assert!(why.contains("no space left"), "{why}");
    cluster.commit(1000).await;
    small.grow();
    cluster.start_node(3, None).await.unwrap();
    cluster.all_settled(&[expected, vec![1000]].concat()).await;
    cluster.halt_all().await;
    drop(cluster);
    drop(small);
}

/// Starts a node that must refuse its data. The error must name the directory and say what to do.
async fn refused(cluster: &mut Cluster, node: u64) {
    let refused = cluster.start_node(node, None).await.unwrap_err();
    let text = refused.to_string();
    let place = cluster.options(node).data_dir.display().to_string();
    assert!(matches!(refused, StartError::Corrupt { .. }), "{refused:?}");
    assert!(text.contains(&place) && text.contains("new id and an empty directory"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bit_flip_in_the_log_stops_only_that_node() {
    let mut cluster = Cluster::start_on_sled(3, plain).await;
    // These numbers do not occur elsewhere in the files.
    let numbers: Vec<u64> = (1_000_000..1_000_020).collect();
    for number in &numbers {
        cluster.commit(*number).await;
    }
    cluster.all_settled(&numbers).await;
    cluster.halt(2).await;
    let (log, middle) = files(&cluster, 2, "log")
        .into_iter()
        .filter_map(|file| {
            let bytes = fs::read(&file).unwrap();
            // A number from the middle of the log.
            let at = bytes.windows(8).position(|window| window == numbers[10].to_le_bytes())?;
            Some((file, at))
        })
        .next()
        .expect("the command is somewhere");
    flip(&log, middle);
    refused(&mut cluster, 2).await;
    cluster.commit(100).await;
    cluster.all_settled(&[numbers, vec![100]].concat()).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bit_flip_in_a_snapshot_stops_only_that_node() {
    let mut cluster = Cluster::start(3, small_log).await;
    let numbers: Vec<u64> = (0..100).collect();
    for number in &numbers {
        cluster.commit(*number).await;
    }
    until(|| cluster.handle(2).status().purged.filter(|purged| *purged > 20)).await;
    cluster.all_settled(&numbers).await;
    cluster.halt(2).await;
    for snapshot in files(&cluster, 2, "snapshots") {
        let middle = fs::metadata(&snapshot).unwrap().len() / 2;
        flip(&snapshot, middle as usize);
    }
    refused(&mut cluster, 2).await;
    cluster.commit(1000).await;
    cluster.all_settled(&[numbers, vec![1000]].concat()).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_another_cluster_exchanges_no_data() {
    let mut theirs = Cluster::plan_on_sled(3, plain).await;
    let alone = [(NodeId(3), theirs.infos[&NodeId(3)].clone())].into();
    theirs.start_node(3, Some(alone)).await.unwrap();
    theirs.commit(20).await;
    theirs.halt(3).await;
    let mut ours = Cluster::start_on_sled(3, plain).await;
    ours.commit(1).await;
    ours.all_settled(&[1]).await;
    ours.halt(3).await;
    let from = theirs.options(3).data_dir;
    let to = ours.options(3).data_dir;
    fs::remove_dir_all(&to).unwrap();
    let copied = Command::new("cp").arg("-r").args([&from, &to]).status().unwrap();
    assert!(copied.success());
    ours.start_node(3, None).await.unwrap();
    for number in 2..10 {
        ours.commit_but(Some(3), number).await;
    }
    for node in [1, 2] {
        ours.settled(node, &(1..10).collect::<Vec<_>>()).await;
    }
    ours.settled(3, &[20]).await;
    ours.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_isolated_leader_rejects_reads_and_later_follows() {
    let mut cluster = Cluster::start_wired(3, plain).await;
    cluster.commit(1).await;
    let (old, _) = cluster.leader().await;
    cluster.connect(old, false).await;
    cluster.commit_but(Some(old), 2).await;
    assert!(cluster.handle(old).read_barrier().await.is_err(), "it answers no read that may be stale");
    assert_eq!(cluster.handle(old).fatal().reason(), None, "it runs on");
    cluster.connect(old, true).await;
    cluster.commit(3).await;
    cluster.all_settled(&[1, 2, 3]).await;
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proxies_that_refuse_connections_cause_only_an_election() {
    // The timers are too long for a quick election. Only the crash detector can cause one, because it treats
    // a refused connection as proof that the process has ended.
    let mut cluster = Cluster::start_wired(3, slow_timers).await;
    cluster.commit(1).await;
    let (old, term) = cluster.leader().await;
    cluster.refuse(old).await;
    let (next, next_term) = cluster.leader_but(Some(old)).await;
    assert!(next != old && next_term > term);
    cluster.commit_but(Some(old), 2).await;
    let others: Vec<u64> = (1..=3).filter(|node| *node != old).collect();
    for node in others {
        cluster.settled(node, &[1, 2]).await;
    }
    cluster.halt_all().await;
}

/// Tests that count elections with the timers of the product, and therefore need a machine that is not
/// overloaded.
mod long {
    use super::*;

    async fn slow_disks(mut cluster: Cluster, slow: &[u64]) {
        cluster.commit(0).await;
        let (leader, term) = cluster.leader().await;
        for node in slow {
            set(&cluster, 1 + (leader + node) % 3, Fault::Slow(Duration::from_millis(100)));
        }
        let numbers: Vec<u64> = (0..15).collect();
        for number in &numbers[1..] {
            cluster.commit(*number).await;
        }
        cluster.all_settled(&numbers).await;
        assert_eq!(cluster.leader().await, (leader, term), "nobody was taken for dead");
        cluster.halt_all().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn slow_disks_do_not_cause_an_election() {
        // The slow disk belongs to a follower, then to the leader, then to all nodes.
        for slow in [&[0][..], &[2], &[0, 1, 2]] {
            slow_disks(Cluster::start(3, production_timers).await, slow).await;
        }
        slow_disks(Cluster::start_on_sled(3, production_timers).await, &[0, 1, 2]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn one_percent_packet_loss_does_not_cause_an_election() {
        let mut cluster = Cluster::start_lossy(3, production_timers).await;
        cluster.commit(0).await;
        let (leader, term) = cluster.leader().await;
        let numbers: Vec<u64> = (0..200).collect();
        for number in &numbers[1..] {
            cluster.commit(*number).await;
        }
        cluster.all_settled(&numbers).await;
        assert_eq!(cluster.leader().await, (leader, term), "nobody was taken for dead");
        cluster.halt_all().await;
    }
}
