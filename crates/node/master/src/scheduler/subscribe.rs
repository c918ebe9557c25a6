//! The SUBSCRIBE call: subscribes a framework and opens its event stream.

use std::sync::Arc;

use mesarch_http_server::ClientKind;
use mesarch_proto::mesos::v1::scheduler::call;
use mesarch_state::{Outcome, command};
use mesarch_types::{ClusterId, FrameworkId, StreamId};
use tracing::Instrument;

use prost::Message;

use super::{CallError, decided, explained, fill_defaults};
use crate::{
    context::ServerContext,
    leader::{
        Encoded, EnqueueError, LeaderHandle, LeaderInput,
        event_queue::queue,
        events,
        scheduler_streams::{EventReceiver, Reader, Stream},
        spec_conversion,
    },
    metrics,
    scheduler::framework_validation::validate,
    security::authorization::{Forbidden, check_first_principal, check_subscription, check_work_of_teams},
};

/// Result of a well-formed SUBSCRIBE. The client gets a stream in both cases.
#[derive(Debug)]
pub(crate) enum Subscription {
    /// The stream begins with the SUBSCRIBED event.
    Accepted {
        /// Stream id that later calls must contain.
        id: StreamId,
        /// Receiver for the events of the stream.
        events: EventReceiver,
    },
    /// The stream contains one ERROR event and ends.
    Rejected {
        /// Stream id for the response header.
        id: StreamId,
        /// Message of the ERROR event.
        error: String,
    },
}

/// Optional stream parameters of a client. They extend the protocol of Mesos. Without them, the newest
/// subscription of a framework wins.
#[derive(Debug, Default)]
pub(crate) struct StreamRequest {
    /// Id of the client's previous stream, which the client wants to resume.
    resume: Option<StreamId>,
    /// Requested id for the new stream. A client that repeats a SUBSCRIBE because it got no response sends
    /// the same id again, which identifies the client.
    requested_id: Option<StreamId>,
    /// Cluster id that the client expects. Masters of other clusters reject the subscription.
    cluster: Option<String>,
}

impl StreamRequest {
    /// Header or gRPC metadata key for the stream to resume.
    const RESUME: &str = "mesarch-resume";
    /// Header or gRPC metadata key for the id of the new stream.
    const REQUESTED_ID: &str = "mesarch-stream-id";
    /// Header or gRPC metadata key for the expected cluster id.
    const CLUSTER: &str = "mesarch-cluster";

    /// Requests a stream with this id, in place of the stream `resume`.
    pub(crate) fn new(id: StreamId, resume: Option<StreamId>) -> Self {
        Self { resume, requested_id: Some(id), cluster: None }
    }

    /// Reads the parameters from headers or gRPC metadata.
    ///
    /// # Errors
    /// Returns an error if the id for the new stream is not a UUID.
    pub(crate) fn read<'a>(get: impl Fn(&'static str) -> Option<&'a str>) -> Result<Self, CallError> {
        let requested_id =
            get(Self::REQUESTED_ID).map(|text| uuid::Uuid::parse_str(text).map_err(|_| CallError::NoUuid));
        let requested_id = requested_id.transpose()?.map(|uuid| StreamId::from(uuid.to_string()));
        let cluster = get(Self::CLUSTER).map(str::to_owned);
        Ok(Self { resume: get(Self::RESUME).map(StreamId::from), requested_id, cluster })
    }

    fn check_cluster(&self, own: Option<ClusterId>) -> Result<(), CallError> {
        match (own, &self.cluster) {
            (Some(own), Some(wanted)) if own.to_string() != *wanted => {
                Err(CallError::OtherCluster { own, wanted: wanted.clone() })
            }
            _ => Ok(()),
        }
    }
}

/// Subscribes a framework. `reader` describes the client that reads the new stream.
///
/// The subscription continues if the caller is dropped. The master then notices that nobody reads the stream
/// and closes it.
pub(crate) async fn subscribe(
    server: Arc<ServerContext>,
    leader: Arc<LeaderHandle>,
    subscribe: call::Subscribe,
    requested: StreamRequest,
    reader: Reader,
) -> Result<Subscription, CallError> {
    metrics::called(call::Type::Subscribe);
    requested.check_cluster(server.newest().state.cluster())?;
    let charged =
        server.reserve_shares.charge(server.consensus.shortage(), &reader.caller, || subscribe.encoded_len());
    charged.map_err(CallError::Full)?;
    let id = requested.requested_id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string().into());
    let constraints = subscribe.offer_constraints.as_ref();
    let mut info = subscribe.framework_info;
    let framework = info.id.as_ref().filter(|id| !id.value.is_empty());
    let framework: Option<FrameworkId> = framework.map(|id| id.value.as_str().into());
    let newest = server.newest();
    let known = match &framework {
        Some(framework) => newest.state.framework(framework),
        None => newest.state.framework_of_stream(&id),
    };
    let stored = known.map(|known| &*known.spec);
    fill_defaults(&mut info, &reader.caller);
    let options = match validate(&info, &subscribe.suppressed_roles, constraints) {
        Ok(options) => options,
        Err(error) => {
            return Ok(Subscription::Rejected { id, error: error.to_string() });
        }
    };
    let spec = spec_conversion::framework_spec(info, options.rules);
    let permissions = &reader.caller.permissions;
    let allowed = check_subscription(permissions, stored, &spec)
        .and_then(|()| known.map_or(Ok(()), |known| check_work_of_teams(permissions, &newest.state, known)))
        .map_err(Forbidden::from)
        .and_then(|()| stored.map_or(Ok(()), |stored| check_first_principal(&reader.caller, stored, &spec)));
    if let Err(denied) = allowed {
        if server.authenticator.may_report_refusal(&reader.caller) {
            tracing::info!(principal = reader.caller.name(), %denied, "rejected a subscription");
        }
        return Ok(Subscription::Rejected { id, error: denied.to_string() });
    }
    drop(newest);
    let command = command::Subscribe {
        framework,
        spec,
        suppressed: options.suppressed,
        stream: id,
        resume: requested.resume,
    };
    let work = tokio::spawn(commit(server, leader, command, reader).in_current_span());
    // The task ends early only if it panics. Its progress is then unknown.
    work.await.unwrap_or(Err(CallError::Unknown))
}

async fn propose(
    server: &ServerContext,
    leader: &LeaderHandle,
    command: command::Subscribe,
) -> Result<Outcome, CallError> {
    let returns = command.framework.is_some();
    let encoded = Encoded::of_subscription(command, &server.newest().state);
    let proposed = leader.propose(encoded).await;
    if returns && matches!(proposed, Err(EnqueueError::Busy)) {
        leader.refused_clients.record(Some(ClientKind::Frameworks));
    }
    let proposed = proposed.map_err(|error| explained(server, error.into()))?;
    Ok(decided(proposed.resolved()).await?.outcome)
}

async fn commit(
    server: Arc<ServerContext>,
    leader: Arc<LeaderHandle>,
    command: command::Subscribe,
    reader: Reader,
) -> Result<Subscription, CallError> {
    let stream_id = command.stream.clone();
    if reader.caller.revoked.is_cancelled() {
        return Ok(Subscription::Rejected { id: stream_id, error: Forbidden::Revoked.to_string() });
    }
    match propose(&server, &leader, command).await? {
        Outcome::Subscribed { framework, stream: epoch, id, resumed } => {
            tracing::info!(%framework, resumed, principal = reader.caller.name(), "a framework subscribed");
            let subscribed = Box::new(events::subscribed(&framework, &server.identity()));
            let queue = queue(reader.form, server.handles.clone(), &server.stream_memory);
            let (stream, events) = Stream::new(framework, epoch, id.clone(), leader.clone(), queue);
            if !leader.send(LeaderInput::Open { stream: stream.clone(), subscribed }).await {
                stream.close(None);
                return Err(CallError::LeadershipLost);
            }
            Ok(Subscription::Accepted { id, events })
        }
        Outcome::Refused(refusal) => Ok(Subscription::Rejected { id: stream_id, error: refusal.to_string() }),
        outcome => {
            tracing::error!(%outcome, "unexpected outcome of SUBSCRIBE");
            Err(CallError::Unknown)
        }
    }
}
