use std::collections::BTreeMap;

use futures::FutureExt;
use mesarch_storage::DataDir;
use mesarch_storage::types::vote;
use mesarch_types::NodeId;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::super::APPEND_RATE;
use super::*;

const SHORT: Duration = Duration::from_millis(300);

fn verifier() -> (tempfile::TempDir, PeerVerifier) {
    let folder = tempfile::tempdir().unwrap();
    let dir = DataDir::open(folder.path(), NodeId(1)).unwrap();
    dir.begin_bootstrap(&BTreeMap::from([(1, NodeInfo::default())])).unwrap();
    (folder, PeerVerifier::new(Arc::new(dir)))
}

fn peer(address: &str, verifier: PeerVerifier) -> Peer {
    let route = Arc::new(|info: &NodeInfo| info.raft.clone());
    let dialer = Dialer::new(verifier, route, Transport::default());
    dialer.peer(NodeId(2), &NodeInfo { raft: address.to_owned(), client: String::new() })
}

fn append() -> AppendEntriesRequest<Types> {
    AppendEntriesRequest { vote: vote(1, 1, true), prev_log_id: None, entries: vec![], leader_commit: None }
}

fn option() -> RPCOption {
    RPCOption::new(SHORT)
}

#[tokio::test]
async fn a_refused_connection_is_retried_after_a_pause() {
    // Linux refuses connections to a socket that is bound but does not listen. The socket keeps the port
    // occupied.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let (_folder, verifier) = verifier();
    let mut peer = peer(&address, verifier);
    let started = Instant::now();
    for _ in 0..3 {
        assert!(peer.stream_append(stream::pending(), option()).await.is_err());
    }
    assert!(started.elapsed() >= 3 * FAILED_STREAM_PAUSE);
}

#[tokio::test]
async fn calls_to_an_unresponsive_peer_time_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (_folder, verifier) = verifier();
    let mut peer = peer(&address, verifier);
    let calls = async {
        assert!(peer.append_entries(append(), option()).await.is_err());
        assert!(peer.vote(VoteRequest::new(vote(2, 1, false), None), option()).await.is_err());
        assert!(Peer::pre_vote(&peer, &VoteRequest::new(vote(2, 1, false), None), SHORT).await.is_err());
        assert!(peer.stream_append(stream::pending(), option()).await.is_err());
    };
    timeout(Duration::from_secs(10), calls).await.expect("every call has a deadline");
}

#[tokio::test]
async fn only_unanswered_appends_are_overdue() {
    let unanswered = InFlightAppends::new(SHORT);
    assert!(timeout(3 * SHORT, unanswered.overdue()).await.is_err(), "idle");
    unanswered.sent(QuorumAcks::default().register(1), 0);
    unanswered.answered();
    assert!(timeout(3 * SHORT, unanswered.overdue()).await.is_err(), "answered");
    unanswered.sent(QuorumAcks::default().register(1), 0);
    assert!(timeout(3 * SHORT, unanswered.overdue()).await.is_ok(), "stuck");
}

#[tokio::test]
async fn append_timeouts_grow_with_the_bytes_in_flight() {
    let unanswered = InFlightAppends::new(SHORT);
    let takes_short = APPEND_RATE * SHORT.as_millis() as u64 / 1000;
    unanswered.sent(QuorumAcks::default().register(1), 2 * takes_short);
    unanswered.sent(QuorumAcks::default().register(1), takes_short);
    assert!(timeout(2 * SHORT, unanswered.overdue()).await.is_err(), "it is still on its way");
    unanswered.answered();
    assert!(timeout(SHORT, unanswered.overdue()).await.is_err(), "the next one had to wait for it");
    assert!(timeout(3 * SHORT, unanswered.overdue()).await.is_ok(), "stuck");
}

#[tokio::test]
async fn each_answer_restarts_the_timeout_of_the_next_append() {
    let unanswered = InFlightAppends::new(SHORT);
    unanswered.sent(QuorumAcks::default().register(1), 0);
    unanswered.sent(QuorumAcks::default().register(1), 0);
    tokio::time::sleep(SHORT / 2).await;

    let answered_at = Instant::now();
    unanswered.answered();
    unanswered.overdue().await;
    assert!(answered_at.elapsed() >= SHORT);
}

#[tokio::test]
async fn an_invalid_address_is_reported_as_unreachable() {
    let (_folder, verifier) = verifier();
    let mut peer = peer("not an address", verifier);
    assert!(matches!(peer.append_entries(append(), option()).await, Err(RPCError::Unreachable(_))));
}

#[tokio::test]
async fn empty_appends_share_a_stream_until_one_is_rejected() {
    let (_folder, verifier) = verifier();
    let peer = peer("not an address", verifier);
    let (requests, sent) = mpsc::channel(3);
    let results: [AppendResult<Types>; 3] =
        [Ok(None), Ok(None), Err(AppendError::HigherVote(vote(2, 2, true)))];
    let replies = stream::iter(results).map(Ok).boxed();
    *peer.idle_stream.lock() = Some(AppendStream { requests, replies });

    for is_accepted in [true, true, false] {
        assert_eq!(peer.append_empty(append(), SHORT).await.unwrap().is_ok(), is_accepted);
    }
    assert_eq!(sent.len(), 3);
    assert!(sent.is_closed());
}

#[tokio::test]
async fn a_cancelled_empty_append_closes_its_stream() {
    let (_folder, verifier) = verifier();
    let peer = peer("not an address", verifier);
    let (requests, sent) = mpsc::channel(1);
    *peer.idle_stream.lock() = Some(AppendStream { requests, replies: stream::pending().boxed() });

    assert!(peer.append_empty(append(), SHORT).now_or_never().is_none());
    assert!(sent.is_closed(), "the late answer would confirm the next append");
}
