//! HTTP codec of the client port. [`handle`] is the entry point.

mod body;
mod cluster;
mod error_response;
mod members;
mod operator;
mod prometheus;
mod relay;
mod request_parsing;
mod routes;
mod scheduler;
mod server;
mod stacks;
mod v0;

use std::sync::Arc;

use axum::body::Body;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use mesarch_http_server::{ConnectionTimeouts, RequestContext, refusal};

use super::{libprocess, web_ui};
use crate::{context::ServerContext, operator::ApiError};

pub(crate) use server::{relays_max, serve};

use error_response::Target;
use routes::{Endpoint, Route};

/// Handles one request. Its future is part of the connection's future, which exists as long as the
/// connection, so it is kept small.
pub(crate) async fn handle(
    server: Arc<ServerContext>,
    ui: &web_ui::WebUi,
    request: Request<Incoming>,
    connection: Arc<ConnectionTimeouts>,
    context: RequestContext,
) -> Response<Body> {
    let Some(Route { endpoint, long_path }) = routes::resolve(request.uri().path()) else {
        return refusal(StatusCode::NOT_FOUND, "Not Found");
    };

    let target = Target { path: long_path, query: request.uri().query().map(str::to_owned) };
    match endpoint {
        Endpoint::Scheduler => Box::pin(scheduler::call(server, request, target, connection, context)).await,
        Endpoint::Libprocess => Box::pin(libprocess::answer(&server, request, connection, context)).await,
        Endpoint::Operator => Box::pin(operator::call(server, request, target, connection, context)).await,
        Endpoint::WebUi => Box::pin(web_ui::answer(&server, ui, request, &context)).await,
        Endpoint::Relay => Box::pin(relay::answer(&server, request, &context)).await,
        Endpoint::Cluster(path) => {
            let method = request.method().clone();
            Box::pin(cluster::answer(&server, path, &method, &target, &context)).await
        }
        Endpoint::Stacks(call) => Box::pin(stacks::answer(&server, call, request, &target, &context)).await,
        Endpoint::Local(local) => Box::pin(v0::answer_locally(&server, local, &target, &context)).await,
        Endpoint::UnimplementedHere(name) => error_response::of(&ApiError::NotImplemented(name.to_owned())),
        Endpoint::Read(_) | Endpoint::Change(_) | Endpoint::Audit | Endpoint::Unimplemented(_) => {
            Box::pin(v0::answer_at_leader(&server, endpoint, request, target, context)).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of the future that an async function returns, in bytes.
    fn future_bytes<A, B, C, D, E, F>(_: fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn the_future_of_a_request_is_small() {
        let bytes = future_bytes(handle);
        assert!(bytes <= 1024, "{bytes} bytes");
    }
}
