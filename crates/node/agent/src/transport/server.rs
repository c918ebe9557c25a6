//! Connects the agent's HTTP API to the server in `mesarch_http_server`. Streams run as background tasks of
//! the agent.

use std::sync::Arc;

use axum::body::Body;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use hyper::body::Incoming;
use mesarch_http_server::{
    Admission, AuthenticationError, BodyReader, Caller, Client, ClientKind, ConnectionService,
    ConnectionTimeouts, EndpointAccess, Limits, PortOptions, RequestContext,
    grpc::{HEALTH, Services, is_call, is_method_of},
    is_same_name,
};
use mesarch_types::ContainerId;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use mesarch_proto::api::executor_server;

use super::{
    grpc,
    http::{READ_WRITE_REALM, access, route},
    libprocess::{self, Drivers},
};
use crate::api::context::HandlerContext;

/// File descriptors reserved for links, checkpoints and executor output. Processes with less than twice as
/// many reserve half.
const DESCRIPTORS_KEPT: usize = 256;

/// Serves requests until `stop` is cancelled. Open requests then get a moment to finish. `names` are the host
/// names of the agent.
///
/// Idle connections are closed after a timeout, except those of subscribed executors. Each executor may keep
/// two connections.
pub(crate) async fn serve(
    listener: TcpListener,
    context: HandlerContext,
    drivers: Arc<Drivers>,
    options: PortOptions,
    admission: Admission,
    names: Vec<String>,
    stop: CancellationToken,
) {
    let connections = connections_max(getrlimit(Resource::Nofile).current);
    // The reserve is for frameworks, which do not connect to agents.
    let limits = Limits { reserve: 0, ..options.limits(connections) };
    let services = grpc::services(&context);
    let port = AgentPort { context, drivers, services, names: names.into() };
    mesarch_http_server::serve(listener, port, limits, options.cross_origin_policy(), admission, stop).await;
}

/// Maximum number of connections for a limit on file descriptors.
fn connections_max(descriptors: Option<u64>) -> usize {
    let descriptors = descriptors.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    descriptors - DESCRIPTORS_KEPT.min(descriptors / 2)
}

/// Request handler and gRPC services of the agent's port.
#[derive(Clone)]
struct AgentPort {
    context: HandlerContext,
    drivers: Arc<Drivers>,
    services: Services,
    names: Arc<[String]>,
}

impl ConnectionService for AgentPort {
    fn audience(&self, _: &str) -> ClientKind {
        ClientKind::Others
    }

    fn access(&self, path: &str) -> EndpointAccess {
        if is_call(path) {
            let is_open = is_method_of(HEALTH, path) || is_method_of(executor_server::SERVICE_NAME, path);
            return if is_open { EndpointAccess::Open } else { EndpointAccess::Realm(READ_WRITE_REALM) };
        }
        if libprocess::receiver(path).is_some() {
            return EndpointAccess::Message;
        }
        access(path)
    }

    async fn authenticate(
        &self,
        client: &Client,
        authorization: Option<&[u8]>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        self.context.authenticator.authenticate(client, authorization).await
    }

    fn is_member(&self, _: &Client, authorization: Option<&[u8]>) -> bool {
        self.context.authenticator.admits_executor(authorization)
    }

    fn executor(&self, authorization: Option<&[u8]>) -> Option<ContainerId> {
        // Tokens stay valid, so a user could collect a share for each run that has ended. All such runs have
        // one share.
        let container = self.context.tokens.verify(authorization?)?;
        Some(if self.context.sessions.is_running(&container) { container } else { "ended".into() })
    }

    fn proved_credential(&self, _: &Client, path: &str, _: &HeaderMap) -> Option<HeaderValue> {
        // With its token, a driver has the limits of any other executor.
        let container = self.context.tokens.verify_process_id(libprocess::receiver(path)?)?;
        format!("Bearer {}", self.context.tokens.issue(&container)).try_into().ok()
    }

    fn is_own_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| is_same_name(own, name))
    }

    fn bodies(&self) -> &BodyReader {
        &self.context.bodies
    }

    fn services(&self) -> &Services {
        &self.services
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        timeouts: Arc<ConnectionTimeouts>,
        context: RequestContext,
    ) -> Response<Body> {
        if libprocess::receiver(request.uri().path()).is_some() {
            return self.drivers.answer(request, timeouts, context).await;
        }

        // The input of a session is one long request.
        let revoked = context.caller.revoked.clone();
        let context = self.context.of(context);
        let response = revoked.run_until_cancelled(route(&context, request.map(Body::new))).await;
        match response {
            Some(Ok(response)) => response,
            Some(Err(refused)) => *refused,
            None => {
                mesarch_http_server::refusal(axum::http::StatusCode::FORBIDDEN, "the credential was revoked")
            }
        }
    }

    fn spawn(&self, stream: BoxFuture<'static, ()>) {
        self.context.tasks.spawn("stream", stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connection_limit_reserves_file_descriptors() {
        let table = [
            (Some(0), 0),
            (Some(100), 50),
            (Some(1024), 768),
            (Some(1 << 20), 1_048_320),
            (None, usize::MAX - 256),
        ];
        for (limit, expect) in table {
            assert_eq!(connections_max(limit), expect, "{limit:?}");
        }
    }
}
