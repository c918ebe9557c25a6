//! Lets a connection outlast its client until the server has handled the client's last
//! [messages](crate::EndpointAccess::Message).
//!
//! A sender of messages waits for no response, and may exit right after its last one. hyper would then drop
//! the request in progress at the end of the input, and all pipelined requests at the first response that it
//! cannot write.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Tracks the newest request of an HTTP/1 connection.
#[derive(Debug, Default)]
pub(crate) struct NewestRequest {
    is_message: AtomicBool,
    is_unhandled_message: AtomicBool,
    /// Waits to report the end of the input.
    reader: AtomicWaker,
}

/// Hides the end of the input until it is dropped.
pub(crate) struct MessageGuard(Arc<NewestRequest>);

impl NewestRequest {
    /// Records the start of a request. The handler of a message must keep the result.
    pub(crate) fn begin(self: &Arc<Self>, is_message: bool) -> Option<MessageGuard> {
        self.is_message.store(is_message, Relaxed);
        self.is_unhandled_message.store(is_message, Relaxed);
        is_message.then(|| MessageGuard(self.clone()))
    }
}

impl Drop for MessageGuard {
    fn drop(&mut self) {
        self.0.is_unhandled_message.store(false, Relaxed);
        self.0.reader.wake();
    }
}

/// A stream that reports no failure while a message is handled, and discards responses to messages that it
/// cannot write.
pub(crate) struct MessageStream<S> {
    pub(crate) stream: S,
    pub(crate) newest: Arc<NewestRequest>,
}

impl<S> MessageStream<S> {
    fn unless_for_message<T>(&self, written: io::Result<T>, discarded: T) -> Poll<io::Result<T>> {
        let is_ignored = written.is_err() && self.newest.is_message.load(Relaxed);
        Poll::Ready(if is_ignored { Ok(discarded) } else { written })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MessageStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if buffer.filled().len() == before && self.newest.is_unhandled_message.load(Relaxed) {
            // The handler runs in this task, so it cannot end between the check and this line.
            self.newest.reader.register(context.waker());
            return Poll::Pending;
        }

        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MessageStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, data));
        self.unless_for_message(written, data.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, parts));
        self.unless_for_message(written, parts.iter().map(|part| part.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(context));
        self.unless_for_message(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
