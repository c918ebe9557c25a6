//! Server for the Raft service, which the other masters call. [`Service`] has one method for each request.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt, future, stream};
use mesarch_proto::raft as pb;
use mesarch_proto::raft::raft_server::Raft as RaftService;
use mesarch_storage::restore::TERMS_SKIPPED;
use mesarch_storage::snapshot::IncomingSnapshot;
use mesarch_storage::types::Vote;
use mesarch_storage::{SnapshotFile, SnapshotStore, Types};
use mesarch_types::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{Admission, Sender};
use super::connection::Connection;
use super::convert::{
    MessageError, append_of, digests_of, disks_of, to_append_reply, to_digests, to_disks, to_stream_reply,
    to_transfer_reply, to_vote, to_vote_reply, transfer_of, vote_of, vote_request_of,
};
use super::handshakes::{HANDSHAKES_MAX, Handshakes};
use super::leader_lease::LeaseTime;
use super::peer_verifier::{PeerVerifier, Refusal};
use super::staleness::StalenessTracker;
use super::tcp::{AcceptedConnections, TcpStream};
use super::transport::Transport;
use super::{KEEPALIVE_DEADLINE, KEEPALIVE_INTERVAL, SNAPSHOT_DEADLINE, WINDOW_BYTES};
use crate::blocking::run_blocking;
use crate::removal_watcher::{MembershipStatus, standing_of};
use crate::resource_guard::ResourceExhausted;
use crate::state_digest::DigestExchange;
use crate::state_machine::{Raft, Snapshot};

/// Timeout for openraft's answer to one message. openraft answers from memory, after at most one disk sync.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// Maximum number of unanswered appends in a stream. The stream ends at this limit, which openraft does not reach.
const UNANSWERED_MAX: usize = 4096;

/// Answers requests until `stop`. Returns earlier only if the listener fails.
pub(crate) async fn serve(
    accepting: AcceptedConnections,
    transport: Transport,
    service: Service,
    stop: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let server = tonic::transport::Server::builder();
    #[cfg(feature = "turmoil")]
    let server = server.layer(super::tcp::timeless());
    server
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_DEADLINE))
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .add_service(Admission::new(service))
        .serve_with_incoming_shutdown(
            Box::pin(connections(accepting, transport, stop.clone())),
            stop.cancelled_owned(),
        )
        .await
}

/// Returns the accepted connections, which break when the node stops.
///
/// The listener closes before the connections break. A master that sees its connection break and connects again must
/// get a refused connection, which proves that this process is gone.
fn connections(
    accepting: AcceptedConnections,
    transport: Transport,
    stop: CancellationToken,
) -> impl Stream<Item = io::Result<Connection>> {
    let accepted = stream::unfold((accepting, stop.clone()), async |(mut accepting, stop)| {
        Some((stop.run_until_cancelled(accepting.next()).await??, (accepting, stop)))
    });
    let mut handshakes = Handshakes::default();
    let authenticate = move |accepted: io::Result<TcpStream>| {
        let (transport, stop) = (transport.clone(), stop.clone());
        let address = accepted.as_ref().ok().and_then(|stream| stream.peer_addr().ok()).map(|peer| peer.ip());
        let aborted = handshakes.begin(address, stop.child_token());
        async move {
            let _finished = aborted.clone().drop_guard();
            let admitted = match accepted {
                Ok(stream) => aborted.run_until_cancelled(transport.accept(stream)).await?,
                Err(error) => return Some(Err(error)),
            };
            let (stream, distrusted) = admitted.inspect_err(log_rejection).ok()?;
            Some(Ok(Connection::new(stream, distrusted, stop)))
        }
    };
    accepted.map(authenticate).buffer_unordered(2 * HANDSHAKES_MAX).filter_map(future::ready)
}

/// Warns about the 1st, 2nd, 4th, 8th rejection and so on, because strangers can cause any number.
fn log_rejection(error: &io::Error) {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        tracing::warn!(%error, count, "rejected a connection on the Raft port");
    }
}

/// Shared context of all request handlers on the Raft port.
pub(crate) struct Service {
    pub(crate) raft: Raft,
    pub(crate) verifier: PeerVerifier,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) digests: DigestExchange,
    pub(crate) staleness: StalenessTracker,
    /// Index of the last entry that this node has applied.
    pub(crate) applied: watch::Receiver<u64>,
    /// The newest term in which this node refused a candidate because the candidate's log was shorter.
    pub(crate) outrun: watch::Sender<u64>,
    /// The exhausted resource of this node, if there is one.
    pub(crate) full: watch::Receiver<Option<ResourceExhausted>>,
    /// The highest feature level that this node supports.
    pub(crate) level: u32,
    /// `host:port` at which this node serves clients.
    pub(crate) client: String,
}

type Replies = Pin<Box<dyn Stream<Item = Result<pb::AppendReply, Status>> + Send>>;

#[tonic::async_trait]
impl RaftService for Service {
    type StreamAppendStream = Replies;

    async fn stream_append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Replies>, Status> {
        let from = sender(&request)?;
        // Answers arrive in the order of the appends, so a queue matches them.
        let (notices, mut answered) = mpsc::channel(UNANSWERED_MAX);
        let (raft, verifier) = (self.raft.clone(), self.verifier.clone());
        let appends = request.into_inner().scan((), move |(), message| {
            let append = message.and_then(|message| append_of(message).map_err(invalid));
            let append =
                append.and_then(|append| check_term(&raft, &verifier, &append.vote).map(|()| append));
            let append =
                append.inspect_err(|status| tracing::debug!(from, %status, "an append stream ended")).ok();
            // End the stream if its answers are no longer read, or if there are more than `UNANSWERED_MAX` unanswered
            // appends.
            future::ready(append.filter(|append| notices.try_send(commit_notice(append)).is_ok()))
        });
        let staleness = self.staleness.clone();
        let replies =
            self.raft.stream_append(appends).map(move |answer| -> Result<pb::AppendReply, Status> {
                let result = answer.map_err(unavailable)?;
                if let (Ok((committed, at)), Ok(_)) = (answered.try_recv(), &result) {
                    staleness.note(committed, at);
                }
                Ok(to_stream_reply(&result, staleness.behind()))
            });
        Ok(Response::new(Box::pin(replies) as Replies))
    }

    async fn append(&self, request: Request<pb::AppendRequest>) -> Result<Response<pb::AppendReply>, Status> {
        let append = append_of(request.into_inner()).map_err(invalid)?;
        self.check_term(&append.vote)?;
        let (committed, at) = commit_notice(&append);
        let answer = within(self.raft.append_entries(append)).await?.map_err(unavailable)?;
        if matches!(answer, AppendEntriesResponse::Success) {
            self.staleness.note(committed, at);
        }
        Ok(Response::new(to_append_reply(&answer)))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let vote = vote_request_of(request.into_inner()).map_err(invalid)?;
        self.check_term(&vote.vote)?;
        let (term, last_log_id) = (vote.vote.leader_id.term, vote.last_log_id);
        let answer = within(self.raft.vote(vote)).await?.map_err(unavailable)?;
        if !answer.vote_granted && answer.last_log_id > last_log_id {
            self.outrun.send_if_modified(|newest| term > std::mem::replace(newest, term.max(*newest)));
        }
        Ok(Response::new(to_vote_reply(&answer)))
    }

    async fn pre_vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let vote = vote_request_of(request.into_inner()).map_err(invalid)?;
        self.check_term(&vote.vote)?;
        let answer = within(self.raft.pre_vote(vote)).await?.map_err(unavailable)?;
        Ok(Response::new(to_vote_reply(&answer)))
    }

    async fn transfer(
        &self,
        request: Request<pb::TransferRequest>,
    ) -> Result<Response<pb::TransferReply>, Status> {
        let transfer = transfer_of(request.into_inner()).map_err(invalid)?;
        self.check_term(transfer.from_leader())?;
        let answer = within(self.raft.handle_transfer_leader(transfer)).await?.map_err(unavailable)?;
        Ok(Response::new(to_transfer_reply(&answer)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let (vote, file) = self.receive(request.into_inner()).await?;
        let snapshot = Snapshot { meta: file.meta().clone(), snapshot: file };
        // No timeout here: the duration of the installation depends on the size, and the sender has a timeout.
        let answer = self.raft.install_full_snapshot(vote, snapshot).await.map_err(unavailable)?;
        Ok(Response::new(pb::SnapshotReply { vote: Some(to_vote(&answer.vote)) }))
    }

    async fn compare_digests(&self, request: Request<pb::Digests>) -> Result<Response<pb::Digests>, Status> {
        let from = sender(&request)?;
        let theirs = digests_of(request.into_inner()).map_err(invalid)?;
        let ours = self.digests.exchange(NodeId(from), &theirs);
        Ok(Response::new(to_digests(&ours)))
    }

    async fn known_level(
        &self,
        _: Request<pb::KnownLevelRequest>,
    ) -> Result<Response<pb::KnownLevelReply>, Status> {
        let lacks_resources = self.full.borrow().is_some();
        Ok(Response::new(pb::KnownLevelReply { level: self.level, lacks_resources }))
    }

    async fn standing(
        &self,
        request: Request<pb::StandingRequest>,
    ) -> Result<Response<pb::StandingReply>, Status> {
        let from = sender(&request)?;
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let decided = members.log_id().as_ref().map_or(0, |id| id.index);
        let is_member = |node: NodeId| members.get_node(&node.0).is_some();
        let MembershipStatus { member, decided } =
            standing_of(NodeId(from), is_member, decided, *self.applied.borrow());
        Ok(Response::new(pb::StandingReply { member, decided }))
    }

    async fn cluster(&self, _: Request<pb::ClusterRequest>) -> Result<Response<pb::ClusterReply>, Status> {
        Ok(Response::new(self.verifier.cluster(self.client.clone())))
    }

    async fn exchange_disks(
        &self,
        request: Request<pb::NodeDisks>,
    ) -> Result<Response<pb::NodeDisks>, Status> {
        let theirs = disks_of(request.into_inner()).map_err(invalid)?;
        self.verifier.learn_disks(theirs).await.map_err(unavailable)?;
        Ok(Response::new(to_disks(&self.verifier.disks())))
    }
}

/// Returns the commit index of an append, and the current time as its arrival time.
fn commit_notice(append: &AppendEntriesRequest<Types>) -> (u64, LeaseTime) {
    (append.leader_commit.map_or(0, |id| id.index), LeaseTime::now())
}

/// Returns the node id of the sender of an admitted request.
fn sender<T>(request: &Request<T>) -> Result<u64, Status> {
    let sender = request.extensions().get::<Sender>();
    sender.map(|sender| sender.0).ok_or_else(|| Status::internal("the request has no sender"))
}

/// Rejects a term that neither elections nor a restore can have reached. Terms are stored and never fall, so the highest
/// possible term would end all elections for good. A node without a log has no term to compare with.
fn check_term(raft: &Raft, verifier: &PeerVerifier, vote: &Vote) -> Result<(), Status> {
    let metrics = raft.metrics();
    let (ours, has_log) = {
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.last_log_index.is_some())
    };
    let theirs = vote.leader_id.term;
    if has_log && theirs.saturating_sub(ours) > TERMS_SKIPPED {
        return Err(verifier.refuse(&Refusal::TermTooHigh { theirs, ours }));
    }
    Ok(())
}

impl Service {
    fn check_term(&self, vote: &Vote) -> Result<(), Status> {
        check_term(&self.raft, &self.verifier, vote)
    }

    /// Receives a snapshot and stores it in a file.
    async fn receive(&self, mut parts: Streaming<pb::SnapshotPart>) -> Result<(Vote, SnapshotFile), Status> {
        let Some(pb::snapshot_part::Part::Begin(begin)) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument("the first part of a snapshot must describe it"));
        };
        let vote = vote_of(begin.vote).map_err(invalid)?;
        self.check_term(&vote)?;
        let store = self.snapshots.clone();
        let mut incoming = blocking(move || store.receive(begin.bytes)).await?;
        while let Some(part) = next_part(&mut parts).await? {
            let pb::snapshot_part::Part::Data(data) = part else {
                return Err(Status::invalid_argument("only the first part of a snapshot may describe it"));
            };
            incoming = blocking(move || {
                incoming.write(&data)?;
                Ok(incoming)
            })
            .await?;
        }
        let file = blocking(move || IncomingSnapshot::finish(incoming)).await?;
        Ok((vote, file))
    }
}

async fn next_part(
    parts: &mut Streaming<pb::SnapshotPart>,
) -> Result<Option<pb::snapshot_part::Part>, Status> {
    let next = tokio::time::timeout(SNAPSHOT_DEADLINE, parts.message()).await;
    match next
        .map_err(|_| Status::deadline_exceeded("the next part of the snapshot did not arrive in time"))??
    {
        None => Ok(None),
        Some(pb::SnapshotPart { part: Some(part) }) => Ok(Some(part)),
        Some(pb::SnapshotPart { part: None }) => Err(Status::invalid_argument("an empty part of a snapshot")),
    }
}

/// Runs disk operations on a blocking thread. Logs a disk error and converts it to a gRPC status.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, mesarch_storage::DiskError> + Send + 'static,
) -> Result<T, Status> {
    let done = run_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?;
    done.map_err(|error| {
        tracing::warn!(%error, "a snapshot cannot be received");
        Status::data_loss("the snapshot cannot be stored")
    })
}

/// Waits for an answer of openraft, at most for [`ANSWER_DEADLINE`].
async fn within<T>(answer: impl Future<Output = T>) -> Result<T, Status> {
    let answered = tokio::time::timeout(ANSWER_DEADLINE, answer).await;
    answered.map_err(|_| Status::deadline_exceeded("Raft did not answer in time"))
}

fn invalid(error: MessageError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("Raft is not available on this node: {error}"))
}
