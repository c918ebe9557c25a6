//! Decodes the calls in requests of the v1 APIs. Large calls are decoded on separate threads.

use http::{HeaderMap, HeaderName, Request, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use mesarch_http_server::node_api::request_parsing::{
    ErrorResponse, MESSAGE_CONTENT_TYPE, read_call, refuse,
};
use mesarch_http_server::{BodyReader, BufferedBody};
use mesarch_mesos_api::codec::MEMORY_MAX;
use mesarch_mesos_api::{ApiMessage, ContentType, content_type, recordio};
use mesarch_proto::budget;

use super::error_response;
use crate::context::ServerContext;

/// Returns true if the body is a RecordIO stream.
pub(super) fn holds_records(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    content_type.is_some_and(content_type::is_recordio)
}

async fn body(
    bodies: &BodyReader,
    parts: &Parts,
    encoding: &HeaderName,
    body: Incoming,
) -> Result<(ContentType, BufferedBody), ErrorResponse> {
    let bytes_max = bodies.limits().bytes_max;
    read_call(bodies, (&parts.method, &parts.headers), encoding, body, bytes_max).await
}

/// Decodes a POST request that contains one call. Also returns the head of the request. The call is boxed,
/// because it is large and moved several times.
pub(super) async fn call<M: ApiMessage + Send + 'static>(
    server: &ServerContext,
    bodies: &BodyReader,
    request: Request<Incoming>,
) -> Result<(Parts, Box<M>), ErrorResponse> {
    let (parts, incoming) = request.into_parts();
    let (content_type, whole) = body(bodies, &parts, &header::CONTENT_TYPE, incoming).await?;

    let decoded = server.large_call_pool.decode(content_type, whole.bytes.clone()).await;
    drop(whole);
    let call = decoded
        .map_err(|error| Box::new(error_response::of(&error.into())))?
        .map_err(|error| refuse(StatusCode::BAD_REQUEST, &format!("Failed to parse body: {error}")))?;
    Ok((parts, call))
}

/// Decodes a POST request that contains at most `max` calls as RecordIO. Also returns the head of the
/// request.
pub(super) async fn calls<M: ApiMessage + Send + 'static>(
    server: &ServerContext,
    bodies: &BodyReader,
    request: Request<Incoming>,
    max: usize,
) -> Result<(Parts, Vec<M>), ErrorResponse> {
    let (parts, incoming) = request.into_parts();
    let (content_type, whole) = body(bodies, &parts, &MESSAGE_CONTENT_TYPE, incoming).await?;

    let decode = move |body: &[u8]| budget::within(MEMORY_MAX, || records(content_type, body, max));
    let calls = server.large_call_pool.read(whole.bytes.clone(), decode).await;
    drop(whole);
    let calls = calls.map_err(|error| Box::new(error_response::of(&error.into())))?;
    Ok((parts, calls.map_err(|(status, reason)| refuse(status, &reason))?))
}

/// Decodes all messages of a RecordIO body. Returns the status and the reason if the body is invalid.
fn records<M: ApiMessage>(
    content_type: ContentType,
    body: &[u8],
    max: usize,
) -> Result<Vec<M>, (StatusCode, String)> {
    let malformed = |error: String| (StatusCode::BAD_REQUEST, format!("Failed to parse body: {error}"));
    let mut records = recordio::Decoder::default();
    let mut messages = Vec::new();
    records.push(body);

    while let Some(record) = records.next_record().map_err(|error| malformed(error.to_string()))? {
        if messages.len() == max {
            let reason = format!("a request may contain at most {max} calls");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, reason));
        }
        let message = mesarch_mesos_api::decode(content_type, &record);
        messages.push(message.map_err(|error| malformed(format!("call {}: {error}", messages.len() + 1)))?);
    }

    records.finish().map_err(|error| malformed(error.to_string()))?;
    if messages.is_empty() { Err(malformed("it contains no call".to_owned())) } else { Ok(messages) }
}
