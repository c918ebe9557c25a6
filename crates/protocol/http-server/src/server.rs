//! Accepts connections and passes their requests to the handlers.

use std::{
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use hyper::{body::Incoming, rt::Executor, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use mesarch_security::{MachineRole, Peer, SecurityMode, Stream};
use mesarch_telemetry::TrafficChannel;
use mesarch_types::ContainerId;
use rustix::net::sockopt;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tracing::Instrument;

use crate::{
    Admission, AuthenticationError, BodyReader, Caller, Client, CrossOriginPolicy, EndpointAccess, Limits,
    RequestContext,
    admission::{Admitted, name_of},
    connection_timeouts::{ConnectionTimeouts, RequestGuard, TimeoutReason},
    grpc::{self, Services},
    http_version::{self, HttpVersion},
    input_cost::InputCost,
    message_stream::{MessageStream, NewestRequest},
    metrics::{self, RejectReason},
    request_id::{REQUEST_ID, RequestId},
    stranger_budget::ChargedStream,
    strangers::{Stranger, Strangers},
    subscriptions::{OpenStream, SubscriptionId, Subscriptions},
    unread_responses::UnreadResponses,
};

/// Maximum number of concurrent streams on an HTTP/2 connection. Many agents may share one connection.
const STREAMS_PER_CONNECTION_MAX: u32 = 100_000;
/// Maximum number of concurrent streams on an HTTP/2 connection if security is required. Agents then share no
/// connections.
const SECURE_STREAMS_PER_CONNECTION_MAX: u32 = 1024;
/// Flow-control window of an HTTP/2 stream: the number of bytes that a client may send before the handler
/// reads them.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Flow-control window of an HTTP/2 connection, for all its streams together, in bytes.
///
/// The window also limits small messages that are buffered: each counts as about 256 bytes, and above the
/// limit the connection fails with all its streams. Therefore the window has a fixed size. An adaptive window
/// would start too small.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Idle time after which an HTTP/2 connection is checked with a ping.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum time for the response to the ping. It is longer than the 75 s for which an agent may be paused by
/// default, because tasks without checkpointing are lost with the connection of their agent.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(100);
/// Pause after a failed `accept`. The usual cause is that no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time for the graceful shutdown of an idle connection.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(1);
/// Maximum time that sent data may stay unacknowledged, or wait for free buffer space at the client, before
/// TCP closes the connection.
const UNSENT_WAIT: Duration = Duration::from_secs(120);
/// Idle time after which TCP sends a keep-alive probe, and the interval between two probes. The connection is
/// closed if the peer does not answer within [`UNSENT_WAIT`].
const TCP_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between two log warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Size of the read buffer for request heads, as a multiple of the header limit. A head that exceeds a limit
/// is read up to this size, so that the response can name the part that is too long.
const HEAD_ROOM: usize = 4;
/// Maximum number of headers of a request, as hyper has for HTTP/1. With HTTP/2, one byte can stand for a
/// whole header.
const HEADERS_MAX: usize = 100;
/// Response to a connection above the connection limit.
const CONNECTION_LIMIT_REACHED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n\
    Content-Type: text/plain; charset=utf-8\r\nContent-Length: 37\r\n\r\nconnection limit reached; retry later";

/// The kind of client that uses a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// Frameworks. Their number is not limited, and each can open many connections.
    Frameworks,
    /// Agents, executors, masters, operators and tools.
    Others,
}

/// Request handlers of a server. Cheap to clone.
pub trait ConnectionService: Clone + Send + Sync + 'static {
    /// Returns the kind of client that uses this path.
    fn audience(&self, path: &str) -> ClientKind;

    /// Returns the authentication that a request for this path needs.
    fn access(&self, path: &str) -> EndpointAccess;

    /// Identifies the sender of a request by the header `Authorization` or by its certificate. Not called
    /// while security is off.
    fn authenticate(
        &self,
        client: &Client,
        authorization: Option<&[u8]>,
    ) -> impl Future<Output = Result<Arc<Caller>, AuthenticationError>> + Send;

    /// Returns true if the sender of a request for an [open](EndpointAccess::Open) endpoint is an agent or
    /// executor of this cluster. The limits for strangers do not apply to it.
    fn is_member(&self, _client: &Client, _authorization: Option<&[u8]>) -> bool {
        false
    }

    /// Returns the container whose executor has sent this header. Each executor has the limits of a user.
    fn executor(&self, _authorization: Option<&[u8]>) -> Option<ContainerId> {
        None
    }

    /// Returns true if this server is advertised under the host name.
    fn is_own_name(&self, name: &str) -> bool;

    /// Returns true if pages of other sites may link to this path. A GET request for it must not change
    /// anything.
    fn is_page(&self, _path: &str) -> bool {
        false
    }

    /// Returns the credential of a browser that has signed in. It replaces a missing header `Authorization`
    /// in requests for pages.
    fn session(&self, _headers: &http::HeaderMap) -> Option<http::HeaderValue> {
        None
    }

    /// Returns the credential that the sender of a [message](EndpointAccess::Message) has proved, either
    /// earlier on this connection or by a secret in the path.
    fn proved_credential(&self, _client: &Client, _path: &str, _headers: &HeaderMap) -> Option<HeaderValue> {
        None
    }

    /// Returns the response to a request for a page that has no valid credential.
    fn sign_in_page(&self, _uri: &http::Uri) -> Option<Response<Body>> {
        None
    }

    /// Reader for request bodies, with its limits.
    fn bodies(&self) -> &BodyReader;

    /// The gRPC services.
    fn services(&self) -> &Services;

    /// Handles a request that is not a gRPC call. `connection` has the timeouts of the request's connection.
    fn answer(
        &self,
        request: Request<Incoming>,
        connection: Arc<ConnectionTimeouts>,
        context: RequestContext,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// Called when a client was refused because a limit was reached or no file descriptor was left. `client`
    /// is `None` if the connection was refused before its first request.
    fn client_refused(&self, _client: Option<ClientKind>) {}

    /// Starts a task that runs an HTTP/2 stream to its end.
    fn spawn(&self, stream: BoxFuture<'static, ()>);
}

/// Extension of a streaming response that handles the revocation of its caller's credential itself. All
/// others end at once.
#[derive(Clone, Copy, Debug)]
pub struct OutlastsCredential;

/// Builds an error response with a plain-text reason. The statuses 429 and 503 also get a `Retry-After`
/// header.
pub fn refusal(status: StatusCode, reason: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(reason.to_owned()));
    *response.status_mut() = status;

    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }

    response
}

/// Serves connections until `stop` is cancelled. Then waits up to [`Limits::drain_wait`] for open
/// requests.
pub async fn serve<S: ConnectionService>(
    listener: TcpListener,
    service: S,
    limits: Limits,
    cross_origin: CrossOriginPolicy,
    admission: Admission,
    stop: CancellationToken,
) {
    metrics::begin();
    let port = Arc::new(Port {
        limits,
        cross_origin,
        admission,
        subscriptions: Arc::default(),
        unread: Arc::default(),
    });
    let mut reloading = std::pin::pin!(port.admission.reload_certificate());
    let permits = ConnectionLimiter::new(&limits);
    let strangers = if port.admission.mode == SecurityMode::Required {
        Some(Strangers::new(limits.connections_max))
    } else {
        None
    };
    let mut connections = JoinSet::new();
    let mut warnings = Warnings::default();

    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => match permits.take() {
                    Some(permit) => {
                        let stranger = strangers.as_ref().map(|strangers| Arc::new(strangers.enter()));
                        let origin = Origin { address: peer.ip().to_canonical(), reserved: permit.reserved, stranger };
                        let work = connection(stream, origin, service.clone(), port.clone(), stop.clone());
                        connections.spawn(async move {
                            work.await;
                            drop(permit);
                        });
                    }
                    None => {
                        // Write without waiting: a rejected connection must not block the accept loop.
                        let _ = stream.try_write(CONNECTION_LIMIT_REACHED);
                        metrics::connection_refused();
                        service.client_refused(None);
                        warnings.refused("connection limit reached");
                    }
                },
                Err(error) => {
                    metrics::connection_refused();
                    service.client_refused(None);
                    warnings.refused(&error.to_string());
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = &mut reloading => {}
            () = stop.cancelled() => break,
        }
    }

    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(limits.drain_wait, drained).await.is_err() {
        tracing::info!(connections = connections.len(), "aborted connections that did not finish in time");
        connections.shutdown().await;
    }
}

/// Limits the number of connections. Some permits are reserved for clients that are not frameworks.
#[derive(Debug)]
struct ConnectionLimiter {
    common: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
}

#[derive(Debug)]
struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    reserved: bool,
}

impl ConnectionLimiter {
    fn new(limits: &Limits) -> Self {
        let common = limits.connections_max.saturating_sub(limits.reserve);
        Self {
            common: Arc::new(Semaphore::new(common)),
            reserve: Arc::new(Semaphore::new(limits.reserve.min(limits.connections_max))),
        }
    }

    /// Takes a permit. Uses a reserved permit only if no other one is free.
    fn take(&self) -> Option<ConnectionPermit> {
        if let Ok(permit) = self.common.clone().try_acquire_owned() {
            return Some(ConnectionPermit { _permit: permit, reserved: false });
        }

        let permit = self.reserve.clone().try_acquire_owned().ok()?;
        Some(ConnectionPermit { _permit: permit, reserved: true })
    }
}

/// Limits the log warnings about rejected connections, because there can be thousands. Each warning has the
/// number of rejections since the last one.
#[derive(Debug, Default)]
struct Warnings {
    last: Option<Instant>,
    unreported: u64,
}

impl Warnings {
    fn refused(&mut self, reason: &str) {
        self.unreported += 1;
        if self.last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!(reason, count = self.unreported, "rejected client connections");
            *self = Self { last: Some(Instant::now()), unreported: 0 };
        }
    }
}

/// Everything that the connections of a port share.
struct Port {
    limits: Limits,
    cross_origin: CrossOriginPolicy,
    admission: Admission,
    subscriptions: Arc<Subscriptions>,
    unread: Arc<UnreadResponses>,
}

/// The client address of an accepted connection, and the limits that it counts against. See
/// [`ConnectionHandler`].
struct Origin {
    address: IpAddr,
    reserved: bool,
    stranger: Option<Arc<Stranger>>,
}

async fn connection<S: ConnectionService>(
    stream: TcpStream,
    Origin { address, reserved, stranger }: Origin,
    service: S,
    port: Arc<Port>,
    stop: CancellationToken,
) {
    metrics::connection_opened();
    if let Err(error) = set_socket_options(&stream) {
        tracing::debug!(%error, "failed to set the socket options of a connection");
    }

    let limits = &port.limits;
    let local = stream.local_addr().ok();
    let first_wait = if reserved { limits.reserve_first_wait } else { limits.first_wait };
    let timeouts = ConnectionTimeouts::new(first_wait, limits.idle_wait);
    let mut must_close = std::pin::pin!(async {
        if reserved {
            // Unused connections must not occupy the reserve.
            timeouts.timed_out().await
        } else {
            port.subscriptions.timed_out(&timeouts, address).await
        }
    });

    let evicted = stranger.as_ref().map(|stranger| stranger.evicted.clone()).unwrap_or_default();
    let accepted = tokio::select! {
        biased;
        // Boxed, so that the connection does not keep the memory of the handshake.
        accepted = Box::pin(accept(stream, stranger.as_deref(), &port.admission)) => accepted,
        _ = &mut must_close => Err(io::ErrorKind::TimedOut.into()),
        () = stop.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        () = evicted.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
    };

    match accepted {
        Ok((stream, peer)) => {
            let entry = stranger.as_ref().map(Arc::downgrade).unwrap_or_default();
            let client = Arc::new(Client { local, stranger: entry, ..Client::new(address, peer) });

            // The handshake has proved the key of a member. The budget of strangers has room for the first
            // requests of only about 1,000 connections, so returning agents would evict each other.
            let member_key = if service.is_member(&client, None) { client.peer.fingerprint() } else { None };
            if let (Some(stranger), Some(key)) = (&stranger, member_key) {
                stranger.leave_for(&name_of(key));
            }

            let revoked = member_revoked(service.clone(), &client);
            let handler =
                ConnectionHandler { service, port: port.clone(), reserved, client: client.clone(), stranger };
            tokio::select! {
                () = serve_requests(stream, handler, timeouts.clone(), must_close, &stop) => {}
                () = evicted.cancelled() => {}
                () = master_distrusted(&port.admission, &client.peer) => {}
                () = revoked, if member_key.is_some() => {}
            }
        }
        Err(error) => tracing::debug!(%error, %address, "a connection ended before its first request"),
    }

    metrics::connection_closed();
}

/// Completes if the peer is a master whose CA is retired, so that its open requests and sessions end. The
/// response to the call that has retired the CA is still sent.
async fn master_distrusted(admission: &Admission, peer: &Peer) {
    let identity = admission.identity.as_ref().filter(|own| own.has_certified(peer, MachineRole::Master));
    let Some(identity) = identity else { return std::future::pending().await };
    identity.distrusts(peer, MachineRole::Master).await;
    tokio::time::sleep(SHUTDOWN_WAIT).await;
}

/// Completes when the key of a member has been revoked, so that its open requests end.
async fn member_revoked(service: impl ConnectionService, client: &Client) {
    /// Interval between two checks.
    const INTERVAL: Duration = Duration::from_secs(10);

    while service.is_member(client, None) {
        tokio::time::sleep(INTERVAL).await;
    }

    // The agent still gets the order to shut down.
    tokio::time::sleep(SHUTDOWN_WAIT).await;
}

async fn accept(
    socket: TcpStream,
    stranger: Option<&Stranger>,
    admission: &Admission,
) -> io::Result<(Stream, Peer)> {
    let local = socket.local_addr()?.ip().to_canonical();
    let account = stranger.map(|stranger| stranger.received.clone());
    let stream = ChargedStream::new(socket, account, InputCost::Received);
    match &admission.identity {
        Some(identity) => identity.accept(stream, Some(local)).await,
        None => Ok((Box::new(stream), Peer::default())),
    }
}

async fn serve_requests<S: ConnectionService>(
    stream: Stream,
    handler: ConnectionHandler<S>,
    request_timeouts: Arc<ConnectionTimeouts>,
    must_close: impl Future<Output = TimeoutReason>,
    stop: &CancellationToken,
) {
    let mut must_close = std::pin::pin!(must_close);
    let detected = tokio::select! {
        biased;
        detected = http_version::detect(stream) => detected,
        _ = &mut must_close => Err(io::ErrorKind::TimedOut.into()),
        () = stop.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let (version, stream) = match detected {
        Ok(detected) => detected,
        Err(error) => {
            tracing::debug!(%error, "a connection ended before its first request");
            return;
        }
    };

    let builder = builder(&handler.port, version, Spawner(handler.service.clone()));
    let newest = Arc::<NewestRequest>::default();
    let account = handler.stranger.as_ref().map(|stranger| stranger.decoded.clone());
    let stream = ChargedStream::new(stream, account, InputCost::Start(version));
    let stream = MessageStream { stream: TrafficChannel::Api.meter(stream), newest: newest.clone() };

    let service = service_fn(move |request: Request<Incoming>| {
        let is_message = request.version() < Version::HTTP_2
            && handler.service.access(request.uri().path()) == EndpointAccess::Message;
        let guard = newest.begin(is_message);
        // Box the future, so that a connection with a long event stream does not keep the memory that the
        // handler needed to build the response.
        handler.clone().handle(request, request_timeouts.clone()).inspect(move |_| drop(guard)).boxed()
    });

    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let finished = tokio::select! {
        finished = connection.as_mut() => finished,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        reason = must_close => {
            tracing::debug!(is_idle = reason == TimeoutReason::Idle, "closing a connection after a timeout");
            if reason == TimeoutReason::Idle {
                connection.as_mut().graceful_shutdown();
                let _ = tokio::time::timeout(SHUTDOWN_WAIT, connection).await;
            }
            Ok(())
        }
    };

    if let Err(error) = finished {
        tracing::debug!(error = %error, "a connection failed");
    }
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    // Without this option, a response of two segments waits for the peer's delayed acknowledgement.
    stream.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(stream, TCP_KEEP_ALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, TCP_KEEP_ALIVE_INTERVAL)?;
    sockopt::set_socket_keepalive(stream, true)?;
    let wait_ms = UNSENT_WAIT.as_millis() as u32;
    Ok(sockopt::set_tcp_user_timeout(stream, wait_ms)?)
}

fn builder<S: ConnectionService>(
    port: &Port,
    version: HttpVersion,
    spawner: Spawner<S>,
) -> Builder<Spawner<S>> {
    let mut builder = match version {
        HttpVersion::Http1 => Builder::new(spawner).http1_only(),
        HttpVersion::Http2 => Builder::new(spawner).http2_only(),
    };
    let limits = &port.limits;
    let streams_max = match port.admission.mode {
        SecurityMode::Required => SECURE_STREAMS_PER_CONNECTION_MAX,
        SecurityMode::Optional | SecurityMode::Off => STREAMS_PER_CONNECTION_MAX,
    };

    // Some clients compare header names case-sensitively, in the form that Mesos sends.
    builder
        .http1()
        .title_case_headers(true)
        .timer(TokioTimer::new())
        // `ConnectionTimeouts` handles the timeouts, because they depend on the kind of connection.
        .header_read_timeout(None)
        .max_buf_size(HEAD_ROOM * limits.headers_bytes_max);

    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams_max)
        .max_header_list_size(u32::try_from(limits.headers_bytes_max).unwrap_or(u32::MAX))
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    builder
}

/// Runs the streams of HTTP/2 connections with [`ConnectionService::spawn`].
#[derive(Clone)]
struct Spawner<S>(S);

impl<S: ConnectionService, F: Future<Output = ()> + Send + 'static> Executor<F> for Spawner<S> {
    fn execute(&self, stream: F) {
        self.0.spawn(stream.boxed());
    }
}

/// Context of a connection, shared by its requests.
#[derive(Clone)]
struct ConnectionHandler<S> {
    service: S,
    port: Arc<Port>,
    /// True if the connection uses a reserved permit, so that it must not serve frameworks.
    reserved: bool,
    client: Arc<Client>,
    /// `None` unless security is required.
    stranger: Option<Arc<Stranger>>,
}

/// The sender of a request, and its permit. Both are kept until the response is sent.
struct Sender {
    caller: Option<Arc<Caller>>,
    _permit: Option<OwnedSemaphorePermit>,
    sent: Option<DropGuard>,
}

impl Sender {
    fn new(caller: Option<Arc<Caller>>, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { caller, _permit: permit, sent: None }
    }
}

/// Closes the connection of a subscription that outlasts its credential. [`TrackedBody`] ends it only if the
/// client reads.
async fn close_if_revoked(
    revoked: CancellationToken,
    sent: CancellationToken,
    connection: CancellationToken,
) {
    let close = async {
        revoked.cancelled().await;
        tokio::time::sleep(SHUTDOWN_WAIT).await;
        connection.cancel();
    };
    sent.run_until_cancelled(close).await;
}

impl<S: ConnectionService> ConnectionHandler<S> {
    /// Answers a request, and tracks the response until it is sent.
    async fn handle(
        self,
        request: Request<Incoming>,
        connection: Arc<ConnectionTimeouts>,
    ) -> Result<Response<Body>, !> {
        let request_guard = connection.busy();
        let id = RequestId::of(request.headers());
        let span = tracing::info_span!("request", %id);
        let request_subscription = SubscriptionId::of(request.headers());
        let subscriptions = self.port.subscriptions.clone();
        let host = self.client.address;
        let service = self.service.clone();
        let stranger = self.stranger.clone();

        let (mut response, mut sender) =
            self.answer(request, connection.clone(), id.clone()).instrument(span).await;
        metrics::responded(&response);

        if response.extensions().get::<OutlastsCredential>().is_some() {
            sender.caller = None;
        }
        let is_streaming = response.body().size_hint().exact().is_none();
        if is_streaming {
            // By default, nginx holds events back until its buffer is full.
            response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        }

        let response_subscription =
            response.extensions_mut().remove().or_else(|| SubscriptionId::of(response.headers()));
        let stream = match response_subscription.or(request_subscription) {
            Some(subscription) if is_streaming => Some(subscriptions.open(subscription, host)),
            Some(subscription) => {
                subscriptions.called(&subscription, &connection);
                None
            }
            None => None,
        };

        if let (Some(_), Some(caller), Some(stranger)) = (&stream, &sender.caller, stranger) {
            let sent = CancellationToken::new();
            service.spawn(
                close_if_revoked(caller.revoked.clone(), sent.clone(), stranger.evicted.clone()).boxed(),
            );
            sender.sent = Some(sent.drop_guard());
        }

        response.headers_mut().insert(REQUEST_ID, id.into_header());
        Ok(response.map(|body| track_body(body, request_guard, stream, sender)))
    }

    /// Checks and admits a request, and calls its handler.
    async fn answer(
        self,
        mut request: Request<Incoming>,
        connection: Arc<ConnectionTimeouts>,
        id: RequestId,
    ) -> (Response<Body>, Sender) {
        let count_stranger = || self.stranger.as_ref().and_then(|stranger| stranger.count_request());
        if let Some(response) = self.check_head(&request) {
            return (*response, Sender::new(None, count_stranger()));
        }

        let is_of_browser = self.service.is_page(request.uri().path())
            && !request.headers().contains_key(header::AUTHORIZATION);
        if is_of_browser && let Some(credential) = self.service.session(request.headers()) {
            request.headers_mut().insert(header::AUTHORIZATION, credential);
        }

        let path = request.uri().path();
        let authorization = request.headers().get(header::AUTHORIZATION);
        let is_call = grpc::is_call(path);
        let access = match self.port.admission.mode {
            SecurityMode::Off => EndpointAccess::Open,
            SecurityMode::Optional | SecurityMode::Required => self.service.access(path),
        };
        let admitted = if access == EndpointAccess::Message {
            let credential = self.service.proved_credential(&self.client, path, request.headers());
            Box::pin(self.port.admission.admit_message(&self.service, &self.client, credential)).await
        } else {
            self.port.admission.admit(&self.service, access, &self.client, authorization).await
        };
        let Admitted { caller, bodies, mut permit, is_stranger, owner } = match admitted {
            Ok(admitted) => admitted,
            Err(rejection) => {
                tracing::debug!(%rejection, address = %self.client.address, "rejected a request");
                if rejection.is_temporary() && self.service.audience(path) == ClientKind::Frameworks {
                    self.service.client_refused(Some(ClientKind::Frameworks));
                }

                let permit = if rejection.is_of_stranger() { count_stranger() } else { None };
                let page = if is_of_browser && rejection.asks_for_credential() {
                    self.service.sign_in_page(request.uri())
                } else {
                    None
                };
                let response = rejection.into_response(is_call);
                return (page.unwrap_or(response), Sender::new(None, permit));
            }
        };

        match (&self.stranger, owner) {
            (Some(_), _) if is_stranger => permit = count_stranger(),
            (Some(stranger), Some(owner)) => stranger.leave_for(&owner),
            (Some(stranger), None) => stranger.leave(),
            (None, _) => {}
        }

        let response = match RequestContext::of(&request, id, self.client, caller.clone(), bodies) {
            Ok(context) if is_call => Box::pin(grpc::answer(self.service.services(), request, context)).await,
            Ok(context) => self.service.answer(request, connection, context).await,
            Err(status) => status.into_http(),
        };
        let response = match &caller.kind {
            crate::CallerKind::User(name) if !caller.is_admin => self.port.unread.count(name, response),
            _ => response,
        };
        (response, Sender::new(Some(caller), permit))
    }

    /// Checks the head of a request and returns an error response if it must not be handled. The response is
    /// boxed because most requests are accepted.
    fn check_head(&self, request: &Request<Incoming>) -> Option<Box<Response<Body>>> {
        let Limits { uri_bytes_max, headers_bytes_max, .. } = self.port.limits;
        let uri = request.uri();
        let uri_bytes = uri.path().len() + uri.query().map_or(0, |query| query.len() + 1);
        let (label, status, reason) = if uri_bytes > uri_bytes_max {
            let reason = format!("the URI is longer than {uri_bytes_max} bytes");
            (RejectReason::Uri, StatusCode::URI_TOO_LONG, reason)
        } else if headers_bytes(request.headers()) > headers_bytes_max {
            let reason = format!("the headers are longer than {headers_bytes_max} bytes");
            (RejectReason::Headers, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason)
        } else if request.headers().len() > HEADERS_MAX {
            let reason = format!("the request has more than {HEADERS_MAX} headers");
            (RejectReason::Headers, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason)
        } else if let Err(error) =
            self.port
                .cross_origin
                .check(request, self.service.is_page(uri.path()), |name| self.is_allowed_name(name))
        {
            (RejectReason::CrossOrigin, StatusCode::FORBIDDEN, error.to_string())
        } else if self.reserved && self.service.audience(uri.path()) == ClientKind::Frameworks {
            self.service.client_refused(Some(ClientKind::Frameworks));
            let reason = "connection limit for frameworks reached; nothing was done, try again";
            (RejectReason::Reserve, StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
        } else {
            return None;
        };

        metrics::refused(label);
        let mut response = refusal(status, &reason);
        // The rest of an HTTP/1 connection is not read. An HTTP/2 connection stays open, because other
        // requests share it.
        if request.version() < Version::HTTP_2 {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Some(Box::new(response))
    }

    /// A page that reaches this server under its own name has no credentials, so every name is safe if they
    /// are required.
    fn is_allowed_name(&self, name: &str) -> bool {
        self.port.admission.mode == SecurityMode::Required || self.service.is_own_name(name)
    }
}

fn headers_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum()
}

/// A response body that marks its request as in flight until the client has received the whole body.
struct TrackedBody {
    body: Body,
    _request_guard: RequestGuard,
    _stream: Option<OpenStream>,
    _sender: Sender,
    /// Completes when the credential of the reader is revoked.
    revoked: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

/// Wraps `body` in [`TrackedBody`]. Short bodies are not wrapped, because they are sent at once.
fn track_body(body: Body, request_guard: RequestGuard, stream: Option<OpenStream>, sender: Sender) -> Body {
    const SHORT_BYTES: u64 = 16 * 1024;

    if body.size_hint().exact().is_some_and(|bytes| bytes <= SHORT_BYTES) {
        return body;
    }

    let user = sender.caller.as_ref().filter(|caller| caller.kind != crate::CallerKind::Anonymous);
    let revoked = user.map(|user| Box::pin(user.revoked.clone().cancelled_owned()));
    Body::new(TrackedBody { body, _request_guard: request_guard, _stream: stream, _sender: sender, revoked })
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // A finished response is sent, because it may contain the caller's new token.
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_pending()
            && let Some(revoked) = &mut self.revoked
            && revoked.as_mut().poll(context).is_ready()
        {
            self.revoked = None;
            self.body = Body::empty();
            return Poll::Ready(Some(Err(axum::Error::new("the credential was revoked"))));
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests;
