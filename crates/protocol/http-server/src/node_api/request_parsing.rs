//! Parses requests of the v1 APIs. The method, the content type and the body are checked in the order of
//! Mesos.

use crate::{BodyReader, BufferedBody, refusal};
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use mesarch_mesos_api::ContentType;

/// An error response. Boxed, because responses are large and most calls do not fail.
pub type ErrorResponse = Box<Response<Body>>;

/// Header with the encoding of the records in a RecordIO body.
pub const MESSAGE_CONTENT_TYPE: HeaderName = HeaderName::from_static("message-content-type");

/// Creates an error response with the reason as plain text.
pub fn refuse(status: StatusCode, reason: &str) -> ErrorResponse {
    Box::new(refusal(status, reason))
}

/// Creates a 405 response that lists the allowed methods.
pub fn method_not_allowed(allowed: &[&'static str]) -> Response<Body> {
    let quoted: Vec<String> = allowed.iter().map(|method| format!("'{method}'")).collect();
    let reason = format!("Expecting one of {{ {} }}", quoted.join(", "));

    let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, &reason);
    if let Ok(allowed) = HeaderValue::from_str(&allowed.join(", ")) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
    response
}

/// Reads the body of a POST request with at most `bytes_max` bytes. The header `encoding` contains its
/// encoding.
///
/// # Errors
/// Returns the response that Mesos would send.
pub async fn read_call<B>(
    bodies: &BodyReader,
    (method, headers): (&Method, &HeaderMap),
    encoding: &HeaderName,
    body: B,
    bytes_max: usize,
) -> Result<(ContentType, BufferedBody), ErrorResponse>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    if *method != Method::POST {
        return Err(Box::new(method_not_allowed(&["POST"])));
    }

    // The usual capitalization of the name.
    let title = if *encoding == header::CONTENT_TYPE { "Content-Type" } else { "Message-Content-Type" };
    let Some(content_type) = headers.get(encoding) else {
        return Err(refuse(StatusCode::BAD_REQUEST, &format!("Expecting '{title}' to be present")));
    };
    let Some(content_type) = content_type.to_str().ok().and_then(ContentType::parse) else {
        let reason = format!("Expecting '{title}' of application/json or application/x-protobuf");
        return Err(refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, &reason));
    };

    let read = bodies.read_up_to(headers, body, bytes_max).await;
    Ok((content_type, read.map_err(|error| refuse(error.status(), &error.to_string()))?))
}

/// Returns the encoding that the client accepts for the response.
///
/// # Errors
/// Returns a 406 response if the client accepts none.
pub fn negotiate(headers: &HeaderMap) -> Result<ContentType, ErrorResponse> {
    // Values that are not text match no encoding.
    let accepted: Vec<_> =
        headers.get_all(header::ACCEPT).iter().map(|value| value.to_str().unwrap_or("-")).collect();
    let accepted = if accepted.is_empty() { None } else { Some(accepted.join(",")) };

    let reason = "Expecting 'Accept' to allow application/json or application/x-protobuf";
    ContentType::negotiate(accepted.as_deref()).ok_or_else(|| refuse(StatusCode::NOT_ACCEPTABLE, reason))
}
