//! The endpoint `/api/v1/scheduler`. The checks of a request run in the order of Mesos.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use mesarch_http_server::node_api::{
    endpoints::empty,
    request_parsing::{ErrorResponse, negotiate},
};
use mesarch_http_server::{Caller, ConnectionTimeouts, RequestContext};
use mesarch_mesos_api::scheduler::validate;
use mesarch_proto::mesos::v1::scheduler::{Call, call::Type};

use super::{
    body,
    error_response::{self, Target},
    request_parsing,
};
use crate::{
    context::ServerContext,
    leader::{LeaderHandle, event_queue::EventEncoding, events, scheduler_streams::Reader},
    operator,
    scheduler::{self, CallError, StreamRequest, Subscription},
};

/// Maximum number of acknowledgements in one request. The limit keeps the command small enough to be accepted
/// when the disk is nearly full, because acknowledgements free space.
const ACKNOWLEDGEMENTS_MAX: usize = 256;

/// Header with the stream id of a call.
const STREAM_ID: HeaderName = HeaderName::from_static("mesos-stream-id");
/// Header with the term of the leader that has accepted a subscription.
const TERM: HeaderName = HeaderName::from_static("mesarch-term");

/// A decoded and well-formed call.
struct ParsedCall {
    /// Boxed, because the call is large and moved several times.
    call: Box<Call>,
    kind: Type,
    headers: HeaderMap,
}

/// Handles one scheduler call.
pub(super) async fn call(
    server: Arc<ServerContext>,
    request: Request<Incoming>,
    target: Target,
    connection: Arc<ConnectionTimeouts>,
    context: RequestContext,
) -> Response<Body> {
    // On HTTP/2, other requests share the connection, so it must not be closed for a single stream.
    let connection = (request.version() < Version::HTTP_2).then_some(connection);

    let leader = match operator::leader(&server).await {
        Ok(leader) => leader,
        Err(error) => return Box::pin(target.failure(&server, &error)).await,
    };

    if request_parsing::holds_records(request.headers()) {
        return match acknowledge_together(&server, &leader, &context, request).await {
            Ok(()) => empty(StatusCode::ACCEPTED),
            Err(refusal) => *refusal,
        };
    }

    let answer = match parse(&server, &context, request).await {
        Ok(parsed) if parsed.kind == Type::Subscribe => {
            Box::pin(subscribe(server.clone(), leader, parsed, connection, context.caller)).await
        }
        Ok(parsed) => submit(&server, &leader, &context.caller, parsed).await,
        Err(refusal) => return *refusal,
    };
    match answer {
        Ok(response) => response,
        Err(error) => Box::pin(target.failure(&server, &error.into())).await,
    }
}

/// Checks the method, the content type, the body and the form of the call.
async fn parse(
    server: &ServerContext,
    context: &RequestContext,
    request: Request<Incoming>,
) -> Result<ParsedCall, ErrorResponse> {
    let (parts, call): (_, Box<Call>) = request_parsing::call(server, &context.bodies, request).await?;
    let kind = validate(&call, context.caller.principal().map(|name| &**name))
        .map_err(|error| Box::new(error_response::of(&CallError::Invalid(error).into())))?;
    Ok(ParsedCall { call, kind, headers: parts.headers })
}

/// Handles a request with several ACKNOWLEDGE calls, encoded as RecordIO. Hundreds of acknowledgements then
/// cost as much as one.
///
/// If this master no longer leads, the request fails without a redirect and the client must retry.
async fn acknowledge_together(
    server: &ServerContext,
    leader: &LeaderHandle,
    context: &RequestContext,
    request: Request<Incoming>,
) -> Result<(), ErrorResponse> {
    let refused = |error: CallError| Box::new(error_response::of(&error.into()));
    let (parts, calls): (_, Vec<Call>) =
        request_parsing::calls(server, &context.bodies, request, ACKNOWLEDGEMENTS_MAX).await?;
    for call in &calls {
        validate(call, None).map_err(|error| refused(CallError::Invalid(error)))?;
    }

    let stream_id = text(&parts.headers, &STREAM_ID);
    scheduler::acknowledge_together(server, leader, &context.caller, calls, stream_id).await.map_err(refused)
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

async fn submit(
    server: &ServerContext,
    leader: &LeaderHandle,
    caller: &Caller,
    parsed: ParsedCall,
) -> Result<Response<Body>, CallError> {
    let ParsedCall { call, kind, headers } = parsed;
    if kind == Type::ReconcileOperations
        && let Err(refused) = negotiate(&headers)
    {
        return Ok(*refused);
    }

    scheduler::submit(server, leader, caller, call, kind, text(&headers, &STREAM_ID), None).await?;
    // UPDATE_FRAMEWORK is the only call whose response reports its result.
    Ok(empty(if kind == Type::UpdateFramework { StatusCode::OK } else { StatusCode::ACCEPTED }))
}

async fn subscribe(
    server: Arc<ServerContext>,
    leader: Arc<LeaderHandle>,
    parsed: ParsedCall,
    connection: Option<Arc<ConnectionTimeouts>>,
    caller: Arc<Caller>,
) -> Result<Response<Body>, CallError> {
    let ParsedCall { call, headers, .. } = parsed;
    let content_type = match negotiate(&headers) {
        Ok(content_type) => content_type,
        Err(refused) => return Ok(*refused),
    };
    if headers.contains_key(&STREAM_ID) {
        return Err(CallError::StreamIdOnSubscribe);
    }
    let requested = StreamRequest::read(|name| headers.get(name)?.to_str().ok())?;

    let term = leader.term;
    let reader = Reader { caller, form: EventEncoding::Record(content_type) };
    // The validation has checked that the field is present.
    let subscribe = call.subscribe.unwrap_or_default();
    let (id, body) = match scheduler::subscribe(server, leader, subscribe, requested, reader).await? {
        Subscription::Accepted { id, events } => {
            // With HTTP/1.1, the connection serves only this stream, and would keep the events of a scheduler
            // that does not read.
            if let Some(connection) = connection {
                let is_overdue = events.is_overdue();
                tokio::spawn(async move {
                    if is_overdue.await {
                        connection.cut_within(Duration::ZERO);
                    }
                });
            }
            (id, body::events(events))
        }
        Subscription::Rejected { id, error } => (id, body::single(events::error(&error), content_type)),
    };

    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type.as_str()));
    // With the term, a scheduler can tell a report of the next leader from a late report of an earlier one.
    headers.insert(TERM, term.into());
    // The id is a UUID that was generated here or validated.
    if let Ok(id) = HeaderValue::from_str(id.as_str()) {
        headers.insert(STREAM_ID, id);
    }
    Ok(response)
}
