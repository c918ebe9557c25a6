//! Calls of executors. They are passed to the main loop.

use mesarch_http_server::BodyReader;
use mesarch_mesos_api::{ContentType, executor::validate};
use mesarch_proto::mesos::v1::executor::{Call, call::Type};
use mesarch_types::ContainerId;
use prost::Message;
use tokio::sync::oneshot;

use super::context::HandlerContext;
use crate::model::requests::{CallRefusal, EventStream, Request};

/// The body of SUBSCRIBE may be larger than that of other calls by this factor, because it repeats all
/// unacknowledged updates. Decoded calls can be many times larger than their bodies, so the factor is small.
const SUBSCRIBE_FACTOR: usize = 4;

/// Reason for rejecting a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The call does not match the agent's state.
    #[error("{0}")]
    Refused(CallRefusal),
    #[error("the call is larger than {max} bytes")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
    #[error("not implemented: UNKNOWN")]
    Unknown,
    #[error("Agent is shutting down")]
    Ending,
}

/// Maximum size of a body whose type of call is not known yet, in bytes.
pub(crate) fn body_bytes_max(bodies: &BodyReader) -> usize {
    SUBSCRIBE_FACTOR * bodies.limits().bytes_max
}

/// Validates a call and returns its type, or the reason why it is invalid.
pub(crate) fn kind(call: &Call) -> Result<Type, String> {
    validate(call).map_err(|error| format!("Failed to validate executor::Call: {error}"))
}

/// Opens the event stream for a valid SUBSCRIBE call. Updates above the size limit for a call are dropped.
pub(crate) async fn open(
    context: &HandlerContext,
    mut call: Box<Call>,
    sender: Option<ContainerId>,
    content_type: ContentType,
) -> Result<EventStream, CallError> {
    let max = context.bodies.limits().bytes_max;
    if let Some(subscribe) = &mut call.subscribe {
        subscribe.unacknowledged_updates.retain(|update| {
            let bytes = update.encoded_len();
            let task = &update.status.task_id.value;
            if bytes > max {
                tracing::warn!(task, bytes, max, "dropping a status update that is larger than the limit");
            }
            bytes <= max
        });
    }

    let (reply, answer) = oneshot::channel();
    let sent = context.requests.send(Request::Subscribe { call, sender, content_type, reply }).await;
    sent.map_err(|_| CallError::Ending)?;
    answer.await.map_err(|_| CallError::Ending)?.map_err(CallError::Refused)
}

/// Processes a valid call of any other type.
pub(crate) async fn submit(
    context: &HandlerContext,
    call: Box<Call>,
    sender: Option<ContainerId>,
    kind: Type,
) -> Result<(), CallError> {
    let max = context.bodies.limits().bytes_max;
    if call.encoded_len() > max {
        return Err(CallError::TooLarge { max });
    }

    match kind {
        Type::Heartbeat => Ok(()),
        Type::Unknown | Type::Subscribe => Err(CallError::Unknown),
        Type::Update | Type::Message => {
            let (reply, answer) = oneshot::channel();
            let sent = context.requests.send(Request::Call { call, sender, reply }).await;
            sent.map_err(|_| CallError::Ending)?;
            answer.await.map_err(|_| CallError::Ending)?.map_err(CallError::Refused)
        }
    }
}
