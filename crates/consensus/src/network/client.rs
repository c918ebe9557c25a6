//! Client for the Raft service of the other masters. [`Dialer`] creates a [`Peer`] for each connection that openraft
//! needs.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use mesarch_proto::raft as pb;
use mesarch_proto::raft::raft_client::RaftClient;
use mesarch_state::digest_comparison::Checkpoint;
use mesarch_storage::codec::entry_bytes;
use mesarch_storage::types::{LogId, Vote};
use mesarch_storage::{NodeInfo, SnapshotFile, Types};
use mesarch_types::{ClusterId, NodeId};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::append_timeouts::InFlightAppends;
use super::convert::{
    MessageError, append_reply_of, digests_of, disks_of, level_of, stream_reply_of, to_append, to_digests,
    to_disks, to_transfer, to_vote, to_vote_request, transfer_reply_of, vote_of, vote_reply_of,
};
use super::leader_lease::QuorumLease;
use super::peer_verifier::{PeerVerifier, Refusal};
use super::snapshot_transfers::{SnapshotTransfers, next_part};
use super::tcp::lazily;
use super::transport::Transport;
use super::voter_log_ends::VoterLogEnds;
use super::{
    APPEND_DEADLINE, KEEPALIVE_DEADLINE, KEEPALIVE_INTERVAL, MESSAGE_BYTES_MAX, SNAPSHOT_DEADLINE,
    SNAPSHOT_RATE, WINDOW_BYTES,
};
use crate::backpressure::ApplyLagThrottle;
use crate::removal_watcher::MembershipStatus;
use crate::start::Route;
use crate::state_machine::Snapshot;

/// Pause after a stream of appends has failed.
///
/// openraft waits between attempts only while it polls the stream of requests, which never happens if the connection is
/// refused. Without this pause, a leader with one dead follower would retry in a busy loop.
const FAILED_STREAM_PAUSE: Duration = Duration::from_millis(50);
/// Minimum timeout for opening a stream. openraft's own timeout is one heartbeat interval.
const STREAM_SETUP_DEADLINE: Duration = Duration::from_millis(500);

/// Timeout for requests that are not part of the Raft protocol.
const ASK_DEADLINE: Duration = Duration::from_secs(2);

/// Error of a call to another master. openraft treats every variant as "unreachable, try again later".
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the address {0:?} is not valid")]
    Address(String),
    #[error("no answer in time")]
    Deadline,
    #[error("the call failed: {0}")]
    Call(Status),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error("the snapshot cannot be read")]
    Snapshot(#[source] std::io::Error),
}

impl From<CallError> for RPCError<Types> {
    fn from(error: CallError) -> Self {
        RPCError::Unreachable(Unreachable::new(&error))
    }
}

/// Creates connections to the other masters. Clones share all state.
#[derive(Clone)]
pub(crate) struct Dialer {
    verifier: PeerVerifier,
    route: Route,
    pub(crate) transport: Transport,
    append_deadline: Duration,
    pub(crate) lease: QuorumLease,
    voters: VoterLogEnds,
    pub(crate) transfers: SnapshotTransfers,
    pub(crate) throttle: ApplyLagThrottle,
}

impl Dialer {
    pub(crate) fn new(
        verifier: PeerVerifier,
        route: Route,
        transport: Transport,
        voters: VoterLogEnds,
    ) -> Self {
        let (lease, transfers, throttle) = Default::default();
        Self {
            verifier,
            route,
            transport,
            append_deadline: APPEND_DEADLINE,
            lease,
            voters,
            transfers,
            throttle,
        }
    }

    fn dial(&self, node: u64, info: &NodeInfo) -> Peer {
        let peer = Peer::new(
            node,
            &(self.route)(info),
            &self.transport,
            self.verifier.clone(),
            self.append_deadline,
        );
        let (lease, voters, transfers) = (self.lease.clone(), self.voters.clone(), self.transfers.clone());
        Peer { lease, voters, transfers, throttle: self.throttle.clone(), ..peer }
    }

    /// Creates a separate connection to a member.
    pub(crate) fn peer(&self, node: NodeId, info: &NodeInfo) -> Peer {
        self.dial(node.0, info)
    }
}

impl RaftNetworkFactory<Types> for Dialer {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &NodeInfo) -> Peer {
        self.dial(target, node)
    }
}

/// A connection to one master. It opens when it is first used, and again after it broke.
pub(crate) struct Peer {
    id: u64,
    verifier: PeerVerifier,
    /// The channel, or the address if the address is invalid.
    channel: Result<Channel, String>,
    append_deadline: Duration,
    lease: QuorumLease,
    voters: VoterLogEnds,
    transfers: SnapshotTransfers,
    throttle: ApplyLagThrottle,
}

impl Peer {
    fn new(
        id: u64,
        address: &str,
        transport: &Transport,
        verifier: PeerVerifier,
        append_deadline: Duration,
    ) -> Self {
        let channel = channel(address, transport).map_err(|_| address.to_owned());
        let (lease, voters, transfers, throttle) = Default::default();
        Self { id, verifier, channel, append_deadline, lease, voters, transfers, throttle }
    }

    fn client(&self) -> Result<RaftClient<Channel>, CallError> {
        let channel = self.channel.clone().map_err(CallError::Address)?;
        let client = RaftClient::new(channel);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Waits for the answer to a call, at most for `deadline`, and verifies the header of the answer.
    async fn answer<T>(
        &self,
        deadline: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallError> {
        let response =
            timeout(deadline, call).await.map_err(|_| CallError::Deadline)?.map_err(CallError::Call)?;
        self.verifier.check_reply(self.id, response.metadata()).await?;
        Ok(response.into_inner())
    }

    async fn ask_vote(
        &self,
        request: &VoteRequest<Types>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, to_vote_request(request))?;
        let call =
            async { if pre_vote { client.pre_vote(message).await } else { client.vote(message).await } };
        Ok(vote_reply_of(self.answer(option.hard_ttl(), call).await?)?)
    }

    async fn append_once(
        &self,
        request: &AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, to_append(request))?;
        let lease_request = self.lease.ask(request.vote.leader_id.term);
        let reply = append_reply_of(self.answer(option.hard_ttl(), client.append(message)).await?)?;
        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
            self.lease.grant(self.id, lease_request);
        }
        Ok(reply)
    }

    /// Answers the first request locally if the peer's vote contains the answer. The returned stream has all requests,
    /// including the first one.
    async fn first_of<S>(
        &self,
        requests: S,
    ) -> (
        Option<LogId>,
        impl Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static + use<S>,
    )
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        // A stream must not be polled again after its end.
        let mut requests = requests.fuse();
        // Waiting for the first request delays the opening of the stream, so wait only if a local answer is possible.
        let first = if self.voters.know(self.id) { requests.next().await } else { None };
        let answer = first.as_ref().and_then(|first| self.voters.answer(self.id, first));
        (answer, stream::iter(first).chain(requests))
    }

    async fn open_stream<S>(
        &self,
        input: S,
        option: RPCOption,
    ) -> Result<BoxStream<'static, Result<StreamAppendResult<Types>, RPCError<Types>>>, CallError>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let unanswered = Arc::new(InFlightAppends::new(self.append_deadline));
        let (sending, asking) = (unanswered.clone(), self.lease.clone());
        let requests = input.map(move |request| {
            let lease_request = asking.ask(request.vote.leader_id.term);
            sending.sent(lease_request, request.entries.iter().map(entry_bytes).sum());
            to_append(&request)
        });
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, requests)?;
        let deadline = option.hard_ttl().max(STREAM_SETUP_DEADLINE);
        let replies = self.answer(deadline, client.stream_append(message)).await?;
        let (lease, throttle) = (self.lease.clone(), self.throttle.clone());
        let answers = Answers { replies, unanswered, from: self.id, lease, throttle };
        Ok(Box::pin(stream::unfold(Some(answers), next_reply)))
    }

    async fn hand_over(
        &self,
        request: &TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, to_transfer(request))?;
        let reply = self.answer(option.hard_ttl(), client.transfer(message)).await?;
        Ok(transfer_reply_of(request, reply)?)
    }

    /// Sends this node's state digests to the peer, and returns the peer's digests.
    pub(crate) async fn compare_digests(&self, ours: &[Checkpoint]) -> Result<Vec<Checkpoint>, CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, to_digests(ours))?;
        Ok(digests_of(self.answer(ASK_DEADLINE, client.compare_digests(message)).await?)?)
    }

    /// Asks the peer for the highest feature level that it supports.
    pub(crate) async fn known_level(&self) -> Result<u32, CallError> {
        Ok(level_of(self.describe().await?)?)
    }

    /// Asks the peer whether it has enough disk space, memory and file descriptors to lead.
    pub(crate) async fn has_resources(&self) -> Result<bool, CallError> {
        Ok(!self.describe().await?.lacks_resources)
    }

    async fn describe(&self) -> Result<pb::KnownLevelReply, CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, pb::KnownLevelRequest {})?;
        self.answer(ASK_DEADLINE, client.known_level(message)).await
    }

    /// Asks the peer whether this node is still a member of the cluster.
    pub(crate) async fn standing(&self) -> Result<MembershipStatus, CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, pb::StandingRequest {})?;
        let pb::StandingReply { member, decided } =
            self.answer(ASK_DEADLINE, client.standing(message)).await?;
        Ok(MembershipStatus { member, decided })
    }

    /// Asks the peer to which cluster it belongs, and at which address it serves clients. Works without a cluster.
    pub(crate) async fn cluster(&self) -> Result<(Option<ClusterId>, String), CallError> {
        let mut client = self.client()?;
        let reply = timeout(ASK_DEADLINE, client.cluster(pb::ClusterRequest {})).await;
        let pb::ClusterReply { node, cluster, client } =
            reply.map_err(|_| CallError::Deadline)?.map_err(CallError::Call)?.into_inner();
        if node != self.id {
            return Err(Refusal::OtherNode { meant: self.id, this: node }.into());
        }
        Ok((ClusterId::try_from(&cluster[..]).ok(), client))
    }

    /// Exchanges the known disk ids of all masters with the peer.
    pub(crate) async fn exchange_disks(&self) -> Result<(), CallError> {
        let mut client = self.client()?;
        let message = self.verifier.request(self.id, to_disks(&self.verifier.disks()))?;
        let told = disks_of(self.answer(ASK_DEADLINE, client.exchange_disks(message)).await?)?;
        Ok(self.verifier.learn_disks(told).await?)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse<Types>, CallError> {
        let mut client = self.client()?;
        let deadline = SNAPSHOT_DEADLINE + Duration::from_secs(file.bytes() / SNAPSHOT_RATE);
        let begin = pb::SnapshotBegin { vote: Some(to_vote(&vote)), bytes: file.bytes() };
        // Return an error here if the snapshot cannot be read. A later read error only ends the stream, and the
        // receiver rejects the snapshot because it is too short.
        file.read_at(0, 1).map_err(CallError::Snapshot)?;
        let begin = pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Begin(begin)) };
        // Keep the transfer until the answer arrives: the receiver has installed the snapshot only then.
        let parcel = self.transfers.begin(self.id, file);
        let parts = stream::once(std::future::ready(begin)).chain(stream::unfold(parcel.clone(), next_part));
        let message = self.verifier.request(self.id, parts)?;
        let reply = self.answer(deadline, client.install_snapshot(message)).await?;
        Ok(SnapshotResponse::new(vote_of(reply.vote)?))
    }
}

/// The answers of one master to a stream of appends.
struct Answers {
    replies: tonic::Streaming<pb::AppendReply>,
    unanswered: Arc<InFlightAppends>,
    from: u64,
    lease: QuorumLease,
    throttle: ApplyLagThrottle,
}

/// Returns the next answer to a stream of appends. The stream ends after an error.
async fn next_reply(
    answers: Option<Answers>,
) -> Option<(Result<StreamAppendResult<Types>, RPCError<Types>>, Option<Answers>)> {
    let mut answers = answers?;
    let reply = tokio::select! {
        reply = answers.replies.message() => reply.map_err(CallError::Call).transpose()?,
        () = answers.unanswered.overdue() => Err(CallError::Deadline),
    };
    let lease_request = answers.unanswered.answered();
    if let Ok(reply) = &reply {
        answers.throttle.note(answers.from, Duration::from_millis(reply.behind_ms.into()));
    }
    match reply.and_then(|reply| Ok(stream_reply_of(reply)?)) {
        Ok(result) => {
            if !matches!(result, Err(StreamAppendError::HigherVote(_))) {
                lease_request
                    .into_iter()
                    .for_each(|lease_request| answers.lease.grant(answers.from, lease_request));
            }
            Some((Ok(result), Some(answers)))
        }
        Err(error) => {
            tokio::time::sleep(FAILED_STREAM_PAUSE).await;
            Some((Err(error.into()), None))
        }
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        Ok(self.append_once(&request, option).await?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let (answered, input) = self.first_of(input).await;
            if let Some(common) = answered {
                return Ok(stream::iter([Ok(Ok(Some(common)))]).boxed());
            }
            match self.open_stream(input, option).await {
                Ok(replies) => Ok(replies as BoxStream<'s, _>),
                Err(error) => {
                    tokio::time::sleep(FAILED_STREAM_PAUSE).await;
                    Err(error.into())
                }
            }
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let reply = self.ask_vote(&request, false, option).await?;
        if reply.vote_granted {
            self.voters.note(self.id, request.vote.leader_id.term, reply.last_log_id);
        }
        Ok(reply)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.ask_vote(&request, true, option).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot.snapshot) => {
                sent.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        Ok(self.hand_over(&request, option).await?)
    }
}

/// Creates a channel that connects when it is first used.
fn channel(address: &str, transport: &Transport) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_DEADLINE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES);
    Ok(lazily(endpoint, transport))
}

#[cfg(test)]
#[path = "client_test.rs"]
mod tests;
