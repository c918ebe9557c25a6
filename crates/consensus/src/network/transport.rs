//! TLS on the Raft port.

use std::{io, time::Duration};

use futures::future::{BoxFuture, FutureExt};
use mesarch_security::{Connector, Identity, Io, MachineRole, SecurityMode, Stream};
use tokio::time::timeout;

use super::link::CONNECT_DEADLINE;
use super::tcp::TcpStream;

/// Timeout for a TLS handshake, on both sides.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(3);

/// The way in which a master connects to the others. The default is without TLS.
#[derive(Clone, Debug, Default)]
pub struct Transport(Option<(Identity, SecurityMode)>);

impl Transport {
    /// Uses mutual TLS, and admits only peers with the certificate of a master. If security is optional, it also
    /// communicates with masters that have no TLS.
    pub fn new(identity: Identity, mode: SecurityMode) -> Self {
        Self(Some((identity, mode)))
    }

    /// Connects to the master at `address`.
    pub(super) async fn connect(&self, address: &str) -> io::Result<Stream> {
        // The simulated network has its own sockets, and no TLS.
        if cfg!(feature = "turmoil") {
            return Ok(Box::new(timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await??));
        }
        let connector = self.0.as_ref().map(|(identity, mode)| Connector::of_machine(identity, *mode));
        let connector = connector
            .unwrap_or_default()
            .connect_timeout(CONNECT_DEADLINE)
            .handshake_timeout(HANDSHAKE_DEADLINE);
        Ok(connector.connect(address).await?.0)
    }

    /// Authenticates the peer of a new connection. The returned future completes when the peer is not trusted any more.
    pub(super) async fn accept(
        &self,
        stream: impl Io + 'static,
    ) -> io::Result<(Stream, BoxFuture<'static, ()>)> {
        let Some((identity, mode)) = self.0.clone() else {
            return Ok((Box::new(stream), std::future::pending().boxed()));
        };
        let (stream, peer) = timeout(HANDSHAKE_DEADLINE, identity.accept(stream)).await??;
        if identity.has_certified(&peer, MachineRole::Master) {
            return Ok((stream, async move { identity.distrusts(&peer, MachineRole::Master).await }.boxed()));
        }
        match mode {
            SecurityMode::Required => {
                Err(io::Error::other("the peer has no certificate of a master of this cluster"))
            }
            SecurityMode::Optional | SecurityMode::Off => Ok((stream, std::future::pending().boxed())),
        }
    }
}
