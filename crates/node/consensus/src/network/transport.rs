//! TLS on the Raft port.

use std::{fmt, io, sync::Arc, time::Duration};

use futures::future::{BoxFuture, FutureExt};
use mesarch_security::{Connector, Fingerprint, Identity, Io, MachineRole, SecurityMode, Stream};
use mesarch_types::NodeId;
use tokio::time::timeout;

use super::link::CONNECT_DEADLINE;
use super::tcp::TcpStream;

/// Timeout for a TLS handshake, on both sides.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(3);

/// The way in which a master connects to the others. The default is without TLS.
#[derive(Clone, Default)]
pub struct Transport(Option<(Identity, SecurityMode, KeyOfNode)>);

type KeyOfNode = Arc<dyn Fn(NodeId) -> Option<Fingerprint> + Send + Sync>;

/// An authenticated connection.
pub(super) struct Accepted {
    pub(super) stream: Stream,
    /// The key of the master; `None` if the peer has not proved one.
    pub(super) key: Option<Fingerprint>,
    /// Completes when the peer is not trusted any more.
    pub(super) distrusted: BoxFuture<'static, ()>,
}

impl Accepted {
    pub(super) fn without_key(stream: Stream) -> Self {
        Self { stream, key: None, distrusted: std::future::pending().boxed() }
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Transport")
            .field(&self.0.as_ref().map(|(identity, mode, _)| (identity, mode)))
            .finish()
    }
}

impl Transport {
    /// Uses mutual TLS, and admits only peers with the certificate of a master. If security is optional, it
    /// also communicates with masters that have no TLS. `key_of` returns the only key that may act as a node,
    /// if it is known.
    pub fn new(
        identity: Identity,
        mode: SecurityMode,
        key_of: impl Fn(NodeId) -> Option<Fingerprint> + Send + Sync + 'static,
    ) -> Self {
        Self(Some((identity, mode, Arc::new(key_of))))
    }

    pub(super) fn key_of(&self, node: NodeId) -> Option<Fingerprint> {
        self.0.as_ref().and_then(|(.., key_of)| key_of(node))
    }

    /// Connects to the master at `address`.
    pub(super) async fn connect(&self, address: &str) -> io::Result<Stream> {
        // The simulated network has its own sockets, and no TLS.
        if cfg!(feature = "turmoil") {
            return Ok(Box::new(timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await??));
        }

        let connector = self.0.as_ref().map(|(identity, mode, _)| Connector::of_machine(identity, *mode));
        let connector = connector
            .unwrap_or_default()
            .connect_timeout(CONNECT_DEADLINE)
            .handshake_timeout(HANDSHAKE_DEADLINE);
        let (stream, _) = connector.connect(address).await?;
        Ok(stream)
    }

    /// Authenticates the peer of a new connection.
    pub(super) async fn accept(&self, stream: impl Io + 'static) -> io::Result<Accepted> {
        let Some((identity, mode, _)) = self.0.clone() else {
            return Ok(Accepted::without_key(Box::new(stream)));
        };

        let (stream, peer) = timeout(HANDSHAKE_DEADLINE, identity.accept(stream, None)).await??;
        if identity.has_certified(&peer, MachineRole::Master) {
            let key = peer.fingerprint();
            let distrusted = async move { identity.distrusts(&peer, MachineRole::Master).await }.boxed();
            return Ok(Accepted { stream, key, distrusted });
        }

        match mode {
            SecurityMode::Required => {
                Err(io::Error::other("the peer has no certificate of a master of this cluster"))
            }
            SecurityMode::Optional | SecurityMode::Off => Ok(Accepted::without_key(stream)),
        }
    }
}
