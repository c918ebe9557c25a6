//! The scheduler API over gRPC.
//!
//! Unlike in a generated service, requests and events are raw bytes. This allows checking required fields
//! before decoding, as over HTTP, and sending events as they are encoded in the queue.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use mesarch_http_server::{
    Caller,
    grpc::{BytesService, Method, Outgoing, text},
};
use mesarch_mesos_api::{ContentType, scheduler::validate};
use mesarch_proto::{
    api::scheduler_server::SERVICE_NAME,
    mesos::v1::scheduler::{Call, call::Type},
};
use mesarch_types::StreamId;
use prost::Message;
use tonic::{Request, Response, Status};

use super::{context, failure, status};
use crate::{
    context::ServerContext,
    leader::{event_queue::EventEncoding, events, scheduler_streams::Reader},
    operator,
    scheduler::{self, CallError, StreamRequest, Subscription},
};

const STREAM_ID: &str = "mesos-stream-id";

/// The gRPC service of the scheduler API.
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

async fn subscribe(
    Calls { server }: Calls,
    request: Request<Bytes>,
) -> Result<Response<Outgoing<Bytes>>, Status> {
    let caller = context(&request)?.caller;
    let leader = operator::leader(&server).await.map_err(|error| status(&error))?;

    let (metadata, _, bytes) = request.into_parts();
    let (call, kind) = parse(&server, &caller, bytes).await?;
    if kind != Type::Subscribe {
        return Err(Status::invalid_argument("Subscribe accepts only SUBSCRIBE calls; use Submit"));
    }
    if metadata.contains_key(STREAM_ID) {
        return Err(status(&CallError::StreamIdOnSubscribe.into()));
    }
    let requested = StreamRequest::read(|name| metadata.get(name)?.to_str().ok())
        .map_err(|error| status(&error.into()))?;

    let subscribe = call.subscribe.unwrap_or_default();
    let reader = Reader { caller, form: EventEncoding::Message };
    let subscription = match scheduler::subscribe(server.clone(), leader, subscribe, requested, reader).await
    {
        Ok(subscription) => subscription,
        Err(error) => return Err(failure(&server, &error.into()).await),
    };

    let (id, stream): (StreamId, Outgoing<Bytes>) = match subscription {
        Subscription::Accepted { id, events } => {
            let messages = stream::unfold(events, |mut events| async move {
                let message = events.next().await?;
                Some((Ok(message), events))
            });
            (id, messages.boxed())
        }
        Subscription::Rejected { id, error } => {
            (id, stream::iter([Ok(events::error(&error).encode_to_vec().into())]).boxed())
        }
    };

    let mut response = Response::new(stream);
    if let Ok(id) = id.as_str().parse() {
        response.metadata_mut().insert(STREAM_ID, id);
    }
    Ok(response)
}

/// Handles a call. The response is an empty message, `SubmitReply`.
async fn submit(Calls { server }: Calls, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let caller = context(&request)?.caller;
    let leader = operator::leader(&server).await.map_err(|error| status(&error))?;

    let (metadata, _, bytes) = request.into_parts();
    let (call, kind) = parse(&server, &caller, bytes).await?;
    if kind == Type::Subscribe {
        return Err(Status::invalid_argument("Submit does not accept SUBSCRIBE calls; use Subscribe"));
    }

    match scheduler::submit(&server, &leader, &caller, call, kind, text(&metadata, STREAM_ID), None).await {
        Ok(()) => Ok(Response::new(Bytes::new())),
        Err(error) => Err(failure(&server, &error.into()).await),
    }
}

/// Decodes and validates a call.
async fn parse(server: &ServerContext, caller: &Caller, bytes: Bytes) -> Result<(Box<Call>, Type), Status> {
    let decoded = server
        .large_call_pool
        .decode(ContentType::Protobuf, bytes)
        .await
        .map_err(|error| status(&error.into()))?;
    let call =
        decoded.map_err(|error| Status::invalid_argument(format!("Failed to parse the call: {error}")))?;
    let kind = validate(&call, caller.principal().map(|name| &**name))
        .map_err(|error| status(&CallError::Invalid(error).into()))?;
    Ok((call, kind))
}
