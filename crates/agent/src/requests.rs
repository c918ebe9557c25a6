//! Requests to the main loop. They share one bounded channel, which defines their order.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_agent_core::{Input, Run};
use mesarch_http_server::ByteBudget;
use mesarch_mesos_api::ContentType;
use mesarch_proto::{
    link::FromAgent,
    mesos::v1::{executor::Call, resource_provider::Call as ProviderCall},
};
use mesarch_types::{ContainerId, ProviderId, TaskKey, UpdateUuid};
use tokio::sync::{mpsc, oneshot};

use crate::{metrics, snapshot::AgentSnapshot};

/// Maximum number of queued requests. Further senders wait for a free slot.
pub(crate) const REQUESTS_MAX: usize = 1024;

/// Maximum memory of the messages between executors and schedulers that wait on a link, in bytes per direction. At this
/// limit further messages are dropped.
pub(crate) const LINK_MESSAGES_BYTES_MAX: usize = 64 << 20;

/// Counts a message between an executor and a scheduler against `budget`. Returns `None` if the message must be dropped.
pub(crate) fn admit_message(budget: &ByteBudget, message: Bytes) -> Option<Bytes> {
    let admitted = budget.charge(message);
    if admitted.is_none() {
        ::metrics::counter!(metrics::MESSAGES_DROPPED).increment(1);
    }
    admitted
}

/// Maximum number of resource providers per agent. The masters have the same limit.
pub(crate) const PROVIDERS_MAX: usize = 32;
/// Maximum number of pending operations per provider. Further operations are dropped.
pub(crate) const OPERATIONS_MAX: usize = 4096;
/// Maximum size of the reports of all providers together, in bytes. They are sent to the masters in one message.
pub(crate) const WORDS_BYTES_MAX: usize = 3 * 1024 * 1024;

/// A request to the main loop.
#[derive(Debug)]
pub(crate) enum Request {
    /// An input for the core.
    Input(Input),
    /// A link to a master is open. The agent sends the first message.
    LinkOpened {
        /// Number of the link.
        link: u64,
        /// Address of the master, `host:port`.
        master: Arc<str>,
        /// Sender for messages to the leader.
        sender: mpsc::Sender<FromAgent>,
        /// Closes the link when it is dropped.
        open: oneshot::Sender<()>,
    },
    /// An executor opens its event stream.
    Subscribe {
        /// A validated SUBSCRIBE call.
        call: Box<Call>,
        /// The container in the token of the call; `None` if the call has no token.
        sender: Option<ContainerId>,
        /// Encoding of the events.
        content_type: ContentType,
        /// Receives the encoded event stream.
        reply: oneshot::Sender<Result<EventStream, CallRefusal>>,
    },
    /// Another validated call of an executor.
    Call {
        /// An UPDATE or MESSAGE call.
        call: Box<Call>,
        /// The container in the token of the call; `None` if the call has no token.
        sender: Option<ContainerId>,
        /// Receives the result.
        reply: oneshot::Sender<Result<(), CallRefusal>>,
    },
    /// A resource provider opens its event stream.
    ProviderSubscribe {
        /// A validated SUBSCRIBE call.
        call: Box<ProviderCall>,
        /// Encoding of the events.
        content_type: ContentType,
        /// Receives the stream id and the encoded event stream.
        reply: oneshot::Sender<Result<(String, EventStream), ProviderRefusal>>,
    },
    /// Another validated call of a resource provider.
    ProviderCall {
        /// One of the `UPDATE_…` calls.
        call: Box<ProviderCall>,
        /// The stream id in the request.
        stream: String,
        /// Receives the result.
        reply: oneshot::Sender<Result<(), ProviderRefusal>>,
    },
    /// The event stream of a resource provider has closed.
    ProviderStreamClosed {
        /// The resource provider.
        provider: ProviderId,
        /// Number of the stream.
        stream: u64,
    },
    /// An operator marks a resource provider as gone.
    MarkProviderGone {
        /// The resource provider.
        provider: ProviderId,
        /// Receives the result.
        reply: oneshot::Sender<Result<(), GoneRefusal>>,
    },
    /// Old sandboxes were deleted, so the disk can have free space again.
    SandboxesDeleted,
    /// Triggers the periodic report about resource providers.
    ProvidersTick,
    /// The timeout of a request to publish resources has expired.
    PublishDue {
        /// Identifies the publish request.
        uuid: UpdateUuid,
    },
    /// The directories and volumes of launched tasks are ready, or cannot be used.
    DirectoriesReady {
        /// Identifies the launch that waits for them.
        uuid: UpdateUuid,
        /// The result.
        result: std::io::Result<()>,
    },
    /// A task is about to be killed because the agent is drained.
    Drained {
        /// Identifies the launch.
        key: TaskKey,
    },
    /// The leader has accepted this link.
    LinkAccepted {
        /// Number of the link.
        link: u64,
    },
    /// The event stream of an executor has closed.
    StreamClosed {
        /// The executor run.
        run: Run,
        /// Number of the stream.
        stream: u64,
    },
    /// A heartbeat is due on the event stream of an executor.
    Heartbeat {
        /// The executor run.
        run: Run,
        /// Number of the stream.
        stream: u64,
    },
    /// Requests a snapshot of the agent's state for the operator API.
    State {
        /// Receives the snapshot, which the caller renders.
        reply: oneshot::Sender<Box<AgentSnapshot>>,
    },
}

/// Reason why a resource provider cannot be marked gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GoneRefusal {
    /// HTTP status 404.
    #[error("Resource provider cannot be found")]
    Unknown,
    /// HTTP status 500, as in Mesos.
    #[error("Resource provider cannot be marked gone while tasks use its resources")]
    InUse,
}

/// An encoded event stream.
#[derive(Debug)]
pub(crate) struct EventStream {
    /// RecordIO frames. Each becomes one HTTP chunk.
    pub(crate) frames: mpsc::UnboundedReceiver<Bytes>,
    /// Informs the main loop, when it is dropped, that the client has disconnected.
    pub(crate) _open: oneshot::Sender<()>,
}

/// Reason for rejecting a call of an executor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallRefusal {
    /// HTTP status 400.
    #[error("Framework cannot be found")]
    UnknownFramework,
    /// HTTP status 400.
    #[error("Executor cannot be found")]
    UnknownExecutor,
    /// HTTP status 403.
    #[error("the token belongs to another executor, or to an earlier run of this one")]
    OtherExecutor,
    /// HTTP status 403.
    #[error("Executor is not subscribed")]
    NotSubscribed,
}

/// Reason for rejecting a call of a resource provider.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProviderRefusal {
    /// HTTP status 409.
    #[error("At most {PROVIDERS_MAX} resource providers may subscribe to an agent")]
    TooMany,
    /// HTTP status 409.
    #[error("A resource provider with this type and name already exists; subscribe with its id, '{0}'")]
    NameTaken(ProviderId),
    /// HTTP status 400.
    #[error("Resource provider '{0}' is unknown or was marked gone")]
    Unknown(ProviderId),
    /// HTTP status 400.
    #[error("Resource provider '{0}' has another type or name")]
    OtherName(ProviderId),
    /// HTTP status 403.
    #[error("Resource provider is not subscribed")]
    NotSubscribed,
    /// HTTP status 400.
    #[error(
        "The stream ID '{given}' included in this request didn't match the stream ID currently associated with resource \
         provider ID '{id}'"
    )]
    OtherStream { given: String, id: ProviderId },
    /// HTTP status 413.
    #[error("A resource provider may have at most {OPERATIONS_MAX} unfinished operations")]
    TooManyOperations,
    /// HTTP status 413.
    #[error("The data of the agent's resource providers exceeds {WORDS_BYTES_MAX} bytes")]
    TooLarge,
}
