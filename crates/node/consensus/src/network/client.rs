//! Client for the Raft service of the other masters. [`Dialer`] keeps the links to them, and creates a
//! [`Peer`] for each user of a link.

mod empty_appends;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use mesarch_consensus_core::election::Heartbeat;
use mesarch_proto::raft as pb;
use mesarch_proto::raft::raft_client::RaftClient;
use mesarch_storage::codec::entry_bytes;
use mesarch_storage::types::Vote;
use mesarch_storage::{NodeInfo, SnapshotFile, Types};
use mesarch_types::{ClusterId, NodeId};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use self::empty_appends::AppendStream;
use super::append_timeouts::InFlightAppends;
use super::convert::{
    MessageError, append_reply_of, disks_of, heartbeat_of, level_of, ms_of, to_append, to_disks,
    to_heartbeat, to_vote, to_vote_request, vote_of, vote_reply_of,
};
use super::link::Link;
use super::peer_verifier::{PeerVerifier, Refusal};
use super::quorum_acks::QuorumAcks;
use super::snapshot_transfers::{SnapshotTransfers, next_part};
use super::transport::Transport;
use super::{APPEND_DEADLINE, MESSAGE_BYTES_MAX, SNAPSHOT_STALL_MAX};
use crate::backpressure::ApplyLagThrottle;
use crate::moves::Moves;
use crate::removal_watcher::MembershipStatus;
use crate::start::Route;
use crate::state_machine::Snapshot;
use crate::status::Members;

/// Pause after a stream of appends has failed.
///
/// openraft has no backoff for the empty appends that confirm a read. Without this pause, each read would
/// open a connection to a dead follower.
const FAILED_STREAM_PAUSE: Duration = Duration::from_millis(50);

/// Timeout for requests that are not part of the Raft protocol. It leaves time for a new connection to a
/// distant master, and for a slow sync there.
const ASK_DEADLINE: Duration = Duration::from_secs(5);

/// Makes a request larger than an Ethernet packet of 1,500 bytes.
const PADDING: &[u8] = &[0; 2048];

/// Error of a call to another master. openraft treats every variant as "unreachable, try again later".
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the stream has ended")]
    Ended,
    #[error("no answer in time")]
    Deadline,
    #[error("the call failed: {}", root_cause(.0))]
    Call(Status),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error("the snapshot cannot be read")]
    Snapshot(#[source] std::io::Error),
}

fn root_cause(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

impl From<CallError> for RPCError<Types> {
    fn from(error: CallError) -> Self {
        RPCError::Unreachable(Unreachable::new(&error))
    }
}

type FormerAddress = (NodeId, Weak<Mutex<String>>);

/// Creates connections to the other masters. Clones share all state.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) verifier: PeerVerifier,
    route: Route,
    pub(crate) transport: Transport,
    /// The links by node id and dialed address.
    links: Arc<Mutex<BTreeMap<(NodeId, String), Link>>>,
    /// The addresses of links to an earlier address of a member, while openraft still uses them.
    former: Arc<Mutex<Vec<FormerAddress>>>,
    pub(crate) moves: Moves,
    /// Runs the tasks of all connections, whichever thread uses a link first.
    runtime: tokio::runtime::Handle,
    pub(crate) acks: QuorumAcks,
    pub(crate) transfers: SnapshotTransfers,
    pub(crate) throttle: ApplyLagThrottle,
}

impl Dialer {
    pub(crate) fn new(verifier: PeerVerifier, route: Route, transport: Transport) -> Self {
        Self {
            verifier,
            route,
            transport,
            links: Arc::default(),
            former: Arc::default(),
            moves: Moves::default(),
            runtime: tokio::runtime::Handle::current(),
            acks: QuorumAcks::default(),
            transfers: SnapshotTransfers::default(),
            throttle: ApplyLagThrottle::default(),
        }
    }

    /// Returns the link to a member.
    pub(crate) fn link(&self, node: NodeId, info: &NodeInfo) -> Link {
        let address = self.dialed(node, info);
        let _runtime = self.runtime.enter();
        let mut links = self.links.lock();
        let link = links
            .entry((node, address.clone()))
            .or_insert_with(|| Link::new(&address, self.transport.clone()));
        link.clone()
    }

    /// Returns the address to dial for a member that the log knows under `info`.
    pub(crate) fn dialed(&self, node: NodeId, info: &NodeInfo) -> String {
        (self.route)(&self.moves.route(node, info))
    }

    /// Closes the links to other nodes and addresses than those of `members`, as soon as no call uses them.
    /// Until then, they connect to the present address of their member.
    pub(crate) fn retain_links(&self, members: &Members) {
        let present: BTreeMap<_, _> =
            members.all().map(|(node, info)| (*node, self.dialed(*node, info))).collect();

        let mut links = self.links.lock();
        let mut former = self.former.lock();
        let unused = links.extract_if(.., |(node, address), _| present.get(node) != Some(address));
        former.extend(unused.map(|((node, _), link)| (node, Arc::downgrade(&link.address))));

        former.retain(|(node, address)| {
            let Some(address) = address.upgrade() else { return false };
            let Some(present_address) = present.get(node) else { return false };
            address.lock().clone_from(present_address);
            true
        });
    }

    /// Returns a client for small messages to a member.
    pub(crate) fn peer(&self, node: NodeId, info: &NodeInfo) -> Peer {
        self.peer_on(node, info, |link| link.control)
    }

    /// Sends a large request on the connection for log entries, which it opens if necessary. Returns true if
    /// the member answers.
    pub(crate) async fn probe_replication(&self, node: NodeId, info: &NodeInfo) -> bool {
        self.peer_on(node, info, |link| link.replication).ask_level(PADDING).await.is_ok()
    }

    fn peer_on(&self, node: NodeId, info: &NodeInfo, channel: impl FnOnce(Link) -> Channel) -> Peer {
        let link = self.link(node, info);
        Peer {
            id: node.0,
            verifier: self.verifier.clone(),
            control: link.control.clone(),
            channel: channel(link),
            acks: self.acks.clone(),
            transfers: self.transfers.clone(),
            throttle: self.throttle.clone(),
            is_for_empty_appends: false,
            idle_stream: Mutex::new(None),
        }
    }
}

impl RaftNetworkFactory<Types> for Dialer {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &NodeInfo) -> Peer {
        self.peer_on(NodeId(target), node, |link| link.replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &NodeInfo) -> Peer {
        Peer { is_for_empty_appends: true, ..self.peer(NodeId(target), node) }
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &NodeInfo) -> Peer {
        self.peer_on(NodeId(target), node, |link| link.separate_channel())
    }
}

/// A client for one master.
pub(crate) struct Peer {
    id: u64,
    verifier: PeerVerifier,
    /// The connection for all calls except votes.
    channel: Channel,
    /// The connection for votes.
    control: Channel,
    acks: QuorumAcks,
    transfers: SnapshotTransfers,
    throttle: ApplyLagThrottle,
    is_for_empty_appends: bool,
    /// The stream on which the last empty append was accepted.
    idle_stream: Mutex<Option<AppendStream>>,
}

impl Peer {
    fn client(&self) -> RaftClient<Channel> {
        let client = RaftClient::new(self.channel.clone());
        client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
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

    /// Asks whether the peer would grant this vote.
    pub(crate) async fn pre_vote(
        &self,
        request: &VoteRequest<Types>,
        deadline: Duration,
    ) -> Result<bool, CallError> {
        let message = self.verifier.request(self.id, to_vote_request(request))?;
        Ok(self.answer(deadline, RaftClient::new(self.control.clone()).pre_vote(message)).await?.granted)
    }

    async fn ask_vote(
        &self,
        request: &VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, CallError> {
        let process = self.verifier.process.to_vec().into();
        let message =
            self.verifier.request(self.id, pb::VoteRequest { process, ..to_vote_request(request) })?;
        let mut client = RaftClient::new(self.control.clone());
        Ok(vote_reply_of(self.answer(option.hard_ttl(), client.vote(message)).await?)?)
    }

    /// Sends heartbeats, and returns their answers. Keepalive pings end the stream if the peer does not
    /// respond.
    pub(crate) async fn heartbeats<S>(
        &self,
        heartbeats: S,
    ) -> Result<impl Stream<Item = Result<Heartbeat, CallError>> + use<S>, CallError>
    where
        S: Stream<Item = Heartbeat> + Send + 'static,
    {
        let mut client = self.client();
        let message = self.verifier.request(self.id, heartbeats.map(to_heartbeat))?;
        let answers = self.answer(APPEND_DEADLINE, client.heartbeats(message)).await?;
        Ok(answers.map(|answer| answer.map(heartbeat_of).map_err(CallError::Call)))
    }

    async fn append_once(
        &self,
        request: &AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, CallError> {
        let mut client = self.client();
        let message = self.verifier.request(self.id, to_append(request))?;
        let append = self.acks.register(request.vote.leader_id.term);
        let reply = self.answer(option.hard_ttl(), client.append(message)).await?;

        let reply = append_reply_of(reply)?;
        if !matches!(reply, Err(AppendError::HigherVote(_))) {
            self.acks.acknowledge(self.id, append);
        }
        Ok(reply)
    }

    async fn open_stream_or_pause<S>(
        &self,
        input: S,
        option: RPCOption,
    ) -> Result<BoxStream<'static, Result<AppendResult<Types>, RPCError<Types>>>, CallError>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let opened = self.open_stream(input, option).await;
        if opened.is_err() {
            tokio::time::sleep(FAILED_STREAM_PAUSE).await;
        }
        opened
    }

    async fn open_stream<S>(
        &self,
        input: S,
        option: RPCOption,
    ) -> Result<BoxStream<'static, Result<AppendResult<Types>, RPCError<Types>>>, CallError>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let unanswered = Arc::new(InFlightAppends::new(APPEND_DEADLINE));
        let in_flight = unanswered.clone();
        let acks = self.acks.clone();
        let requests = input.map(move |request| {
            let append = acks.register(request.vote.leader_id.term);
            in_flight.sent(append, request.entries.iter().map(entry_bytes).sum());
            to_append(&request)
        });

        let mut client = self.client();
        let message = self.verifier.request(self.id, requests)?;
        let replies = self.answer(option.hard_ttl(), client.stream_append(message)).await?;

        let acks = self.acks.clone();
        let throttle = self.throttle.clone();
        let verifier = self.verifier.clone();
        let answers = Answers { replies, unanswered, from: self.id, verifier, acks, throttle };
        Ok(Box::pin(stream::unfold(Some(answers), next_reply)))
    }

    /// Sends this node's state digests to the peer, and returns the peer's digests.
    pub(crate) async fn compare_digests(&self, ours: pb::Digests) -> Result<pb::Digests, CallError> {
        let mut client = self.client();
        let message = self.verifier.request(self.id, ours)?;
        self.answer(ASK_DEADLINE, client.compare_digests(message)).await
    }

    /// Asks the peer for the highest feature level that it supports.
    pub(crate) async fn known_level(&self) -> Result<u32, CallError> {
        self.ask_level(&[]).await
    }

    async fn ask_level(&self, padding: &'static [u8]) -> Result<u32, CallError> {
        let mut client = self.client();
        let message =
            self.verifier.request(self.id, pb::KnownLevelRequest { padding: Bytes::from_static(padding) })?;
        Ok(level_of(self.answer(ASK_DEADLINE, client.known_level(message)).await?)?)
    }

    /// Asks the peer whether this node is still a member of the cluster.
    pub(crate) async fn membership_status(&self) -> Result<MembershipStatus, CallError> {
        let mut client = self.client();
        let message = self.verifier.request(self.id, pb::MembershipStatusRequest {})?;
        let pb::MembershipStatusReply { member, decided } =
            self.answer(ASK_DEADLINE, client.membership_status(message)).await?;
        Ok(MembershipStatus { member, decided })
    }

    /// Asks the peer to which cluster it belongs, and at which address it serves clients. Works without a
    /// cluster.
    pub(crate) async fn cluster(&self) -> Result<(Option<ClusterId>, String), CallError> {
        let reply = self.describe().await?;
        Ok((ClusterId::try_from(&reply.cluster[..]).ok(), reply.client))
    }

    /// Returns the answer of the process at the peer's address, if it has the peer's node id.
    pub(crate) async fn describe(&self) -> Result<pb::ClusterReply, CallError> {
        let mut client = self.client();
        let reply = timeout(ASK_DEADLINE, client.cluster(pb::ClusterRequest {})).await;
        let reply = reply.map_err(|_| CallError::Deadline)?.map_err(CallError::Call)?.into_inner();
        if reply.node != self.id {
            return Err(Refusal::OtherNode { meant: self.id, this: reply.node }.into());
        }
        Ok(reply)
    }

    /// Exchanges the known disk ids of all masters with the peer.
    pub(crate) async fn exchange_disks(&self) -> Result<(), CallError> {
        let mut client = self.client();
        let message = self.verifier.request(self.id, to_disks(&self.verifier.disks()))?;
        let reported = disks_of(self.answer(ASK_DEADLINE, client.exchange_disks(message)).await?)?;
        Ok(self.verifier.learn_disks(reported).await?)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse<Types>, CallError> {
        let mut client = self.client();
        let begin = pb::SnapshotBegin { vote: Some(to_vote(&vote)), bytes: file.bytes() };

        // Return an error here if the snapshot cannot be read. A later read error only ends the stream, and
        // the receiver rejects the snapshot because it is too short.
        file.read_at(0, 1).map_err(CallError::Snapshot)?;
        let begin = pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Begin(begin)) };

        // Keep the transfer until the answer arrives: the receiver has installed the snapshot only then.
        let transfer = self.transfers.begin(self.id, file);
        let parts =
            stream::once(std::future::ready(begin)).chain(stream::unfold(transfer.clone(), next_part));
        let message = self.verifier.request(self.id, parts)?;

        let response = tokio::select! {
            response = client.install_snapshot(message) => response.map_err(CallError::Call)?,
            () = transfer.stalled(SNAPSHOT_STALL_MAX) => return Err(CallError::Deadline),
        };
        self.verifier.check_reply(self.id, response.metadata()).await?;
        Ok(SnapshotResponse::new(vote_of(response.into_inner().vote)?))
    }
}

/// The answers of one master to a stream of appends.
struct Answers {
    replies: tonic::Streaming<pb::AppendReply>,
    unanswered: Arc<InFlightAppends>,
    from: u64,
    verifier: PeerVerifier,
    acks: QuorumAcks,
    throttle: ApplyLagThrottle,
}

/// Returns the next answer to a stream of appends. The stream ends after an error.
async fn next_reply(
    answers: Option<Answers>,
) -> Option<(Result<AppendResult<Types>, RPCError<Types>>, Option<Answers>)> {
    let mut answers = answers?;
    let reply = tokio::select! {
        reply = answers.replies.message() => reply.map_err(CallError::Call).transpose()?,
        () = answers.unanswered.overdue() => Err(CallError::Deadline),
    };

    let append = answers.unanswered.answered();
    if let Ok(reply) = &reply {
        answers.throttle.note(answers.from, ms_of(reply.behind_ms));
    }

    match reply.and_then(|reply| Ok(append_reply_of(reply)?)) {
        Ok(result) => {
            if !matches!(result, Err(AppendError::HigherVote(_)))
                && let Some(append) = append
            {
                answers.acks.acknowledge(answers.from, append);
            }

            match &result {
                Ok(Some(stored)) => answers.verifier.record_confirmation(answers.from, *stored),
                // The follower lacks a confirmed entry, but has no proof of a loss. openraft would repeat the
                // same append in a busy loop.
                Err(AppendError::Conflict { log_id, .. })
                    if Some(*log_id) <= answers.verifier.confirmed_by(answers.from) =>
                {
                    tokio::time::sleep(FAILED_STREAM_PAUSE).await;
                }
                _ => {}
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
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        Ok(self.append_once(&request, option).await?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let peer: &'s Self = self;
        if peer.is_for_empty_appends {
            let deadline = option.hard_ttl();
            let replies: BoxStream<'s, _> =
                Box::pin(input.then(move |request| peer.append_empty(request, deadline)));
            return Box::pin(std::future::ready(Ok(replies)));
        }

        Box::pin(async move {
            match peer.open_stream_or_pause(input, option).await {
                Ok(replies) => Ok(replies as BoxStream<'s, _>),
                Err(error) => Err(error.into()),
            }
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.ask_vote(&request, option).await?)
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
}

#[cfg(test)]
mod tests;
