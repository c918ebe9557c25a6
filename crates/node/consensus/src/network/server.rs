//! Server for the Raft service, which the other masters call. [`Service`] has one method for each request.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt, future, stream};
use mesarch_consensus_core::election::VOTE_WAIT;
use mesarch_proto::grpc::Outgoing;
use mesarch_proto::raft as pb;
use mesarch_proto::raft::raft_server::Raft as RaftService;
use mesarch_storage::restore::TERMS_SKIPPED;
use mesarch_storage::snapshot::IncomingSnapshot;
use mesarch_storage::types::Vote;
use mesarch_storage::{Log, SnapshotFile, SnapshotStore, Types};
use mesarch_types::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{Admission, Sender};
use super::boot_instant::BootInstant;
use super::connection::Connection;
use super::convert::{
    MessageError, append_of, disks_of, heartbeat_of, to_append_reply, to_disks, to_heartbeat, to_vote,
    to_vote_reply, vote_of, vote_request_of,
};
use super::handshakes::{HANDSHAKES_MAX, Handshakes};
use super::history_guard::HistoryGuard;
use super::peer_verifier::{PeerVerifier, Refusal};
use super::rollback_guard::RollbackGuard;
use super::staleness::StalenessTracker;
use super::tcp::{AcceptedConnections, TcpStream};
use super::transport::Transport;
use super::{KEEPALIVE_DEADLINE, KEEPALIVE_INTERVAL, SNAPSHOT_DEADLINE, WINDOW_BYTES};
use crate::blocking::run_blocking;
use crate::election::{Election, monotonic_now, record_heartbeat, update};
use crate::removal_watcher::{MembershipStatus, membership_status_of};
use crate::state_digest::DigestExchange;
use crate::state_machine::{Raft, Snapshot};

/// Timeout for openraft's answer to one message. openraft answers from memory, after at most one disk sync.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// Maximum number of unanswered appends in a stream. The stream ends at this limit, which openraft does not
/// reach.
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
        .add_service(Admission::new(service, transport.clone()))
        .serve_with_incoming_shutdown(
            Box::pin(connections(accepting, transport, stop.clone())),
            stop.cancelled_owned(),
        )
        .await
}

/// Returns the accepted connections, which break when the node stops.
///
/// The listener closes before the connections break. A master that sees its connection break and connects
/// again must get a refused connection, which proves that this process is gone.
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
        let transport = transport.clone();
        let stop = stop.clone();
        let address = accepted.as_ref().ok().and_then(|stream| stream.peer_addr().ok()).map(|peer| peer.ip());
        let aborted = handshakes.begin(address, stop.child_token());
        async move {
            let _finished = aborted.clone().drop_guard();
            let admitted = match accepted {
                Ok(stream) => aborted.run_until_cancelled(transport.accept(stream)).await?,
                Err(error) => return Some(Err(error)),
            };
            Some(Ok(Connection::new(admitted.inspect_err(log_rejection).ok()?, stop)))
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
    pub(crate) rollback_guard: RollbackGuard,
    pub(crate) history_guard: HistoryGuard,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) digests: DigestExchange,
    pub(crate) staleness: StalenessTracker,
    /// Index of the last entry that this node has applied.
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) log: Log,
    pub(crate) election: Election,
    /// The highest feature level that this node supports.
    pub(crate) level: u32,
    /// `host:port` at which this node serves clients.
    pub(crate) client: String,
}

impl RaftService for Service {
    async fn heartbeats(
        &self,
        request: Request<Streaming<pb::Heartbeat>>,
    ) -> Result<Response<Outgoing<pb::Heartbeat>>, Status> {
        let sender = sender(&request)?;
        let raft = self.raft.clone();
        let verifier = self.verifier.clone();
        let election = self.election.clone();

        let answers = request.into_inner().map(move |message| {
            let heartbeat = heartbeat_of(message?);
            let now = monotonic_now();
            sender.check()?;
            check_term(&raft, &verifier, heartbeat.term)?;
            record_heartbeat(&election, now, |state| state.heard(sender.node, &heartbeat, now));
            Ok(to_heartbeat(election.borrow().heartbeat(now)))
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn stream_append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Outgoing<pb::AppendReply>>, Status> {
        let sender = sender(&request)?;
        // Answers arrive in the order of the appends, so a queue matches them.
        let (arrivals_sender, mut arrivals) = mpsc::channel(UNANSWERED_MAX);
        let raft = self.raft.clone();
        let verifier = self.verifier.clone();
        let history_guard = self.history_guard.clone();
        let appends = request.into_inner().scan((), move |(), message| {
            let append = match check_append(&sender, &raft, &verifier, &history_guard, message) {
                Ok(append) => append,
                Err(status) => {
                    tracing::debug!(from = sender.node, %status, "an append stream ended");
                    return future::ready(None);
                }
            };

            // End the stream if its answers are no longer read, or if there are more than `UNANSWERED_MAX`
            // unanswered appends.
            if arrivals_sender.try_send(Arrival::of(&append)).is_err() {
                return future::ready(None);
            }
            future::ready(Some(append))
        });

        let staleness = self.staleness.clone();
        let replies =
            self.raft.stream_append(appends).map(move |answer| -> Result<pb::AppendReply, Status> {
                let result = answer.map_err(unavailable)?;
                let arrival = arrivals.try_recv().map_err(unavailable)?;
                if result.is_ok() {
                    staleness.note(arrival.committed, arrival.at);
                }
                Ok(to_append_reply(&result, staleness.behind()))
            });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn append(&self, request: Request<pb::AppendRequest>) -> Result<Response<pb::AppendReply>, Status> {
        sender(&request)?.check()?;
        let append = append_of(request.into_inner()).map_err(invalid)?;
        self.check_term(&append.vote)?;
        self.history_guard.check_append(&append)?;

        let Arrival { committed, at } = Arrival::of(&append);
        let answer = with_deadline(self.raft.append_entries(append)).await?.map_err(unavailable)?;
        if answer.is_ok() {
            self.staleness.note(committed, at);
        }
        Ok(Response::new(to_append_reply(&answer, self.staleness.behind())))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let node = sender(&request)?.node;
        let process = request.get_ref().process[..].try_into().map_or(0, u128::from_le_bytes);
        let mut vote = self.candidate_request(request).await?;

        let term = vote.vote.leader_id.term;
        let is_admitted = update(&self.election, |state| {
            state.admit_process(node, term, process) && state.admit_vote(term, monotonic_now())
        });
        if !is_admitted {
            return Ok(self.vote_reply(false));
        }

        // openraft also refuses candidates after a message of its leader, and for much longer. It skips that
        // check only if the leader that this node follows has asked for the election. The metrics may show an
        // earlier leader.
        let followed = self.raft.with_raft_state(|state| *state.vote_ref());
        vote.leadership_transfer_from = Some(with_deadline(followed).await?.map_err(unavailable)?);

        let answer = with_deadline(self.raft.vote(vote)).await?.map_err(unavailable)?;
        Ok(Response::new(to_vote_reply(&answer)))
    }

    async fn pre_vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let from = sender(&request)?.node;
        let theirs = self.candidate_request(request).await?.last_log_id;
        let ours = self.log.last();

        let is_granted =
            update(&self.election, |state| state.grant_pre_vote(from, theirs, ours, monotonic_now()));
        Ok(self.vote_reply(is_granted))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let sender = sender(&request)?;
        // The first check saves the transfer. The evidence can also arrive during the transfer.
        self.history_guard.check_nothing_kept()?;
        let (vote, file) = self.receive(request.into_inner()).await?;
        sender.check()?;
        self.history_guard.check_leader(&vote, file.meta().last_log_id)?;
        self.history_guard.check_nothing_kept()?;

        let snapshot = Snapshot { meta: file.meta().clone(), snapshot: file };
        // No timeout here: the duration of the installation depends on the size, and the sender has a
        // timeout.
        let answer = self.raft.install_full_snapshot(vote, snapshot).await.map_err(unavailable)?;
        Ok(Response::new(pb::SnapshotReply { vote: Some(to_vote(&answer.vote)) }))
    }

    async fn compare_digests(&self, request: Request<pb::Digests>) -> Result<Response<pb::Digests>, Status> {
        let from = sender(&request)?.node;
        let theirs = self.history_guard.comparable_digests(request.into_inner()).map_err(invalid)?;
        let ours = self.digests.exchange(NodeId(from), &theirs);
        Ok(Response::new(self.history_guard.digests_with_terms(&ours)))
    }

    async fn known_level(
        &self,
        _: Request<pb::KnownLevelRequest>,
    ) -> Result<Response<pb::KnownLevelReply>, Status> {
        Ok(Response::new(pb::KnownLevelReply { level: self.level }))
    }

    async fn membership_status(
        &self,
        request: Request<pb::MembershipStatusRequest>,
    ) -> Result<Response<pb::MembershipStatusReply>, Status> {
        let from = sender(&request)?.node;
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let decided = members.log_id().as_ref().map_or(0, |id| id.index);
        let is_member = |node: NodeId| members.get_node(&node.0).is_some();
        let MembershipStatus { member, decided } =
            membership_status_of(NodeId(from), is_member, decided, *self.applied.borrow());
        Ok(Response::new(pb::MembershipStatusReply { member, decided }))
    }

    async fn cluster(&self, _: Request<pb::ClusterRequest>) -> Result<Response<pb::ClusterReply>, Status> {
        Ok(Response::new(self.verifier.cluster(self.client.clone())))
    }

    async fn exchange_disks(
        &self,
        request: Request<pb::NodeDisks>,
    ) -> Result<Response<pb::NodeDisks>, Status> {
        sender(&request)?.check()?;
        let theirs = disks_of(request.into_inner()).map_err(invalid)?;
        self.verifier.learn_disks(theirs).await.map_err(unavailable)?;
        Ok(Response::new(to_disks(&self.verifier.disks())))
    }
}

/// Facts from the arrival of an append that are needed for its answer.
struct Arrival {
    /// The leader's commit index.
    committed: u64,
    at: BootInstant,
}

impl Arrival {
    fn of(append: &AppendEntriesRequest<Types>) -> Self {
        Self { committed: append.leader_commit.map_or(0, |id| id.index), at: BootInstant::now() }
    }
}

/// Returns the sender of an admitted request.
fn sender<T>(request: &Request<T>) -> Result<Sender, Status> {
    let sender = request.extensions().get::<Sender>();
    sender.cloned().ok_or_else(|| Status::internal("the request has no sender"))
}

/// Decodes a message of an append stream, and checks its sender, its term and its history.
fn check_append(
    sender: &Sender,
    raft: &Raft,
    verifier: &PeerVerifier,
    history_guard: &HistoryGuard,
    message: Result<pb::AppendRequest, Status>,
) -> Result<AppendEntriesRequest<Types>, Status> {
    sender.check()?;
    let append = append_of(message?).map_err(invalid)?;
    check_term(raft, verifier, append.vote.leader_id.term)?;
    history_guard.check_append(&append)?;
    Ok(append)
}

/// Rejects a term that neither elections nor a restore can have reached. Terms are stored and never fall, so
/// the highest possible term would end all elections for good. A node without a log has no term to compare
/// with.
fn check_term(raft: &Raft, verifier: &PeerVerifier, theirs: u64) -> Result<(), Status> {
    let metrics = raft.metrics();
    let (ours, has_log) = {
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.last_log_index.is_some())
    };
    if has_log && theirs.saturating_sub(ours) > TERMS_SKIPPED {
        return Err(verifier.refuse(&Refusal::TermTooHigh { theirs, ours }));
    }
    Ok(())
}

impl Service {
    fn check_term(&self, vote: &Vote) -> Result<(), Status> {
        check_term(&self.raft, &self.verifier, vote.leader_id.term)
    }

    /// Checks the request of a candidate, and waits up to [`VOTE_WAIT`] while this node has a leader.
    async fn candidate_request(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<VoteRequest<Types>, Status> {
        sender(&request)?.check()?;
        let vote = vote_request_of(request.into_inner()).map_err(invalid)?;
        self.check_term(&vote.vote)?;

        let mut election = self.election.subscribe();
        drop(timeout(VOTE_WAIT, election.wait_for(|state| !state.has_leader(monotonic_now()))).await);
        Ok(vote)
    }

    /// Returns an answer to a candidate without asking Raft, which may be waiting for the disk.
    fn vote_reply(&self, is_granted: bool) -> Response<pb::VoteReply> {
        let vote = self.raft.metrics().borrow_watched().vote;
        Response::new(to_vote_reply(&VoteResponse::new(vote, self.log.last(), is_granted)))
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
    let Ok(next) = timeout(SNAPSHOT_DEADLINE, parts.message()).await else {
        return Err(Status::deadline_exceeded("the next part of the snapshot did not arrive in time"));
    };

    match next? {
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
async fn with_deadline<T>(answer: impl Future<Output = T>) -> Result<T, Status> {
    let answered = timeout(ANSWER_DEADLINE, answer).await;
    answered.map_err(|_| Status::deadline_exceeded("Raft did not answer in time"))
}

fn invalid(error: MessageError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("Raft is not available on this node: {error}"))
}
