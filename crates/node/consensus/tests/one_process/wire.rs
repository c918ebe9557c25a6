//! Answers of the Raft port to hand-written requests.

use std::collections::BTreeMap;

use futures::stream;
use mesarch_consensus::{NodeId, StartError};
use mesarch_proto::raft as pb;
use mesarch_proto::raft::raft_client::RaftClient;
use mesarch_storage::{DataDir, DiskId};
use prost::Message;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::support::{Cluster, PATIENCE, plain};

fn request<T>(header: &pb::Header, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let header = MetadataValue::from_bytes(&header.encode_to_vec());
    request.metadata_mut().insert_bin("mesarch-raft-bin", header);
    request
}

/// A header with everything that a stranger can find out.
fn stranger(cluster: &Cluster, to: u64) -> pb::Header {
    let (id, incarnation) = cluster.handle(to).identity();
    let cluster = id.unwrap().0.to_vec().into();
    let disk = vec![9; 16].into();
    pb::Header { cluster, incarnation, from: 99, to, disk, ..pb::Header::default() }
}

/// Starts a cluster. Also returns the header of a new member for each node, which has not received this
/// membership yet.
async fn start(count: u64) -> (Cluster, BTreeMap<u64, pb::Header>) {
    let mut cluster = Cluster::plan(count, plain).await;
    let disk = |id| DataDir::open(&cluster.options(id).data_dir, NodeId(id)).unwrap().identity().disk;
    let disks: Vec<_> = (1..=count).map(|id| (id, disk(id))).collect();
    cluster.boot().await;
    cluster.commit(1).await;
    cluster.all_settled(&[1]).await;
    let header = |(id, disk): (u64, DiskId)| {
        (id, pb::Header { to_disk: disk.0.to_vec().into(), ..stranger(&cluster, id) })
    };
    let headers = disks.into_iter().map(header).collect();
    (cluster, headers)
}

async fn client(cluster: &Cluster, node: u64) -> RaftClient<Channel> {
    let address = &cluster.infos[&NodeId(node)].raft;
    RaftClient::new(Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pre_vote_request_does_not_change_the_leader() {
    let (mut cluster, headers) = start(3).await;
    let (leader, term) = cluster.leader().await;
    let mut client = client(&cluster, leader).await;
    let vote = pb::BallotVote { term: term + 5, node: 99, committed: false };
    let ask = pb::VoteRequest { vote: Some(vote), last: None, process: Default::default() };
    let reply = client.pre_vote(request(&headers[&leader], ask)).await.unwrap().into_inner();
    assert!(!reply.granted);
    cluster.commit(2).await;
    assert_eq!(cluster.leader().await, (leader, term));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_with_a_wrong_header_are_rejected_before_the_body() {
    let (mut cluster, headers) = start(1).await;
    let (_, term) = cluster.leader().await;
    let right = headers[&1].clone();
    let mut client = client(&cluster, 1).await;
    let vote = pb::BallotVote { term: term + 9, node: 99, committed: true };
    let append = pb::AppendRequest { vote: Some(vote), ..Default::default() };
    for wrong in [
        pb::Header { cluster: vec![0; 16].into(), ..right.clone() },
        pb::Header { incarnation: 7, ..right.clone() },
        pb::Header { to: 2, ..right.clone() },
        pb::Header { disk: vec![1].into(), ..right.clone() },
        pb::Header::default(),
    ] {
        let refused = client.append(request(&wrong, append.clone())).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    }
    assert_eq!(client.append(append.clone()).await.unwrap_err().code(), Code::FailedPrecondition);
    let bare = client.append(request(&right, pb::AppendRequest::default())).await.unwrap_err();
    assert_eq!(bare.code(), Code::InvalidArgument);
    cluster.commit(2).await;
    assert_eq!(cluster.leader().await, (1, term));
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn strangers_cannot_vote_under_any_node_id() {
    let (mut cluster, _) = start(3).await;
    let leader = cluster.leader().await;
    // The followers learn each other's disk ids within a second.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    for (to, from) in (1..=3).flat_map(|to| [1, 2, 3, 99].map(|from| (to, from))) {
        let vote = pb::BallotVote { term: leader.1 + 1000, node: from, committed: false };
        let ask = pb::VoteRequest { vote: Some(vote), last: None, process: Default::default() };
        let header = pb::Header { from, to_disk: vec![8; 16].into(), ..stranger(&cluster, to) };
        let refused = client(&cluster, to).await.vote(request(&header, ask)).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{from} to {to}: {refused}");
        assert_eq!(cluster.handle(to).status().obstacle, None);
    }
    cluster.commit(2).await;
    assert!(cluster.leader().await.1 < leader.1 + 1000);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_is_rejected_although_its_body_never_arrives() {
    let mut cluster = Cluster::start(1, plain).await;
    cluster.commit(1).await;
    let address = format!("http://{}", cluster.infos[&NodeId(1)].raft);
    let mut grpc = tonic::client::Grpc::new(Channel::from_shared(address).unwrap().connect().await.unwrap());
    grpc.ready().await.unwrap();
    let call = grpc.client_streaming::<_, _, pb::AppendReply, _>(
        request(&stranger(&cluster, 1), stream::pending::<pb::AppendRequest>()),
        PathAndQuery::from_static("/mesarch.raft.Raft/Append"),
        tonic_prost::ProstCodec::default(),
    );
    let refused = timeout(PATIENCE, call).await.expect("an answer").unwrap_err();
    assert_eq!(refused.message(), "node 99 is not a member of this cluster");
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_message_can_use_up_the_terms() {
    let (mut cluster, headers) = start(1).await;
    let leader = cluster.leader().await;
    let header = headers[&1].clone();
    let mut client = client(&cluster, 1).await;
    let vote = Some(pb::BallotVote { term: u64::MAX, node: 99, committed: true });
    let ask = pb::VoteRequest { vote, last: None, process: Default::default() };
    let append = pb::AppendRequest { vote, ..Default::default() };
    let begin =
        pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Begin(pb::SnapshotBegin { vote, bytes: 1 })) };
    for refused in [
        client.vote(request(&header, ask.clone())).await.unwrap_err(),
        client.pre_vote(request(&header, ask)).await.unwrap_err(),
        client.append(request(&header, append.clone())).await.unwrap_err(),
        client.install_snapshot(request(&header, stream::iter([begin]))).await.unwrap_err(),
    ] {
        assert!(refused.message().contains("is more than 4294967296 above"), "{refused}");
    }
    let mut replies =
        client.stream_append(request(&header, stream::iter([append]))).await.unwrap().into_inner();
    assert_eq!(replies.message().await.unwrap(), None);
    let claim = pb::Heartbeat {
        term: u64::MAX,
        claim: Some(pb::heartbeat::Claim::Leads(true)),
        ..Default::default()
    };
    let mut answers = client.heartbeats(request(&header, stream::iter([claim]))).await.unwrap().into_inner();
    assert!(answers.message().await.unwrap_err().message().contains("is more than 4294967296 above"));
    cluster.commit(2).await;
    assert_eq!(cluster.leader().await, leader);
    cluster.halt_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_proof_of_a_lost_entry_stops_a_node_and_it_stays_stopped() {
    let (mut cluster, headers) = start(1).await;
    let (_, term) = cluster.leader().await;
    let mut client = client(&cluster, 1).await;
    let mut ask = async |header: pb::Header| {
        let answer = client.known_level(request(&header, pb::KnownLevelRequest::default())).await;
        answer.map(drop).map_err(|status| status.code())
    };
    let naming =
        |term, index| pb::Header { confirmed: Some(pb::LogId { term, index }), ..headers[&1].clone() };

    assert_eq!(ask(naming(term, 1)).await, Ok(()), "a late message");
    assert_eq!(ask(naming(term - 1, 1_000)).await, Ok(()), "an entry that a later leader has replaced");
    let before_restore = pb::Header { incarnation: 0, ..naming(term, 1_000) };
    assert_eq!(ask(before_restore).await, Err(Code::FailedPrecondition));
    assert_eq!(cluster.handle(1).fatal().reason(), None);

    assert_eq!(ask(naming(term, 1_000)).await, Err(Code::DataLoss));
    assert_eq!(ask(headers[&1].clone()).await, Err(Code::DataLoss), "it answers nobody any more");
    let why = cluster.failed(1).await;
    assert!(why.contains("has lost log entries that it had confirmed"), "{why}");
    let again = cluster.start_node(1, None).await.unwrap_err();
    assert!(matches!(again, StartError::RolledBack { .. }), "{again}");
}
