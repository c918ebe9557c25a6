//! `POST /v1/relay`: the bodies of the request and of the response are the two directions of a connection to
//! another server.

use std::{future::ready, io, time::Duration};

use axum::body::Body;
use futures::{StreamExt, TryStreamExt};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use mesarch_http_server::node_api::request_parsing::method_not_allowed;
use mesarch_http_server::{OutlastsCredential, RequestContext, refusal};
use tokio_util::{
    io::{ReaderStream, StreamReader},
    task::AbortOnDropHandle,
};

use super::error_response;
use crate::{context::ServerContext, operator::relay};

/// Header with the address of the server, as `host:port`.
const TARGET: &str = "mesarch-relay-to";
/// Maximum number of bytes that are read from the server at once.
const BUFFER_BYTES: usize = 32 * 1024;
/// Time for which a connection stays open after its credential was revoked. The server enforces the
/// revocation itself, and its last response may contain the caller's new token.
const REVOKED_WAIT: Duration = Duration::from_secs(10);

pub(super) async fn answer(
    server: &ServerContext,
    request: Request<Incoming>,
    context: &RequestContext,
) -> Response<Body> {
    if request.method() != Method::POST {
        return method_not_allowed(&["POST"]);
    }
    let Some(address) = request.headers().get(TARGET).and_then(|address| address.to_str().ok()) else {
        return refusal(
            StatusCode::BAD_REQUEST,
            "the header Mesarch-Relay-To must name a master or agent as host:port",
        );
    };

    let Some(permit) = server.relays.try_acquire(context.caller.name()) else {
        return refusal(
            StatusCode::SERVICE_UNAVAILABLE,
            "this master relays too many connections; try again",
        );
    };
    let (from_server, mut to_server) = match relay::connect(server, context, address).await {
        Ok(stream) => tokio::io::split(stream),
        Err(error) => return error_response::of(&error),
    };

    let mut from_client = StreamReader::new(request.into_body().into_data_stream().map_err(io::Error::other));
    let revoked = context.caller.revoked.clone();
    let upload = AbortOnDropHandle::new(tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            // If the server has closed the connection, its last bytes must still reach the client.
            copied = tokio::io::copy(&mut from_client, &mut to_server) => if copied.is_err() {
                tokio::time::sleep(REVOKED_WAIT).await;
            },
            () = async { revoked.cancelled().await; tokio::time::sleep(REVOKED_WAIT).await } => {}
        }
    }));

    // A server can close without ending TLS. An error in the response would discard the bytes before it.
    let download =
        ReaderStream::with_capacity(from_server, BUFFER_BYTES).take_while(|read| ready(read.is_ok()));
    let download = download.take_until(upload);
    let mut response = Response::new(Body::from_stream(download));
    response.extensions_mut().insert(OutlastsCredential);
    response
}
