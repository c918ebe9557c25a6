//! Detects within milliseconds that the leader's process has ended, and starts an election.
//!
//! A follower keeps an idle TCP connection to the leader. When the leader's process is killed, its kernel closes the
//! connection at once (`network/listener.rs`). The follower then connects again. *Only a refused connection* proves
//! that the process has ended, because a running master keeps its listener open until its Raft has ended.
//!
//! After this proof, the follower starts an election in the same way as for a leadership transfer: voters do not wait
//! for the end of the dead leader's lease. The rules for logs and terms still apply, so the safety of Raft does not
//! depend on the proof.
//!
//! Followers start their elections 80 ms apart to avoid split votes. If a voter refuses its vote because the candidate
//! has a shorter log, and the candidate needed this vote, the voter starts an election at once.
//!
//! A dead host or a network partition refuses no connection. In these cases, the election timeouts apply.

use std::io;
use std::time::Duration;

use mesarch_storage::Types;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::leadership::{RaftLeadership, RaftWatch};
use crate::metrics::CRASH_ELECTIONS;
use crate::network::tcp::TcpStream;
use crate::resource_guard::ResourceExhausted;
use crate::start::Route;
use crate::state_machine::Raft;

/// Delay before the first follower starts an election.
const FIRST_WAIT: Duration = Duration::from_millis(1);
/// Additional delay for each further follower.
///
/// An election rarely takes longer, even while the clients and agents of the dead leader reconnect and load the
/// processors. The delay is wasted if the earlier follower is also dead or, with five masters, has a shorter log.
const RANK_WAIT: Duration = Duration::from_millis(80);
/// Maximum number of unapplied committed entries with which a node starts an election. Under load, some entries are
/// always unapplied.
const LEFT_TO_APPLY: u64 = 32;
/// Maximum time that a node waits to apply committed entries before it starts an election.
const APPLY_WAIT: Duration = Duration::from_millis(500);
/// Time after which the first follower assumes a split vote and starts another election. Further followers wait longer.
const SPLIT_WAIT: Duration = Duration::from_millis(80);
/// Maximum number of additional elections. After that, the election timeouts apply.
const SPLIT_RETRIES: u32 = 4;
/// Pause before the detector connects to a leader again or tries to replace a leader again. Also the maximum pause
/// between connections that end at once.
const PAUSE: Duration = Duration::from_millis(100);
/// Initial pause between connections that end at once.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// Timeout for connecting to the leader.
const CONNECT_DEADLINE: Duration = Duration::from_millis(500);

/// Result of a failed connection to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashEvidence {
    /// The connection was refused: the process has ended.
    Gone,
    /// Any other error, which proves nothing.
    None,
}

/// Watches the current leader until `stop`, and starts an election if the leader's process has ended.
///
/// While a resource is exhausted (`full`), this node does not start elections. The other nodes, or the election
/// timeouts, replace the leader. `outrun` is the newest term in which this node refused its vote because the candidate
/// had a shorter log.
pub(crate) async fn detect(
    raft: Raft,
    mut leadership: watch::Receiver<RaftLeadership>,
    route: Route,
    full: watch::Receiver<Option<ResourceExhausted>>,
    outrun: watch::Receiver<u64>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = watch_one(&raft, &route, &mut leadership, (&full, &outrun)) => {}
        }
    }
}

/// Watches the current leader until the leader changes or its process has ended.
async fn watch_one(
    raft: &Raft,
    route: &Route,
    leadership: &mut watch::Receiver<RaftLeadership>,
    (full, outrun): (&watch::Receiver<Option<ResourceExhausted>>, &watch::Receiver<u64>),
) {
    let now = leadership.borrow_and_update().clone();
    let address = now.leader.as_ref().filter(|_| !now.is_self).map(|(_, info)| route(info));
    let Some(address) = address else {
        if leadership.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        return;
    };
    let changed = async { drop(leadership.wait_for(|later| *later != now).await) };
    let proof = tokio::select! {
        () = changed => return,
        proof = watch_connection(&address) => proof,
    };
    let may_stand = full.borrow().is_none();
    if proof == CrashEvidence::Gone && may_stand {
        replace(raft, &now, leadership.clone(), outrun.clone()).await;
    }
    sleep(PAUSE).await;
}

/// Keeps a connection to `address` open, and connects again when it ends. Returns the evidence when connecting fails.
///
/// When a process is killed, its sockets close one after the other, and the listener may be the last. A new connection
/// then ends at once, and the next one is refused. If connections end at once for another reason, the pauses between
/// them grow up to [`PAUSE`].
async fn watch_connection(address: &str) -> CrashEvidence {
    let mut pause = Duration::ZERO;
    loop {
        match connect(address).await {
            Ok(mut stream) => hold(&mut stream).await,
            Err(error) => return proof_of(&error),
        }
        // Skip a pause of zero, because even the shortest sleep takes a millisecond.
        if !pause.is_zero() {
            sleep(pause).await;
        }
        pause = PAUSE.min(FIRST_PAUSE.max(2 * pause));
    }
}

/// Reads and discards data until the connection ends. The leader may send data first (HTTP/2 settings).
async fn hold(stream: &mut TcpStream) {
    let mut ignored = [0; 256];
    while matches!(stream.read(&mut ignored).await, Ok(count) if count > 0) {}
}

/// Returns true if `address` refuses connections, which proves that the process has ended.
pub(crate) async fn is_gone(address: &str) -> bool {
    connect(address).await.is_err_and(|error| proof_of(&error) == CrashEvidence::Gone)
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    match timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await {
        Ok(connected) => connected,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

fn proof_of(error: &io::Error) -> CrashEvidence {
    if error.kind() == io::ErrorKind::ConnectionRefused { CrashEvidence::Gone } else { CrashEvidence::None }
}

/// Runs for election to replace the dead leader, unless another node already does. Repeats the election until a leader
/// is known, at most [`SPLIT_RETRIES`] times.
async fn replace(
    raft: &Raft,
    dead: &RaftLeadership,
    mut leadership: watch::Receiver<RaftLeadership>,
    mut outrun: watch::Receiver<u64>,
) {
    let mut watch: RaftWatch = raft.metrics();
    let (rank, is_decisive) = {
        let now = watch.borrow_watched();
        (rank(&now), one_refusal_decides(now.membership_config.voter_ids().count()))
    };
    let Some(rank) = rank else {
        return;
    };
    let turn = async {
        catch_up(&mut watch).await;
        sleep(FIRST_WAIT + RANK_WAIT * rank).await;
    };
    let is_outrun = tokio::select! {
        () = turn => false,
        Ok(_) = outrun.wait_for(|term| *term > dead.term), if is_decisive => true,
    };
    let (vote, term, leader, me) = {
        let now = watch.borrow_watched();
        (now.vote, now.current_term, now.current_leader, now.id)
    };
    if term == dead.term && leader == dead.leader.as_ref().map(|(id, _)| id.0) {
        tracing::info!(term, ?leader, is_outrun, "the leader's process has ended: starting an election");
        metrics::counter!(CRASH_ELECTIONS).increment(1);
        let request = TransferLeaderRequest::new(vote, me, None);
        if let Err(error) = raft.handle_transfer_leader(request).await {
            tracing::warn!(%error, "Raft ended during the election");
            return;
        }
    }
    // If two followers start elections at the same time, the vote is split. No lease prevents a new election now, so
    // try again soon instead of waiting for the election timeout. If a candidate with a shorter log uses the current
    // term, start an election in the next term at once.
    let mut patience = if is_outrun { Duration::ZERO } else { SPLIT_WAIT * (1 + rank) };
    for _ in 0..SPLIT_RETRIES {
        let led = leadership.wait_for(|now| now.leader.is_some() && now != dead);
        if timeout(patience, led).await.is_ok() || raft.trigger().elect(true).await.is_err() {
            return;
        }
        patience = SPLIT_WAIT * (1 + rank);
    }
}

/// Returns the position of this node among the remaining voters; `None` if this node does not vote.
fn rank(metrics: &RaftMetrics<Types>) -> Option<u32> {
    let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
    if !voters.contains(&metrics.id) {
        return None;
    }
    let ahead = voters.iter().filter(|id| **id < metrics.id && Some(**id) != metrics.current_leader);
    Some(ahead.count() as u32)
}

/// Returns true if a candidate needs the votes of all remaining voters to replace a dead leader.
///
/// With five masters it does not. An election by a voter that refused its vote could then depose the winner.
fn one_refusal_decides(voters: usize) -> bool {
    let (left, quorum) = (voters.saturating_sub(1), voters / 2 + 1);
    left <= quorum
}

/// Waits until this node has applied almost all entries that it knows to be committed. It could not serve clients
/// before that, and another node may be ready sooner.
async fn catch_up(watch: &mut RaftWatch) {
    let applied = watch.wait_until(|now| left_to_apply(now) <= LEFT_TO_APPLY);
    // The result does not matter. After a timeout, the election starts anyway; if Raft has ended, the next call to Raft
    // returns an error.
    let _ = timeout(APPLY_WAIT, applied).await;
}

fn left_to_apply(metrics: &RaftMetrics<Types>) -> u64 {
    let [committed, applied] =
        [&metrics.local_committed, &metrics.last_applied].map(|id| id.as_ref().map_or(0, |id| id.index));
    committed.saturating_sub(applied)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::net::SocketAddr;
    use std::sync::Arc;

    use futures::FutureExt;
    use mesarch_storage::NodeInfo;
    use mesarch_storage::types::{Membership, StoredMembership, log_id};
    use openraft::async_runtime::WatchSender;
    use openraft::type_config::TypeConfigExt;
    use tokio::net::TcpSocket;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);
    /// Maximum number of connections that wait to be accepted.
    const BACKLOG: u32 = 16;

    /// Binds a socket that allows other sockets of the test to use the same port.
    fn shared_port(address: SocketAddr) -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseport(true).unwrap();
        socket.bind(address).unwrap();
        socket
    }

    #[tokio::test]
    async fn only_a_refused_connection_proves_a_crash() {
        // `port` never listens. After the listener is closed, it keeps the port occupied, and Linux refuses connections.
        let port = shared_port("127.0.0.1:0".parse().unwrap());
        let address = port.local_addr().unwrap();
        let listener = shared_port(address).listen(BACKLOG).unwrap();
        let address = address.to_string();
        let watching = tokio::spawn({
            let address = address.clone();
            async move { watch_connection(&address).await }
        });
        // While the listener exists, the end of a connection proves nothing, and the detector connects again.
        let next = async || timeout(DEADLINE, listener.accept()).await.expect("it connects again").unwrap();
        for _ in 0..3 {
            drop(next().await);
        }
        let (stream, _) = next().await;
        assert!(!watching.is_finished());
        drop(listener);
        drop(stream);
        assert_eq!(watching.await.unwrap(), CrashEvidence::Gone);
        for kind in [io::ErrorKind::TimedOut, io::ErrorKind::ConnectionReset, io::ErrorKind::HostUnreachable]
        {
            assert_eq!(proof_of(&kind.into()), CrashEvidence::None);
        }
    }

    /// Metrics of node `me` in a cluster of three voters and a learner, led by `leader`.
    fn metrics(me: u64, leader: u64) -> RaftMetrics<Types> {
        let nodes: BTreeMap<u64, NodeInfo> = (1..=4).map(|id| (id, NodeInfo::default())).collect();
        let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
        let mut metrics = RaftMetrics::new_initial(me);
        metrics.membership_config = Arc::new(StoredMembership::new(None, members));
        metrics.current_leader = Some(leader);
        metrics
    }

    #[test]
    fn one_refusal_decides_among_three_or_four() {
        assert_eq!([3, 4, 5, 7].map(one_refusal_decides), [true, true, false, false]);
    }

    #[test]
    fn voters_become_candidates_in_order_and_learners_never() {
        let rank_of = |me, leader| rank(&metrics(me, leader));
        assert_eq!(
            [rank_of(1, 2), rank_of(3, 2), rank_of(2, 1), rank_of(4, 2)],
            [Some(0), Some(1), Some(0), None]
        );
    }

    #[tokio::test]
    async fn a_candidate_first_applies_committed_entries() {
        let known = |applied| RaftMetrics {
            local_committed: Some(log_id(1, 1_000)),
            last_applied: Some(log_id(1, applied)),
            ..metrics(1, 2)
        };
        let (applying, mut watch) = Types::watch_channel(known(900));
        for (applied, stands) in [(950, false), (967, false), (968, true), (1_000, true)] {
            applying.send(known(applied)).unwrap();
            let done = catch_up(&mut watch).now_or_never().is_some();
            assert_eq!(done, stands, "{applied} of 1,000 are applied");
        }
    }
}
