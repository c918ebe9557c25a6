//! Requests to the main loop. They share one bounded channel, which defines their order.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_agent_core::{Input, Run};
use mesarch_http_server::ByteBudget;
use mesarch_mesos_api::ContentType;
use mesarch_proto::{link::FromAgent, mesos::v1::executor::Call};
use mesarch_telemetry::names;
use mesarch_types::{ContainerId, TaskKey};
use tokio::sync::{mpsc, oneshot};

use crate::model::snapshot::AgentSnapshot;

/// Maximum number of queued requests. Further senders wait for a free slot.
pub(crate) const REQUESTS_MAX: usize = 1024;

/// Maximum memory of the messages between executors and schedulers that wait on a link, in bytes per
/// direction. At this limit further messages are dropped.
pub(crate) const LINK_MESSAGES_BYTES_MAX: usize = 64 << 20;

/// Counts a message between an executor and a scheduler against `budget`. Returns `None` if the message must
/// be dropped.
pub(crate) fn admit_message(budget: &ByteBudget, message: Bytes) -> Option<Bytes> {
    let admitted = budget.charge(message);
    if admitted.is_none() {
        metrics::counter!(names::AGENT_MESSAGES_DROPPED).increment(1);
    }
    admitted
}

/// A request to the main loop.
#[derive(Debug)]
pub(crate) enum Request {
    /// An input for the core.
    Input(Input),
    /// The operator wants the agent to unregister, end its tasks and exit. A second request ends the wait for
    /// a leader.
    Retire,
    /// The agent should tell the leader that it restarts, and exit. Its tasks continue.
    Stop,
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
    /// An executor cannot subscribe, so its tasks must fail. Ignored if the executor has subscribed before.
    RefuseExecutor {
        /// The container that the executor has proved.
        container: ContainerId,
        /// The error message for the framework.
        message: Arc<str>,
    },
    /// Old sandboxes were deleted, so the disk can have free space again.
    SandboxesDeleted,
    /// The directories and volumes of launched tasks are ready, or cannot be used.
    DirectoriesReady {
        /// Number of the launch that waits for them.
        launch: u64,
        /// The result.
        result: std::io::Result<()>,
    },
    /// A task is about to be killed because the agent is drained.
    Drained {
        /// Identifies the launch.
        key: TaskKey,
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
