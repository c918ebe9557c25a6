//! Decodes the calls in requests of the v1 APIs.

use axum::{
    extract::Request,
    http::{HeaderMap, StatusCode, header},
};
use mesarch_http_server::node_api::request_parsing::{ErrorResponse, read_call, refuse};
use mesarch_mesos_api::{ApiMessage, decode};

use crate::api::context::HandlerContext;

/// Parses the call in a POST request. Also returns the request's headers.
pub(super) async fn call<M: ApiMessage>(
    context: &HandlerContext,
    request: Request,
) -> Result<(HeaderMap, Box<M>), ErrorResponse> {
    call_up_to(context, request, context.bodies.limits().bytes_max).await
}

/// Like [`call`], with another size limit for the body, in bytes.
pub(super) async fn call_up_to<M: ApiMessage>(
    context: &HandlerContext,
    request: Request,
    bytes_max: usize,
) -> Result<(HeaderMap, Box<M>), ErrorResponse> {
    let (parts, body) = request.into_parts();
    let head = (&parts.method, &parts.headers);
    let (content_type, whole) =
        read_call(&context.bodies, head, &header::CONTENT_TYPE, body, bytes_max).await?;
    let call = decode(content_type, &whole.bytes)
        .map_err(|error| refuse(StatusCode::BAD_REQUEST, &format!("Failed to parse the body: {error}")))?;
    Ok((parts.headers, Box::new(call)))
}
