//! Tells HTTP/2 connections from HTTP/1 connections.
//!
//! hyper can do this by itself, but it does not report its choice. The [cost of input](crate::input_cost)
//! depends on the version, so the server decides once, for both.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// First bytes of an HTTP/2 connection (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The major version of HTTP on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
}

/// Reads from a new connection until its version is clear. The returned stream repeats these bytes.
///
/// Every connection that does not begin with [`PREFACE`] counts as HTTP/1. The caller must set a deadline.
pub(crate) async fn detect<S: AsyncRead + Unpin>(mut stream: S) -> io::Result<(HttpVersion, Rewound<S>)> {
    let mut start = [0; PREFACE.len()];
    let mut length = 0;
    while length < PREFACE.len() && PREFACE.starts_with(&start[..length]) {
        let count = stream.read(&mut start[length..]).await?;
        if count == 0 {
            break;
        }
        length += count;
    }

    let start = Bytes::copy_from_slice(&start[..length]);
    let version = if start == PREFACE { HttpVersion::Http2 } else { HttpVersion::Http1 };
    Ok((version, Rewound { start, stream }))
}

/// A stream that first returns the bytes that [`detect`] has read.
pub(crate) struct Rewound<S> {
    start: Bytes,
    stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for Rewound<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.start.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }

        let count = self.start.len().min(buffer.remaining());
        buffer.put_slice(&self.start.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Rewound<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_exact_preface_is_http2_however_it_is_split() {
        let cases = [
            ([PREFACE, b"frames"].concat(), HttpVersion::Http2),
            ([b"\r\n", PREFACE].concat(), HttpVersion::Http1),
            (PREFACE[..PREFACE.len() - 1].to_vec(), HttpVersion::Http1),
            (b"POST / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(), HttpVersion::Http1),
            (Vec::new(), HttpVersion::Http1),
        ];
        for (input, expected) in cases {
            for position in 0..=input.len() {
                let (first, second) = input.split_at(position);
                let (version, mut stream) = detect(first.chain(second)).await.unwrap();
                let mut output = Vec::new();
                stream.read_to_end(&mut output).await.unwrap();

                assert_eq!(version, expected, "{}, split at {position}", input.escape_ascii());
                assert_eq!(output, input);
            }
        }
    }
}
