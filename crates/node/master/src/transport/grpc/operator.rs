//! The operator API over gRPC.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::HeaderMap;
use mesarch_http_server::{
    RequestContext,
    grpc::{self, BytesService, Method, Outgoing},
};
use mesarch_mesos_api::{ContentType, operator::call_type};
use mesarch_proto::{
    api::operator_server::SERVICE_NAME,
    mesos::v1::master::{Call, call::Type},
};
use mesarch_render::{ResponseKind, StateVersion};
use prost::Message;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use super::{context, failure, status};
use crate::{
    context::ServerContext,
    leader::operator_streams::{CloseReason, Records},
    operator::{
        self, ApiError, StateSubscription,
        reads::{self, ReadSource},
    },
    transport::{
        operator_calls::{Reply, execute},
        protocol::{FRESHNESS, add_freshness},
    },
};

/// The gRPC service of the operator API.
#[derive(Clone, Debug)]
pub(super) struct Calls {
    pub(super) server: Arc<ServerContext>,
}

impl BytesService for Calls {
    const NAME: &'static str = SERVICE_NAME;

    fn method(name: &str) -> Option<Method<Self>> {
        match name {
            "Subscribe" => Some(Method::Streaming(|calls, request| subscribe(calls, request).boxed())),
            "Submit" => Some(Method::Unary(|calls, request| submit(calls, request).boxed())),
            _ => None,
        }
    }
}

async fn submit(Calls { server }: Calls, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context(&request)?;
    let source = ReadSource::of(&server, &context).await.map_err(|error| status(&error))?;
    let (call, kind) = parse(&server, request.into_inner()).await?;
    if kind == Type::Subscribe {
        return Err(Status::invalid_argument("Submit does not accept SUBSCRIBE calls; use Subscribe"));
    }

    match answer(&server, &context, &source, call, kind).await {
        Ok(response) => Ok(response),
        Err(error) => Err(failure(&server, &error).await),
    }
}

async fn answer(
    server: &ServerContext,
    context: &RequestContext,
    source: &ReadSource,
    call: Box<Call>,
    kind: Type,
) -> Result<Response<Bytes>, ApiError> {
    let read = match execute(server, context, source, call, kind).await? {
        Reply::Done | Reply::Accepted => return Ok(Response::new(Bytes::new())),
        Reply::Message(message) => return Ok(Response::new(message.encode_to_vec().into())),
        Reply::State(read) => read,
    };

    let kind = ResponseKind::V1(read, ContentType::Protobuf);
    let rendered = reads::render(server, &context.caller, source, kind, false).await?;
    let version = rendered.version;

    let mut bytes = BytesMut::from(rendered.first.clone());
    if let Some(rest) = rendered.rest() {
        let rest: Result<Vec<Bytes>, _> = rest.try_collect().await;
        let rest = rest.map_err(|_| ApiError::Internal(UNWRITTEN.to_owned()))?;
        for chunk in &rest {
            bytes.extend_from_slice(chunk);
        }
    }

    let mut response = Response::new(bytes.freeze());
    add_freshness_metadata(source, version, response.metadata_mut());
    Ok(response)
}

/// Error for a response that could not be written completely.
const UNWRITTEN: &str = "the response could not be written";

fn add_freshness_metadata(source: &ReadSource, version: StateVersion, metadata: &mut MetadataMap) {
    let mut headers = HeaderMap::new();
    add_freshness(source, version, &mut headers);
    grpc::copy(&headers, &FRESHNESS, metadata);
}

async fn subscribe(
    Calls { server }: Calls,
    request: Request<Bytes>,
) -> Result<Response<Outgoing<Bytes>>, Status> {
    let context = context(&request)?;
    let source = ReadSource::of(&server, &context).await.map_err(|error| status(&error))?;
    let (_, kind) = parse(&server, request.into_inner()).await?;
    if kind != Type::Subscribe {
        return Err(Status::invalid_argument("Subscribe accepts only SUBSCRIBE calls; use Submit"));
    }

    let subscription = operator::subscribe(&server, context.caller, &source, ContentType::Protobuf).await;
    let StateSubscription { records, version, end } = subscription.map_err(|error| status(&error))?;
    let mut response = Response::new(outgoing(records, end));
    add_freshness_metadata(&source, version, response.metadata_mut());
    Ok(response)
}

/// Decodes and validates a call.
async fn parse(server: &ServerContext, bytes: Bytes) -> Result<(Box<Call>, Type), Status> {
    let decoded = server
        .large_call_pool
        .decode(ContentType::Protobuf, bytes)
        .await
        .map_err(|error| status(&error.into()))?;
    let call: Box<Call> =
        decoded.map_err(|error| Status::invalid_argument(format!("Failed to parse the call: {error}")))?;
    let kind = call_type(&call).map_err(|error| status(&error.into()))?;
    Ok((call, kind))
}

/// Sends each record as a message, and a final status at the end. If the stream ends because the client reads
/// too slowly, the queued records are dropped, because the client might never read them.
fn outgoing(records: Records, end: oneshot::Receiver<CloseReason>) -> Outgoing<Bytes> {
    let waiting = records.waiting();
    let (sender, receiver) = oneshot::channel();

    tokio::spawn(async move {
        let Ok(end) = end.await else { return };
        if end == CloseReason::TooSlow {
            waiting.forget();
        }
        // The receiver may be gone.
        let _ = sender.send(end);
    });

    let messages = stream::unfold(records, |mut records| async move {
        let record = records.next().await?;
        Some((Ok(grpc::message_of(&record)), records))
    });
    let last = stream::once(async move {
        let end = receiver.await.unwrap_or(CloseReason::Stopping);
        Err(final_status(end))
    });
    messages.chain(last).boxed()
}

/// Returns the final status of a stream.
fn final_status(end: CloseReason) -> Status {
    let text = end.why();
    match end {
        CloseReason::TooSlow => Status::resource_exhausted(text),
        CloseReason::NotLeader => Status::failed_precondition(text),
        CloseReason::Replaced | CloseReason::Snapshot | CloseReason::Permissions => Status::aborted(text),
        CloseReason::Stopping | CloseReason::Gone => Status::unavailable(text),
    }
}
