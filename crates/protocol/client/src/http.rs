//! A single HTTP/1.1 connection.
//!
//! hyper's connection pool is not used, because it repeats requests by its own rules. The SDK must know
//! whether a failed request may have reached the master.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mesarch_security::{Fingerprint, MachineRole, Peer, Stream, is_untrusted};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::Access;

/// Timeout for a TCP connection. It is short, so that an unreachable host does not delay the search for the
/// leader.
pub(crate) const CONNECT_MAX: Duration = Duration::from_secs(1);
/// Timeout for a TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Maximum size of an error text that is read from a response, in bytes.
pub(crate) const REASON_BYTES_MAX: usize = 4096;

/// Reason why a request could not be sent or answered.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The address is invalid.
    #[error("{0:?} is not an address")]
    Address(String),
    /// The connection was refused, was not established in time, or the server is not trusted.
    #[error("no connection: {0}")]
    Connect(#[source] std::io::Error),
    /// The connection closed before the request was sent.
    #[error("the connection closed before the request was sent")]
    NotSent,
    /// The connection broke after the request was sent.
    #[error("the connection failed: {0}")]
    Broken(#[source] hyper::Error),
    /// The node did not answer in time.
    #[error("no answer within {} ms", .0.as_millis())]
    Silent(Duration),
    /// The response is too large or incomplete.
    #[error("cannot read the response: {0}")]
    Body(String),
}

impl TransportError {
    /// Returns true if the server has not proved that it belongs to the cluster.
    pub(crate) fn is_untrusted(&self) -> bool {
        matches!(self, Self::Connect(error) if is_untrusted(error))
    }

    /// Returns true if the node may have received the request.
    pub(crate) fn may_have_arrived(&self) -> bool {
        match self {
            Self::Address(_) | Self::Connect(_) | Self::NotSent => false,
            Self::Broken(_) | Self::Silent(_) | Self::Body(_) => true,
        }
    }
}

/// A connection to one node. Dropping it closes the socket, even while a response is being read.
#[derive(Debug)]
pub(crate) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    authorization: Option<HeaderValue>,
    driver: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Connects to the node with this role at `host:port`. Also returns the header `Authorization` for that node.
pub(crate) async fn connect(
    access: &Access,
    role: MachineRole,
    address: &str,
) -> Result<(Stream, Option<HeaderValue>), TransportError> {
    let (stream, peer) = open(access, role, address).await?;
    Ok((stream, authorization(access, role, peer.fingerprint())))
}

async fn open(access: &Access, role: MachineRole, address: &str) -> Result<(Stream, Peer), TransportError> {
    access.open(&access.connector(role), address).await.map_err(TransportError::Connect)
}

fn authorization(access: &Access, role: MachineRole, key: Option<Fingerprint>) -> Option<HeaderValue> {
    access.authorization(key.filter(|_| role == MachineRole::Agent))
}

impl Connection {
    /// Connects to the node with this role at `host:port`.
    pub(crate) async fn open(
        access: &Access,
        role: MachineRole,
        address: &str,
    ) -> Result<Self, TransportError> {
        let (connection, _) = Self::open_with_key(access, role, address).await?;
        Ok(connection)
    }

    /// Like [`Connection::open`], but also returns the node's key if the connection uses TLS.
    pub(crate) async fn open_with_key(
        access: &Access,
        role: MachineRole,
        address: &str,
    ) -> Result<(Self, Option<Fingerprint>), TransportError> {
        let (stream, peer) = open(access, role, address).await?;
        let key = peer.fingerprint();
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|_| TransportError::NotSent)?;
        let driver = tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection ended");
            }
        });
        Ok((Self { sender, authorization: authorization(access, role, key), driver }, key))
    }

    /// Returns true if the connection can take a request immediately.
    pub(crate) fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    /// Waits until the connection can take a request.
    pub(crate) async fn ready(&mut self) -> Result<(), TransportError> {
        self.sender.ready().await.map_err(|_| TransportError::NotSent)
    }

    /// Sends a request and waits for the head of the response.
    pub(crate) async fn send(
        &mut self,
        mut request: Request<Full<Bytes>>,
        within: Duration,
    ) -> Result<Response<Incoming>, TransportError> {
        request.headers_mut().extend(self.authorization.clone().map(|value| (header::AUTHORIZATION, value)));
        timeout(within, async {
            self.ready().await?;
            self.sender.try_send_request(request).await.map_err(|mut error| match error.take_message() {
                Some(_) => TransportError::NotSent,
                None => TransportError::Broken(error.into_error()),
            })
        })
        .await
        .map_err(|_| TransportError::Silent(within))?
    }
}

/// Creates a request with the common headers.
pub(crate) fn request(
    method: Method,
    address: &str,
    path: &str,
    headers: &[(&'static str, &str)],
    body: Bytes,
) -> Result<Request<Full<Bytes>>, TransportError> {
    let mut builder = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, address)
        .header(header::USER_AGENT, concat!("mesarch-client/", env!("CARGO_PKG_VERSION")));
    for (name, value) in headers {
        builder = builder.header(*name, *value);
    }
    builder.body(Full::new(body)).map_err(|_| TransportError::Address(address.to_owned()))
}

/// Reads a complete body of at most `bytes_max` bytes. Fails if nothing arrives for `silence_max`.
pub(crate) async fn read_body(
    response: Response<Incoming>,
    bytes_max: usize,
    silence_max: Duration,
) -> Result<Bytes, TransportError> {
    let mut body = Limited::new(response.into_body(), bytes_max);
    let mut received: Vec<u8> = Vec::new();
    loop {
        let next =
            timeout(silence_max, body.frame()).await.map_err(|_| TransportError::Silent(silence_max))?;
        let Some(frame) = next else { return Ok(received.into()) };

        let frame = frame.map_err(|error| TransportError::Body(error.to_string()))?;
        if let Some(data) = frame.data_ref() {
            received.extend_from_slice(data);
        }
    }
}

/// Reads the text of an error response, up to [`REASON_BYTES_MAX`]. Returns the name of the status if there
/// is no text.
pub(crate) async fn read_reason(response: Response<Incoming>) -> String {
    let status = response.status();
    match read_body(response, REASON_BYTES_MAX, CONNECT_MAX).await {
        Ok(body) if !body.is_empty() => String::from_utf8_lossy(&body).trim().to_owned(),
        _ => status.canonical_reason().unwrap_or("no reason given").to_owned(),
    }
}

/// Describes a node that does not know an endpoint of every master.
pub(crate) fn not_a_master(address: &str) -> String {
    format!("{address} is not a master; masters usually listen on port 5050, agents on 5051")
}

/// The `host:port` of a redirect. The header `Location` may contain `//host:port/path` or a complete URL.
pub(crate) fn redirect_target(response: &Response<Incoming>) -> Option<String> {
    if response.status() != StatusCode::TEMPORARY_REDIRECT {
        return None;
    }
    authority_of(response.headers().get(header::LOCATION)?.to_str().ok()?)
}

fn authority_of(location: &str) -> Option<String> {
    let (_, rest) = location.split_once("//")?;
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    (!authority.is_empty()).then(|| authority.to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn the_leader_is_parsed_from_any_location_header() {
        let table = [
            ("//10.0.0.1:5050", Some("10.0.0.1:5050")),
            ("//10.0.0.1:5050/master/api/v1/scheduler?x=1", Some("10.0.0.1:5050")),
            ("http://leader:5050/state", Some("leader:5050")),
            ("//[::1]:5050/", Some("[::1]:5050")),
            ("/elsewhere", None),
            ("///", None),
        ];
        for (location, expect) in table {
            assert_eq!(authority_of(location).as_deref(), expect, "{location}");
        }
    }

    #[tokio::test]
    async fn a_refused_connection_has_not_sent_anything() {
        // Bound and not listening: connections are refused, and nobody else gets the port.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = closed.local_addr().unwrap().to_string();
        let error = Connection::open(&Access::default(), MachineRole::Master, &address).await.unwrap_err();
        assert!(!error.may_have_arrived(), "{error}");
    }

    /// Reads a body of 30 bytes, of which the server sends the first `sent`, one every 50 ms.
    async fn read_slow_body(sent: usize) -> Result<Bytes, TransportError> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // The handle keeps the returned stream open.
        let _server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 30\r\n\r\n").await.unwrap();
            for _ in 0..sent {
                tokio::time::sleep(Duration::from_millis(50)).await;
                stream.write_u8(0).await.unwrap();
            }
            stream
        });

        let mut connection = Connection::open(&Access::default(), MachineRole::Master, &address).await?;
        let get = request(Method::GET, &address, "/state", &[], Bytes::new())?;
        let response = connection.send(get, Duration::from_secs(60)).await?;
        read_body(response, 100, Duration::from_secs(1)).await
    }

    #[tokio::test]
    async fn a_body_may_take_any_time_while_it_advances() {
        let (slow, stalled) = tokio::join!(read_slow_body(30), read_slow_body(1));
        assert_eq!(slow.unwrap().len(), 30);
        assert!(matches!(stalled, Err(TransportError::Silent(_))), "{stalled:?}");
    }
}
