//! The connections to one member. They stay open, so that an election waits for no name lookup and no handshake.

use std::io;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use super::resolver::Resolver;
use super::tcp::TcpStream;
use super::transport::Transport;
use super::{KEEPALIVE_DEADLINE, KEEPALIVE_INTERVAL, WINDOW_BYTES};

/// Timeout for a TCP connection. The kernel repeats a lost request after one second.
pub(super) const CONNECT_DEADLINE: Duration = Duration::from_millis(1500);

/// Two connections to a member, so that large log entries delay no heartbeat and no vote. Each opens when it is first
/// used, and again after it broke. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Link {
    resolver: Resolver,
    transport: Transport,
    /// For all small messages.
    pub(super) control: Channel,
    /// For log entries.
    pub(super) replication: Channel,
}

impl Link {
    /// Creates the link to `address`, which is `host:port`. Its tasks run on the current runtime.
    pub(super) fn new(address: &str, transport: Transport) -> Self {
        let resolver = Resolver::new(address);
        let [control, replication] = [(); 2].map(|()| channel(&resolver, &transport));
        Self { resolver, transport, control, replication }
    }

    /// Creates a further connection, which closes when it is dropped.
    pub(super) fn separate_channel(&self) -> Channel {
        channel(&self.resolver, &self.transport)
    }

    /// Opens a TCP connection without a handshake.
    pub(crate) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let connect =
            |address: String| async { timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await? };
        self.resolver.connect(connect).await
    }
}

fn channel(resolver: &Resolver, transport: &Transport) -> Channel {
    let (resolver, transport) = (resolver.clone(), transport.clone());
    let connect = move |_| {
        let (resolver, transport) = (resolver.clone(), transport.clone());
        async move { resolver.connect(|address| transport.connect(address)).await.map(TokioIo::new) }
    };
    Endpoint::from_static("http://master")
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_DEADLINE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .connect_with_connector_lazy(tower::service_fn(connect))
}
