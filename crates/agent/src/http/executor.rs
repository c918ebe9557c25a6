//! The executor API, `/api/v1/executor`. Checks requests in the same order as Mesos and passes them to the main loop.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::Body,
    extract::Request as HttpRequest,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use mesarch_http_server::SubscriptionId;
use mesarch_mesos_api::{ContentType, executor::validate};
use mesarch_node_api::request_parsing::negotiate;
use mesarch_proto::mesos::v1::executor::{Call, call::Type};
use mesarch_types::ContainerId;
use prost::Message;
use tokio::sync::oneshot;

use super::{
    context::{HandlerContext, ending},
    request_parsing,
};
use crate::{
    executor_tokens::TokenError,
    requests::{CallRefusal, EventStream, Request},
};

/// The body of SUBSCRIBE may be larger than that of other calls by this factor.
const SUBSCRIBE_FACTOR: usize = 4;

pub(super) async fn handle(context: &HandlerContext, request: HttpRequest) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION);
    let sender = match context.tokens.authenticate(authorization.map(HeaderValue::as_bytes)) {
        Ok(sender) => sender,
        Err(error) => return unauthorized(error),
    };
    // SUBSCRIBE repeats all unacknowledged updates. Decoded calls can be many times larger than their bodies, so the
    // limit is not much higher than for other calls.
    let bytes_max = SUBSCRIBE_FACTOR * context.bodies.limits().bytes_max;
    let (headers, call) = match request_parsing::call_up_to::<Call>(context, request, bytes_max).await {
        Ok(admitted) => admitted,
        Err(refused) => return *refused,
    };
    // Executors have no stream id, so framework and executor id identify the subscription.
    let client = format!("{}/{}", call.framework_id.value, call.executor_id.value);
    let mut response = match kind(&call) {
        Ok(Type::Subscribe) => subscribe(context, call, sender, &headers).await,
        Ok(kind) => match submit(context, call, sender, kind).await {
            Ok(()) => StatusCode::ACCEPTED.into_response(),
            Err(error) => refused(error),
        },
        Err(reason) => (StatusCode::BAD_REQUEST, reason).into_response(),
    };
    response.extensions_mut().insert(SubscriptionId::new(client.as_bytes()));
    response
}

/// Reason for rejecting a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    /// The call does not match the agent's state.
    #[error("{0}")]
    Refused(CallRefusal),
    /// HTTP status 413.
    #[error("the call is larger than {max} bytes")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
    /// HTTP status 501.
    #[error("not implemented: UNKNOWN")]
    Unknown,
    /// HTTP status 503.
    #[error("Agent is shutting down")]
    Ending,
}

/// Validates a call and returns its type, or the reason why it is invalid.
pub(super) fn kind(call: &Call) -> Result<Type, String> {
    validate(call).map_err(|error| format!("Failed to validate executor::Call: {error}"))
}

async fn subscribe(
    context: &HandlerContext,
    call: Box<Call>,
    sender: Option<ContainerId>,
    headers: &HeaderMap,
) -> Response {
    let content_type = match negotiate(headers) {
        Ok(content_type) => content_type,
        Err(refused) => return *refused,
    };
    match open(context, call, sender, content_type).await {
        Ok(stream) => {
            let body = Body::new(Events(stream));
            ([(header::CONTENT_TYPE, content_type.as_str())], body).into_response()
        }
        Err(error) => refused(error),
    }
}

/// Opens the event stream for a valid SUBSCRIBE call. Updates above the size limit for a call are dropped.
pub(super) async fn open(
    context: &HandlerContext,
    mut call: Box<Call>,
    sender: Option<ContainerId>,
    content_type: ContentType,
) -> Result<EventStream, CallError> {
    let max = context.bodies.limits().bytes_max;
    call.subscribe.iter_mut().for_each(|subscribe| {
        subscribe.unacknowledged_updates.retain(|update| {
            let (bytes, task) = (update.encoded_len(), &update.status.task_id.value);
            if bytes > max {
                tracing::warn!(task, bytes, max, "dropping a status update that is larger than the limit");
            }
            bytes <= max
        });
    });
    let (reply, answer) = oneshot::channel();
    let asked = context.requests.send(Request::Subscribe { call, sender, content_type, reply }).await;
    asked.map_err(|_| CallError::Ending)?;
    answer.await.map_err(|_| CallError::Ending)?.map_err(CallError::Refused)
}

/// Processes a valid call of any other type.
pub(super) async fn submit(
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
            let asked = context.requests.send(Request::Call { call, sender, reply }).await;
            asked.map_err(|_| CallError::Ending)?;
            answer.await.map_err(|_| CallError::Ending)?.map_err(CallError::Refused)
        }
    }
}

/// Returns the response 401 with the challenge of Mesos.
fn unauthorized(error: TokenError) -> Response {
    let challenge = match error {
        TokenError::Missing => r#"Bearer realm="mesos-agent-executor""#,
        TokenError::Invalid => r#"Bearer realm="mesos-agent-executor",error="invalid_token""#,
    };
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, challenge)], error.to_string()).into_response()
}

fn refused(error: CallError) -> Response {
    let status = match error {
        CallError::Refused(CallRefusal::UnknownFramework | CallRefusal::UnknownExecutor) => {
            StatusCode::BAD_REQUEST
        }
        CallError::Refused(CallRefusal::NotSubscribed | CallRefusal::OtherExecutor) => StatusCode::FORBIDDEN,
        CallError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        CallError::Unknown => StatusCode::NOT_IMPLEMENTED,
        CallError::Ending => return ending(),
    };
    (status, error.to_string()).into_response()
}

/// The body of an event stream. Each frame is one record and becomes one HTTP chunk. Dropped when the client
/// disconnects.
pub(super) struct Events(pub(super) EventStream);

impl http_body::Body for Events {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0.frames.poll_recv(context).map(|frame| frame.map(|frame| Ok(Frame::data(frame))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
