//! Accepted connections that break when the node stops.
//!
//! The graceful shutdown of the gRPC server waits until all connections are finished, but the idle connection
//! of a crash detector never finishes. When this node stops, the other masters must see every connection
//! break, as if the process had been killed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use mesarch_security::{Fingerprint, Stream};
use mesarch_telemetry::TrafficChannel;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use super::transport::Accepted;

/// Time for sending the last answers after the shutdown signal. Raft has already stopped then.
const DRAIN: Duration = Duration::from_millis(20);

/// A connection that another master has opened.
pub(super) struct Connection {
    stream: Stream,
    key: Option<Fingerprint>,
    ended: BoxFuture<'static, ()>,
}

impl Connection {
    /// The connection also breaks when its peer is not trusted any more.
    pub(super) fn new(Accepted { stream, key, distrusted }: Accepted, stop: CancellationToken) -> Self {
        let ended = Box::pin(async move {
            stop.run_until_cancelled(distrusted).await;
            tokio::time::sleep(DRAIN).await;
        });
        Self { stream: Box::new(TrafficChannel::Raft.meter(stream)), key, ended }
    }
}

impl Connected for Connection {
    type ConnectInfo = Option<Fingerprint>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.key
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Poll the shutdown even if there is data to read: only a polled future can wake an idle connection
        // later.
        if self.ended.as_mut().poll(context).is_ready() {
            self.ended = Box::pin(std::future::ready(()));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

// The test uses the kernel's TCP.
#[cfg(all(test, not(feature = "turmoil")))]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn an_idle_connection_closes_when_the_node_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut idle = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stop = CancellationToken::new();
        let mut accepted = Connection::new(
            Accepted::without_key(Box::new(listener.accept().await.unwrap().0)),
            stop.clone(),
        );
        let reading = tokio::spawn(async move { accepted.read(&mut [0; 8]).await });
        stop.cancel();
        assert_eq!(reading.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert_eq!(idle.read(&mut [0; 8]).await.unwrap(), 0);
    }
}
