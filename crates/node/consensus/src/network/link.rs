//! The connections to one member. They stay open, so that an election waits for no name lookup and no
//! handshake.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use mesarch_telemetry::TrafficChannel;
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use super::tcp::{TcpStream, enable_keepalive};
use super::transport::Transport;
use super::{KEEPALIVE_DEADLINE, KEEPALIVE_INTERVAL, WINDOW_BYTES};

/// Timeout for a TCP connection. The kernel repeats a lost request after one second.
pub(super) const CONNECT_DEADLINE: Duration = Duration::from_millis(1500);

/// The `host:port` that new connections dial.
pub(super) type Address = Arc<Mutex<String>>;

/// Two connections to a member, so that large log entries delay no heartbeat and no vote. Each opens when it
/// is first used, and again after it broke. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Link {
    /// Changes when the member moves, because openraft keeps its clients.
    pub(super) address: Address,
    transport: Transport,
    /// For all small messages.
    pub(super) control: Channel,
    /// For log entries.
    pub(super) replication: Channel,
}

impl Link {
    /// Creates the link to `address`, which is `host:port`. Its tasks run on the current runtime.
    pub(super) fn new(address: &str, transport: Transport) -> Self {
        let address = Arc::new(Mutex::new(address.to_owned()));
        let control = channel(&address, &transport);
        let replication = channel(&address, &transport);
        Self { address, transport, control, replication }
    }

    /// Creates a further connection, which closes when it is dropped.
    pub(super) fn separate_channel(&self) -> Channel {
        channel(&self.address, &self.transport)
    }

    /// Opens a TCP connection without a handshake, to find out whether the member's process runs.
    ///
    /// A machine that loses power closes no connection. Keepalive probes end the connection then, because
    /// it could never show the end of the member's next process.
    pub(crate) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let connect =
            |address: String| async { timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await? };
        let address = self.address.lock().clone();
        let stream = connect_to_any(addresses_of(&address).await?, connect).await?;

        enable_keepalive(&stream)?;
        Ok(stream)
    }
}

/// Resolves `host:port`. Only the first lookup of a name waits for a slow name server.
async fn addresses_of(name: &str) -> io::Result<Vec<String>> {
    // The simulated network resolves its names itself.
    if cfg!(feature = "turmoil") {
        return Ok(vec![name.to_owned()]);
    }
    let found = mesarch_security::resolve(name).await;
    let found = found.map_err(|error| io::Error::other(format!("cannot resolve {name}: {error}")))?;
    Ok(found.iter().map(ToString::to_string).collect())
}

/// Calls `connect` with one address after the other, until a call succeeds. The result is a refused
/// connection only if every address has refused.
async fn connect_to_any<T, F>(addresses: Vec<String>, connect: impl Fn(String) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut failure = io::Error::from(io::ErrorKind::ConnectionRefused);
    for address in addresses {
        match connect(address).await {
            Ok(connection) => return Ok(connection),
            Err(error) if failure.kind() == io::ErrorKind::ConnectionRefused => failure = error,
            Err(_) => {}
        }
    }
    Err(failure)
}

fn channel(name: &Address, transport: &Transport) -> Channel {
    let name = name.clone();
    let transport = transport.clone();
    let connect = move |_| {
        let name = name.lock().clone();
        let transport = transport.clone();
        async move {
            transport.connect(&name).await.map(|stream| TokioIo::new(TrafficChannel::Raft.meter(stream)))
        }
    };

    Endpoint::from_static("http://master")
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_DEADLINE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .connect_with_connector_lazy(tower::service_fn(connect))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(not(feature = "turmoil"))]
    #[tokio::test]
    #[ignore = "system: needs root"]
    async fn an_idle_connection_ends_after_the_member_has_lost_power() {
        use nix::sys::socket::{setsockopt, sockopt::TcpRepair};
        use tokio::io::AsyncReadExt;

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Link::new(&listener.local_addr().unwrap().to_string(), Transport::default());
        let mut idle = link.connect_tcp().await.unwrap();

        // In repair mode, a socket closes without sending a packet, as in a power loss.
        let (accepted, _) = listener.accept().await.unwrap();
        setsockopt(&accepted, TcpRepair, &1).unwrap();
        drop(accepted);

        let read = timeout(10 * KEEPALIVE_INTERVAL, idle.read(&mut [0])).await.expect("the connection ends");
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_member_refuses_connections_only_if_all_its_addresses_do() {
        use io::ErrorKind::{ConnectionRefused, TimedOut};
        for (kinds, expected) in [
            ([ConnectionRefused, ConnectionRefused], ConnectionRefused),
            ([ConnectionRefused, TimedOut], TimedOut),
            ([TimedOut, ConnectionRefused], TimedOut),
        ] {
            let fail = |address: String| async move {
                Err::<(), _>(kinds[address.parse::<usize>().unwrap()].into())
            };
            let failure = connect_to_any(vec!["0".into(), "1".into()], fail).await.unwrap_err();
            assert_eq!(failure.kind(), expected);
        }
    }
}
