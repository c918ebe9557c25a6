//! Answers the read-only part of ZooKeeper's protocol, so that clients of Mesos find the leader at a `zk://`
//! address.
//!
//! A Mesos master announces itself in a node `PATH/json.info_NUMBER`. Detectors watch the children of `PATH`,
//! and read the node with the lowest number. Here `PATH` has one child, whose number is the log index at
//! which the term began. Every master derives the same tree from its state, and a session owns nothing.
//! Therefore nothing is replicated, and any master continues any session.
//!
//! Many frameworks exit when their detector reports a change. So a session never expires, and a master that
//! cannot name the leader closes its connections: the clients then ask another master.

mod leader;
mod protocol;

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt, stream::FuturesUnordered};
use mesarch_http_server::connection_capacity;
use mesarch_telemetry::TrafficChannel;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{error::Elapsed, sleep, timeout},
};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use self::protocol::{Outcome, Session, SessionError, Tree};
use crate::{Options, context::ServerContext, metrics, shared_limit::SharedLimit};

/// Maximum number of connections. One address gets a quarter of them.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum size of a packet. The requests of detectors have less than 1 KiB.
const PACKET_BYTES_MAX: usize = 8 << 10;
/// Size of the kernel's send buffer, which would grow to megabytes for a client that does not read.
const SEND_BUFFER_BYTES: usize = 16 << 10;
/// Maximum time for which a client may send nothing, or read nothing. Clients send a ping every second.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Pause after `accept` has failed, for example for lack of file descriptors.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// Minimum time between two log lines about refusals with the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Reason for refusing a write, or for closing a connection.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("connection limit reached ({0} in all, and a quarter for one address)")]
    Limit(usize),
    #[error("this master cannot name a leader")]
    NoLeader,
    #[error("the client has sent or read nothing for {SILENCE_MAX:?}")]
    Timeout(#[from] Elapsed),
    #[error("a packet has more than {PACKET_BYTES_MAX} bytes, or the client speaks another protocol")]
    TooLarge,
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(
        "the client tries to write; the path in its zk:// address must equal --zookeeper-path, and its own state needs a \
         real ZooKeeper"
    )]
    Write,
}

impl Refusal {
    fn label(&self) -> &'static str {
        match self {
            Self::Limit(_) => "limit",
            Self::NoLeader => "no_leader",
            Self::Timeout(_) => "timeout",
            Self::TooLarge | Self::Session(SessionError::Malformed) => "malformed",
            Self::Session(SessionError::ClientAhead { .. }) => "client_ahead",
            Self::Write => "write",
        }
    }
}

/// Returns the maximum number of connections. Other listeners must leave as many file descriptors free.
pub(crate) fn connections_max(options: &Options) -> usize {
    if options.zookeeper_listen.is_none() {
        return 0;
    }

    (connection_capacity(0) / 16).clamp(4, CONNECTIONS_MAX)
}

/// Serves clients until consensus stops. All connections share this task, so a flood takes at most one
/// thread.
pub(crate) async fn serve(listener: TcpListener, server: Arc<ServerContext>) {
    let (sender, trees) = watch::channel(None);
    let service = Service { trees, logged: Mutex::default() };
    tokio::select! {
        () = leader::publish(&server, sender) => {}
        () = service.accept_all(&listener, connections_max(&server.options)) => {}
    }
}

/// Shared context of all connections.
struct Service {
    trees: watch::Receiver<Option<Arc<Tree>>>,
    /// Time of the last log line, by the label of the refusal.
    logged: Mutex<HashMap<&'static str, Instant>>,
}

impl Service {
    async fn accept_all(&self, listener: &TcpListener, connections_max: usize) {
        let limit = SharedLimit::new(connections_max);
        let mut connections = FuturesUnordered::new();
        loop {
            metrics::zookeeper_connections(connections.len());
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(()) = connections.next() => continue,
            };
            let Ok((stream, client)) = accepted else {
                sleep(FAILURE_PAUSE).await;
                continue;
            };

            let Some(permit) = limit.try_acquire(&client.ip().to_string()) else {
                self.report(client, &Refusal::Limit(connections_max));
                continue;
            };
            connections.push(async move {
                if let Err(refusal) = self.serve_client(stream, client).await {
                    self.report(client, &refusal);
                }
                drop(permit);
            });
        }
    }

    /// Returns `Ok` if the client has ended the connection.
    async fn serve_client(&self, stream: TcpStream, client: SocketAddr) -> Result<(), Refusal> {
        // Both fail only for a broken socket, which the first read notices.
        let _ = stream.set_nodelay(true);
        let _ = rustix::net::sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES);
        let codec = LengthDelimitedCodec::builder().max_frame_length(PACKET_BYTES_MAX).new_codec();
        let mut packets = Framed::new(Box::pin(TrafficChannel::ZooKeeper.meter(stream)), codec);

        let Some(connect) = receive(&mut packets).await? else { return Ok(()) };
        let mut trees = self.trees.clone();
        let new_id = (uuid::Uuid::new_v4().as_u64_pair().0 >> 1).cast_signed();
        let (mut session, connected) = Session::open(&connect, current(&mut trees)?, new_id)?;

        let mut output = vec![connected];
        let mut is_closed = false;
        loop {
            let is_connected = send(&mut packets, &mut output).await?;
            if !is_connected || is_closed {
                break;
            }

            tokio::select! {
                // A busy client must not miss a new leader.
                biased;
                Ok(()) = trees.changed() => session.advance(current(&mut trees)?, &mut output),
                packet = receive(&mut packets) => {
                    let Some(packet) = packet? else { break };
                    match session.handle(&packet, &mut output)? {
                        Outcome::Answered => {}
                        Outcome::WriteRefused => self.report(client, &Refusal::Write),
                        Outcome::Closed => is_closed = true,
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn report(&self, client: SocketAddr, refusal: &Refusal) {
        metrics::zookeeper_refused(refusal.label());
        let mut logged = self.logged.lock();
        if logged.get(refusal.label()).is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            logged.insert(refusal.label(), Instant::now());
            tracing::warn!(%client, "refused a ZooKeeper client: {refusal}");
        }
    }
}

fn current(trees: &mut watch::Receiver<Option<Arc<Tree>>>) -> Result<Arc<Tree>, Refusal> {
    trees.borrow_and_update().clone().ok_or(Refusal::NoLeader)
}

/// Returns the next packet, or `None` if the connection has ended. This function is cancel-safe.
async fn receive(
    packets: &mut Framed<impl AsyncRead + Unpin, LengthDelimitedCodec>,
) -> Result<Option<BytesMut>, Refusal> {
    match timeout(SILENCE_MAX, packets.next()).await? {
        Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => Err(Refusal::TooLarge),
        packet => Ok(packet.and_then(Result::ok)),
    }
}

/// Sends all of `output`. Returns false if the connection has ended.
async fn send(
    packets: &mut Framed<impl AsyncWrite + Unpin, LengthDelimitedCodec>,
    output: &mut Vec<Vec<u8>>,
) -> Result<bool, Refusal> {
    let mut output = futures::stream::iter(std::mem::take(output)).map(Bytes::from).map(Ok);
    Ok(timeout(SILENCE_MAX, packets.send_all(&mut output)).await?.is_ok())
}

#[cfg(test)]
mod tests;
