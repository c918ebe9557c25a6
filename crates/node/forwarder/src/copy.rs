//! Copies streams so that both ends see what they would see on a direct connection.

use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use mesarch_security::Stream;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    net::sockopt,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, split},
    net::TcpStream,
    time::{sleep, timeout},
};

/// The buffer of one direction grows from the first size to the second while reads fill it.
const BUFFER_BYTES: (usize, usize) = (1 << 10, 64 << 10);
/// Time without data after which a buffer returns to the first size.
const SHRINK_AFTER: Duration = Duration::from_secs(1);
/// Time for which the answer of a side that has stopped reading is still delivered.
const LAST_ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Time for which a socket that closes last waits for the other side.
const FIN_WITHIN: Duration = Duration::from_secs(2);
/// Interval between two checks of a half-closed connection.
const CLOSED_POLL: Duration = Duration::from_secs(5);
/// Idle time until the kernel tests a connection, and the interval of further tests. Only a side that has
/// lost the connection fails them.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(15));
/// Idle time until the kernel tests a connection between forwarders, and the interval of further tests.
const PEER_KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(5));
/// Number of failed tests that end a connection between forwarders, after 30 s in all.
const PEER_TESTS_MAX: u32 = 4;

/// A TCP connection that is reset unless it was shut down in order, also if this process is killed. The
/// receiver would otherwise take a truncated stream for a complete one. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Socket {
    stream: Arc<TcpStream>,
    /// Linux reports a reset only once. If a write gets it, a later read sees an ordinary end of the stream.
    write_error: Arc<OnceLock<io::ErrorKind>>,
    received: Arc<AtomicU64>,
    unanswered: Arc<AtomicU64>,
    /// See [`Socket::closing_last`].
    closes_last: bool,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, KEEP_ALIVE.0)?;
        sockopt::set_tcp_keepintvl(&stream, KEEP_ALIVE.1)?;
        Ok(Self {
            stream: Arc::new(stream),
            write_error: Arc::default(),
            received: Arc::default(),
            unanswered: Arc::default(),
            closes_last: false,
        })
    }

    /// A connection between two forwarders. It soon fails if it is idle and the other machine is dead.
    pub(crate) fn to_peer(stream: TcpStream) -> io::Result<Self> {
        let socket = Self::new(stream)?;
        sockopt::set_tcp_keepidle(&socket.stream, PEER_KEEP_ALIVE.0)?;
        sockopt::set_tcp_keepintvl(&socket.stream, PEER_KEEP_ALIVE.1)?;
        sockopt::set_tcp_keepcnt(&socket.stream, PEER_TESTS_MAX)?;
        Ok(socket)
    }

    /// Sends no FIN before the other side has, because TLS marks the end of the stream. The side that closes
    /// first keeps its port for a minute, which would limit all connections from one agent to another to
    /// about 470 per second.
    pub(crate) fn closing_last(self) -> Self {
        Self { closes_last: true, ..self }
    }

    /// The number of bytes that were read so far.
    pub(crate) fn received(&self) -> u64 {
        self.received.load(Relaxed)
    }

    /// The number of bytes that were written since the last read.
    pub(crate) fn unanswered(&self) -> u64 {
        self.unanswered.load(Relaxed)
    }

    /// Returns true if the other side reads more slowly than data arrives for it.
    pub(crate) fn is_congested(&self) -> bool {
        poll(&mut [PollFd::new(&self.stream, PollFlags::OUT)], Some(&Timespec::default())) == Ok(0)
    }

    /// Prepares the end of a connection whose streams have both ended.
    async fn finish(mut self) {
        if self.closes_last {
            let _ = timeout(FIN_WITHIN, self.read_u8()).await;
        }
    }

    /// Completes when the other side no longer has the connection. Reading shows that only until the end of
    /// the stream.
    async fn closed(&self) {
        loop {
            sleep(CLOSED_POLL).await;
            if self.stream.peer_addr().is_err() {
                return;
            }
        }
    }

    /// Repeats `operation` whenever the socket is `ready`, until it does not block.
    fn poll_io<T>(
        &self,
        cx: &mut Context<'_>,
        ready: fn(&TcpStream, &mut Context<'_>) -> Poll<io::Result<()>>,
        mut operation: impl FnMut(&TcpStream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            std::task::ready!(ready(&self.stream, cx))?;
            match operation(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    fn poll_send(
        &self,
        cx: &mut Context<'_>,
        write: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let count = |length: usize| {
            self.unanswered.fetch_add(length as u64, Relaxed);
            length
        };
        self.poll_io(cx, TcpStream::poll_write_ready, write).map_ok(count).map_err(|error| {
            // A broken pipe follows an orderly end of the other side's stream.
            if error.kind() != io::ErrorKind::BrokenPipe {
                self.write_error.get_or_init(|| error.kind());
            }
            error
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_io(cx, TcpStream::poll_read_ready, |stream| {
            match (stream.try_read_buf(buffer)?, self.write_error.get()) {
                (0, Some(kind)) => Err((*kind).into()),
                (length, _) => {
                    self.received.fetch_add(length as u64, Relaxed);
                    self.unanswered.store(0, Relaxed);
                    Ok(())
                }
            }
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |stream| stream.try_write(data))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |stream| stream.try_write_vectored(data))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        sockopt::set_socket_linger(&self.stream, None)?;
        if self.closes_last {
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(Ok(rustix::net::shutdown(&self.stream, rustix::net::Shutdown::Write)?))
    }
}

/// One side of a forwarded connection.
pub(crate) struct End {
    /// The socket, with TLS if it leads to another forwarder.
    pub(crate) stream: Stream,
    pub(crate) socket: Socket,
}

impl From<Socket> for End {
    fn from(socket: Socket) -> Self {
        Self { stream: Box::new(socket.clone()), socket }
    }
}

/// Copies in both directions, until both have ended or one has failed.
pub(crate) async fn copy_both(client: End, server: End) {
    let (from_client, to_client) = split(client.stream);
    let (from_server, to_server) = split(server.stream);
    let mut requests = pin!(copy(from_client, to_server));
    let mut responses = pin!(copy(from_server, to_client));
    // Dropping the streams passes a failure on. A side that has ended its stream may have closed the whole
    // connection, and the other side must not keep it for ever.
    let (rest, ended) = tokio::select! {
        result = &mut requests => (responses, result.map(|()| &client.socket)),
        result = &mut responses => (requests, result.map(|()| &server.socket)),
    };
    let Ok(ended) = ended else { return };
    tokio::select! {
        biased;
        result = rest => if result.is_ok() { server.socket.clone().finish().await },
        () = ended.closed() => {}
    }
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES.0);
    loop {
        buffer.clear();
        let length = if buffer.capacity() == BUFFER_BYTES.0 {
            from.read_buf(&mut buffer).await?
        } else if let Ok(read) = timeout(SHRINK_AFTER, from.read_buf(&mut buffer)).await {
            read?
        } else {
            buffer = Vec::with_capacity(BUFFER_BYTES.0);
            continue;
        };
        let passed = async {
            if length == 0 {
                return to.shutdown().await;
            }
            to.write_all(&buffer).await?;
            to.flush().await
        };
        match passed.await {
            Ok(()) if length == 0 => return Ok(()),
            Ok(()) => {}
            Err(error) => {
                // A server may refuse a request before it has read all of it.
                sleep(LAST_ANSWER_WITHIN).await;
                return Err(error);
            }
        }
        if length == buffer.capacity() && length < BUFFER_BYTES.1 {
            buffer = Vec::with_capacity(4 * length);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_read_sees_the_reset_that_a_write_has_got() {
        for (is_complete, expected) in [(false, Err(io::ErrorKind::ConnectionReset)), (true, Ok(4))] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut socket =
                Socket::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap()).unwrap();
            let mut other = Socket::new(listener.accept().await.unwrap().0).unwrap();
            other.write_all(b"data").await.unwrap();
            if is_complete {
                other.shutdown().await.unwrap();
            }
            drop(other);
            let write_until_it_fails = async { while socket.clone().write_u8(0).await.is_ok() {} };
            timeout(Duration::from_secs(60), write_until_it_fails).await.unwrap();
            assert_eq!(socket.read_to_end(&mut Vec::new()).await.map_err(|error| error.kind()), expected);
        }
    }
}
