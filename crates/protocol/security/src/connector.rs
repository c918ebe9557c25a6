//! Opens connections to masters and agents.

use std::{
    error::Error,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpSocket, TcpStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use crate::{
    Fingerprint, Identity, MachineRole, Peer, SecurityMode, Stream, Trust,
    identity::{RELAY_PROTOCOL, server_name},
    resolve,
};

/// Default timeout for a TCP connection to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which the next address of a name is tried too, as in RFC 8305. It includes the TLS handshake,
/// because the kernel of a frozen server still accepts connections.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// Default timeout for a TLS handshake. It is long, because thousands of agents connect at once after a
/// master has restarted, and a retry would only add load.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens connections. Cheap to clone. Also a connector for the channels of tonic, whose URIs must begin with
/// `http://`.
#[derive(Clone, Debug)]
pub struct Connector {
    tls: Tls,
    /// The role that the server must prove.
    role: MachineRole,
    /// The key that the server must prove.
    key: Option<Fingerprint>,
    local: Option<IpAddr>,
    connect_timeout: Duration,
    handshake_timeout: Duration,
}

#[derive(Clone, Debug)]
enum Tls {
    Off,
    Client(Arc<ClientConfig>),
    Machine { identity: Identity, pinned: Option<Trust>, is_optional: bool },
}

/// Connects without TLS.
impl Default for Connector {
    fn default() -> Self {
        Self::new(Tls::Off)
    }
}

impl Connector {
    fn new(tls: Tls) -> Self {
        Self {
            tls,
            role: MachineRole::Master,
            key: None,
            local: None,
            connect_timeout: CONNECT_TIMEOUT,
            handshake_timeout: HANDSHAKE_TIMEOUT,
        }
    }

    /// Connects to masters as a client without a certificate.
    pub fn trusting(trust: &Trust) -> Self {
        Self::new(Tls::Client(trust.client_config(None)))
    }

    /// Connects to masters with mutual TLS. If security is optional, it uses no TLS with masters that have
    /// none.
    pub fn of_machine(identity: &Identity, mode: SecurityMode) -> Self {
        let is_optional = mode != SecurityMode::Required;
        Self::new(Tls::Machine { identity: identity.clone(), pinned: None, is_optional })
    }

    /// Connects to masters with mutual TLS, and trusts `trust` instead of the identity's CAs.
    pub fn joining(identity: &Identity, trust: Trust) -> Self {
        Self::new(Tls::Machine { identity: identity.clone(), pinned: Some(trust), is_optional: false })
    }

    /// Sets the role that the server must prove.
    pub fn to(self, role: MachineRole) -> Self {
        Self { role, ..self }
    }

    /// Sets the key that the server must prove, in addition to its role. Has no effect without TLS.
    pub fn to_key(self, key: Fingerprint) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Sets the local address of connections. By default, the system chooses it.
    pub fn from_address(self, local: Option<IpAddr>) -> Self {
        Self { local, ..self }
    }

    /// Sets the timeout for the TCP connection to one address, without the time for DNS.
    pub fn connect_timeout(self, connect_timeout: Duration) -> Self {
        Self { connect_timeout, ..self }
    }

    /// Sets the timeout for the TLS handshake.
    pub fn handshake_timeout(self, handshake_timeout: Duration) -> Self {
        Self { handshake_timeout, ..self }
    }

    /// The role that the server must prove.
    pub fn role(&self) -> MachineRole {
        self.role
    }

    /// Returns true unless all connections are without TLS.
    pub fn uses_tls(&self) -> bool {
        !matches!(self.tls, Tls::Off)
    }

    /// Connects to `host:port`. Returns the connection, and what the server has proved.
    ///
    /// # Errors
    /// [`is_untrusted`] recognizes the errors of the handshake that a retry does not change.
    pub fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<(Stream, Peer)>> {
        Box::pin(async move { self.connect_to_any(resolve(address).await?).await })
    }

    /// Like [`Connector::connect`], on a stream that already leads to the server. Uses TLS even if it is
    /// optional.
    ///
    /// # Errors
    /// See [`Connector::connect`].
    pub async fn connect_over(&self, stream: Stream) -> io::Result<(Stream, Peer)> {
        match self.config()? {
            Some(config) => self.handshake(stream, config).await,
            None => Ok((stream, Peer::default())),
        }
    }

    /// Opens a connection that carries a connection of `user`. The server learns that name, and gives the
    /// bytes inside none of this master's rights. Without TLS, it is a plain connection.
    ///
    /// # Errors
    /// See [`Connector::connect`].
    pub async fn relay(&self, address: &str, user: &str) -> io::Result<Stream> {
        let Some(config) = self.config()? else { return Ok(self.connect(address).await?.0) };

        let mut config = ClientConfig::clone(&config);
        // A server without this protocol ends the handshake.
        config.alpn_protocols = vec![RELAY_PROTOCOL.to_vec()];
        let connector = Self { tls: Tls::Client(Arc::new(config)), ..self.clone() };
        let (mut stream, _) = connector.connect(address).await?;

        let length = u16::try_from(user.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes()[..], user.as_bytes()].concat()).await?;
        stream.flush().await?;
        Ok(stream)
    }

    /// Returns `None` for connections without TLS.
    fn config(&self) -> io::Result<Option<Arc<ClientConfig>>> {
        match &self.tls {
            Tls::Off => Ok(None),
            Tls::Client(config) => Ok(Some(config.clone())),
            Tls::Machine { identity, pinned, is_optional } => match identity.client_config(pinned.as_ref()) {
                None if !is_optional => {
                    Err(io::Error::other("this machine has no certificate of the cluster yet"))
                }
                config => Ok(config),
            },
        }
    }

    /// Returns the first connection to one of these addresses. A machine that is down or frozen must not hide
    /// the other addresses of a name.
    async fn connect_to_any(&self, remotes: Vec<SocketAddr>) -> io::Result<(Stream, Peer)> {
        let is_reachable =
            |remote: &SocketAddr| self.local.is_none_or(|local| local.is_ipv4() == remote.is_ipv4());
        let mut remotes = remotes.into_iter().filter(is_reachable);
        let mut attempts = JoinSet::new();
        let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
        let mut has_failed = false;

        loop {
            if let Some(remote) = remotes.next() {
                attempts.spawn(self.clone().connect_to(remote));
            }

            match timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await {
                Ok(Some(attempt)) => match attempt? {
                    Ok(connection) => return Ok(connection),
                    // Keep the error of a server that has answered, because it explains more.
                    Err(_) if is_untrusted(&failure) => {}
                    // A refusal means that no process runs, which holds only if all addresses refuse.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && has_failed => {}
                    Err(error) => {
                        failure = error;
                        has_failed = true;
                    }
                },
                Ok(None) => return Err(failure),
                // No attempt has ended in time, so the next address is tried too.
                Err(_) => {}
            }
        }
    }

    async fn connect_to(self, remote: SocketAddr) -> io::Result<(Stream, Peer)> {
        let is_optional = matches!(self.tls, Tls::Machine { is_optional: true, .. });
        if let Some(config) = self.config()? {
            match self.handshake(Box::new(self.tcp(remote).await?), config).await {
                // The server may have no TLS, so connect again without it.
                Err(error) if is_optional && error.kind() != io::ErrorKind::TimedOut => {}
                result => return result,
            }
        }

        Ok((Box::new(self.tcp(remote).await?) as Stream, Peer::default()))
    }

    async fn tcp(&self, remote: SocketAddr) -> io::Result<TcpStream> {
        let stream = within(self.connect_timeout, "connection", connect_from(self.local, remote)).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn handshake(&self, stream: Stream, config: Arc<ClientConfig>) -> io::Result<(Stream, Peer)> {
        let handshake = TlsConnector::from(config).connect(server_name(self.role), stream);
        let stream = within(self.handshake_timeout, "TLS handshake", handshake).await;
        let stream = stream.map_err(|error| self.explain(error))?;

        let (_, connection) = stream.get_ref();
        let peer = Peer::with_chain(connection.peer_certificates().unwrap_or_default());
        if self.key.is_some_and(|key| peer.fingerprint() != Some(key)) {
            let reason = Untrusted("the server has another key than the one with which it joined".to_owned());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok((Box::new(stream), peer))
    }

    fn explain(&self, error: io::Error) -> io::Error {
        use rustls::{CertificateError::NotValidForName, Error::*};
        let reason = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(InvalidCertificate(NotValidForName)) => {
                format!("the server's certificate is not for the role {}", self.role)
            }
            Some(InvalidCertificate(_)) => {
                "the server's certificate is not from the CA of this cluster".to_owned()
            }
            Some(InvalidMessage(_)) => {
                "the server does not use TLS; it may run with --insecure, or have too many connections"
                    .to_owned()
            }
            _ => return error,
        };
        io::Error::new(io::ErrorKind::InvalidData, Untrusted(reason))
    }
}

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

async fn connect_from(local: Option<IpAddr>, remote: SocketAddr) -> io::Result<TcpStream> {
    let socket = if remote.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(local) = local {
        socket.bind(SocketAddr::new(local, 0))?;
    }
    socket.connect(remote).await
}

async fn within<T>(time: Duration, what: &str, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out =
        |_| io::Error::new(io::ErrorKind::TimedOut, format!("no {what} within {} ms", time.as_millis()));
    timeout(time, work).await.map_err(timed_out)?
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Untrusted(String);

/// Returns true if an error or one of its causes says that a server has answered, but did not prove its role.
pub fn is_untrusted(error: &(dyn Error + 'static)) -> bool {
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    inner.is_some_and(|inner| inner.is::<Untrusted>()) || error.source().is_some_and(is_untrusted)
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
            let (stream, _) = connector.connect(address.as_str()).await?;
            Ok(TokioIo::new(stream))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    #[tokio::test]
    async fn addresses_that_are_silent_or_refuse_do_not_hide_the_next_one() {
        let closed = bound();
        let full = bound().listen(0).unwrap();
        let open = bound().listen(1).unwrap();
        let remotes = [full.local_addr(), closed.local_addr(), open.local_addr()].map(Result::unwrap);
        // Linux drops requests for connections while the queue of a listener is full.
        let _queued = TcpStream::connect(remotes[0]).await.unwrap();
        // The turn of the last address comes after the timeout of the first one.
        let connector = Connector::default().connect_timeout(4 * NEXT_ADDRESS_AFTER);
        let all = [remotes[0]; 4].into_iter().chain(remotes).collect();
        timeout(Duration::from_secs(30), connector.connect_to_any(all)).await.unwrap().unwrap();
        let refused = connector.connect_to_any(vec![remotes[1]]).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn a_frozen_server_does_not_hide_the_next_address() {
        let authority = crate::Authority::generate().unwrap();
        let roots = authority.certify(&authority).unwrap();
        let master = Identity::in_memory(MachineRole::Master).unwrap();
        let client = Connector::trusting(&Trust::from_pem(&roots).unwrap());
        let chain = authority.issue(MachineRole::Master, &master.as_peer(), &[]).unwrap();
        master.install(&crate::Certificates { generation: 1, chain, roots }).unwrap();
        let frozen = bound().listen(1).unwrap();
        let open = bound().listen(1).unwrap();
        let remotes = [frozen.local_addr(), open.local_addr()].map(Result::unwrap);
        let _server = tokio::spawn(async move { master.accept(open.accept().await?.0, None).await });
        timeout(HANDSHAKE_TIMEOUT / 2, client.connect_to_any(remotes.into())).await.unwrap().unwrap();
    }
}
