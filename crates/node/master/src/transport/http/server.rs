//! Runs the server of the client port.

use std::sync::Arc;

use axum::body::Body;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use mesarch_http_server::{
    Admission, AuthenticationError, BodyReader, Caller, Client, ClientKind, ConnectionService,
    ConnectionTimeouts, EndpointAccess, RequestContext, connection_capacity,
    grpc::{self, Services, is_method_of},
    is_same_name,
};
use mesarch_proto::{
    admin::admin_server,
    cluster::cluster_server,
    security::{security_server, sign_in_server},
};
use mesarch_proto::{
    api::scheduler_server,
    forwarder::routes_server,
    link::{agent_link_server, images_server},
    security::machines_server,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::routes::{self, Endpoint, READ_WRITE_REALM};
use crate::{
    context::ServerContext,
    leader::leadership::Leadership,
    transport::{
        libprocess,
        web_ui::{WebUi, sign_in},
    },
};

/// Number of file descriptors that client connections cannot use.
///
/// Proposals are rejected when fewer than 64 descriptors are free. The other 64 are for the log, the
/// connections between masters, the listeners, and administrators of the machine.
const FILES_RESERVE: u64 = 128;

/// gRPC services that need no credential. Anyone may ask for the leader, or sign in. The other calls of
/// machines check the key that TLS has proved.
const OPEN_SERVICES: [&str; 6] = [
    grpc::HEALTH,
    agent_link_server::SERVICE_NAME,
    routes_server::SERVICE_NAME,
    images_server::SERVICE_NAME,
    machines_server::SERVICE_NAME,
    sign_in_server::SERVICE_NAME,
];

/// gRPC services whose decoders have no memory limit.
const ADMINISTRATION_SERVICES: [&str; 3] =
    [admin_server::SERVICE_NAME, cluster_server::SERVICE_NAME, security_server::SERVICE_NAME];

/// Returns the maximum number of relayed connections. Each needs a further file descriptor.
pub(crate) fn relays_max() -> usize {
    (connection_capacity(FILES_RESERVE) / 16).clamp(4, 1024)
}

/// Serves requests until `stop` is cancelled. Then event streams end, and open connections get a short time
/// to finish.
pub(crate) async fn serve(
    listener: TcpListener,
    server: Arc<ServerContext>,
    services: Services,
    admission: Admission,
    stop: CancellationToken,
) {
    let other_connections = relays_max() + crate::transport::zookeeper::connections_max(&server.options);
    let files = connection_capacity(FILES_RESERVE + other_connections as u64);
    // Any connection can be that of a native driver, to which the master then opens a second one.
    let files_per_connection = if server.options.native_schedulers { 2 } else { 1 };
    let limits = server.options.port.limits(files / files_per_connection);

    let ending = async {
        stop.cancelled().await;
        server.subscribers.close_all();
    };
    let cross_origin = server.options.port.cross_origin_policy();
    let port = ClientPort { web_ui: Arc::new(WebUi::new(&server.options)), server: server.clone(), services };
    tokio::join!(
        mesarch_http_server::serve(listener, port, limits, cross_origin, admission, stop.clone()),
        ending
    );
}

fn grpc_access(path: &str) -> EndpointAccess {
    if OPEN_SERVICES.iter().any(|service| is_method_of(service, path)) {
        EndpointAccess::Open
    } else if ADMINISTRATION_SERVICES.iter().any(|service| is_method_of(service, path)) {
        EndpointAccess::Administration(READ_WRITE_REALM)
    } else {
        EndpointAccess::Realm(READ_WRITE_REALM)
    }
}

/// The request handler of the client port.
#[derive(Clone)]
struct ClientPort {
    server: Arc<ServerContext>,
    services: Services,
    web_ui: Arc<WebUi>,
}

impl ConnectionService for ClientPort {
    fn audience(&self, path: &str) -> ClientKind {
        if is_method_of(scheduler_server::SERVICE_NAME, path) {
            return ClientKind::Frameworks;
        }

        match routes::resolve(path).map(|route| route.endpoint) {
            Some(Endpoint::Scheduler | Endpoint::Libprocess) => ClientKind::Frameworks,
            _ => ClientKind::Others,
        }
    }

    fn access(&self, path: &str) -> EndpointAccess {
        if grpc::is_call(path) {
            grpc_access(path)
        } else if mesarch_web_ui::is_public_path(path) {
            EndpointAccess::Open
        } else {
            routes::resolve(path).map_or(EndpointAccess::Open, |route| route.endpoint.access())
        }
    }

    async fn authenticate(
        &self,
        client: &Client,
        authorization: Option<&[u8]>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        let proved = authorization.and_then(|credential| libprocess::proved_caller(client, credential));
        if let Some(caller) = proved.and_then(|caller| self.server.authenticator.renew(&caller)) {
            return Ok(caller);
        }

        self.server
            .authenticator
            .authenticate(client, authorization)
            .await
            .map_err(|error| self.server.unless_cut_off(error))
    }

    fn is_member(&self, client: &Client, _: Option<&[u8]>) -> bool {
        self.server.authenticator.is_agent(&client.peer)
    }

    /// The names of all members count. Other masters redirect to the name in the membership, which can differ
    /// from the advertised one.
    fn is_own_name(&self, name: &str) -> bool {
        let has_name =
            |address: &str| address.rsplit_once(':').is_some_and(|(host, _)| is_same_name(host, name));
        has_name(self.server.identity.address())
            || self.server.options.initial_masters.values().any(|master| has_name(&master.client))
            || self.server.consensus.memberships().borrow().all().any(|(_, member)| has_name(&member.client))
    }

    fn is_page(&self, path: &str) -> bool {
        mesarch_web_ui::is_ui_path(path)
    }

    fn session(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        sign_in::session(&self.server, headers)
    }

    fn proved_credential(&self, client: &Client, _: &str, headers: &HeaderMap) -> Option<HeaderValue> {
        libprocess::proved_credential(client, headers)
    }

    fn sign_in_page(&self, uri: &Uri) -> Option<Response<Body>> {
        Some(self.web_ui.sign_in_page(&self.server, uri.path(), uri.path_and_query()?.as_str(), None))
    }

    fn bodies(&self) -> &BodyReader {
        &self.server.bodies
    }

    fn services(&self) -> &Services {
        &self.services
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        connection: Arc<ConnectionTimeouts>,
        context: RequestContext,
    ) -> Response<Body> {
        super::handle(self.server.clone(), &self.web_ui, request, connection, context).await
    }

    fn client_refused(&self, client: Option<ClientKind>) {
        if let Leadership::Leading(leader) = &*self.server.leadership.borrow() {
            leader.refused_clients.record(client);
        }
    }

    fn spawn(&self, stream: BoxFuture<'static, ()>) {
        tokio::spawn(stream);
    }
}
