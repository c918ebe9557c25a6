//! Sends messages to a driver.

use std::{io, net::SocketAddr, time::Duration};

use mesarch_security::{DriverConnector, Stream};
use rustix::net::sockopt;
use tokio::{
    io::{AsyncWriteExt, WriteHalf},
    net::TcpStream,
    sync::{Mutex, watch},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

use crate::{Message, Pid};

/// Timeout for the TCP connection and the TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a driver may take to read one message. It is long, because a paused JVM continues.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle time after which TCP sends a probe, so that firewalls keep the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(60);

/// The connection to the processes at one address. It is opened when a message needs it, and closed when the
/// link is dropped.
///
/// A link has no queue: senders wait for each other, and for the driver. Messages arrive in order and at most
/// once.
#[derive(Debug)]
pub struct Link {
    from: Pid,
    address: SocketAddr,
    tls: Option<DriverConnector>,
    connection: Mutex<Option<Connection>>,
    resets: watch::Sender<()>,
}

#[derive(Debug)]
struct Connection {
    writer: WriteHalf<Stream>,
    /// Discards the driver's responses. Finishes when the driver has closed the connection.
    reader: AbortOnDropHandle<()>,
}

impl Link {
    /// Creates a link on which `from` sends to `address`. It uses TLS if it has a connector.
    pub fn new(from: Pid, address: SocketAddr, tls: Option<DriverConnector>) -> Self {
        Self { from, address, tls, connection: Mutex::default(), resets: watch::Sender::default() }
    }

    /// Returns a link with the same ends and a connection of its own.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        Self::new(self.from.clone(), self.address, self.tls.clone())
    }

    /// The sender of all messages.
    pub fn from(&self) -> &Pid {
        &self.from
    }

    /// The address of all receivers.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a channel that changes whenever the connection fails. Messages may then be lost although they
    /// were sent.
    pub fn resets(&self) -> watch::Receiver<()> {
        self.resets.subscribe()
    }

    /// Opens the connection, unless it is open.
    ///
    /// # Errors
    /// The driver does not accept the connection within 10 s.
    pub async fn connect(&self) -> io::Result<()> {
        let mut slot = self.connection.lock().await;
        *slot = Some(self.reuse_or_open(slot.take()).await?);
        Ok(())
    }

    /// Sends a message to `to`, which must be a process at the address of this link. Returns when the kernel
    /// has the message.
    ///
    /// # Errors
    /// The connection fails, or the driver does not read the message within 120 s. The next call opens a new
    /// connection.
    pub async fn send(&self, to: &Pid, message: impl Into<Message>) -> io::Result<()> {
        let request = message.into().to_request(&self.from, to.id());
        let mut slot = self.connection.lock().await;
        // The slot stays empty during the write. If the caller gives up, no other message continues a
        // half-written one.
        let mut connection = self.reuse_or_open(slot.take()).await?;
        let write = async {
            connection.writer.write_all(&request).await?;
            connection.writer.flush().await
        };
        timeout(WRITE_TIMEOUT, write).await??;
        *slot = Some(connection);
        Ok(())
    }

    /// Waits until the driver closes the connection. If this side closed it first, the driver's responses
    /// would cause a reset, at which it discards the messages that it has not read.
    pub async fn closed(&self) {
        if let Some(connection) = self.connection.lock().await.take() {
            drop(connection.reader.await);
        }
    }

    async fn reuse_or_open(&self, connection: Option<Connection>) -> io::Result<Connection> {
        if let Some(open) = connection.filter(|connection| !connection.reader.is_finished()) {
            return Ok(open);
        }
        let (mut reader, writer) = tokio::io::split(timeout(CONNECT_TIMEOUT, self.open()).await??);
        let resets = self.resets.clone();
        let reader = tokio::spawn(async move {
            if tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.is_err() {
                resets.send_replace(());
            }
        });
        Ok(Connection { writer, reader: AbortOnDropHandle::new(reader) })
    }

    async fn open(&self) -> io::Result<Stream> {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        sockopt::set_tcp_keepidle(&socket, KEEP_ALIVE_INTERVAL)?;
        sockopt::set_socket_keepalive(&socket, true)?;
        match &self.tls {
            Some(connector) => connector.connect(socket, self.address.ip()).await,
            None => Ok(Box::new(socket)),
        }
    }
}
