//! A minimal HTTP/1.1 client. It shares the machine with the measured masters, so it must use little CPU
//! time.
//!
//! Requests are prepared bytes. Of a response, the client only parses the status and the length.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Maximum size of a response head.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Initial buffer size. It is small, because some benchmarks open a thousand connections per second.
const SHORT_BYTES: usize = 2 * HEAD_BYTES_MAX;
/// Buffer size for long responses.
const PIECE_BYTES: usize = 256 * 1024;

/// Timeout for a timed response.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Connection {
    stream: mesarch_security::Stream,
    buffer: Vec<u8>,
    /// Range of the buffer that was read but not parsed.
    unseen: Range<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// Size of the body as transferred, after compression.
    pub(crate) bytes: usize,
}

/// Length of a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Length {
    Known(usize),
    Chunked,
}

impl Connection {
    /// Connects to `host:port`.
    pub(crate) async fn open(address: &str) -> anyhow::Result<Self> {
        let connector = crate::security::access().connector(mesarch_client::MachineRole::Master);
        let (stream, _) =
            connector.connect(address).await.with_context(|| format!("no connection to {address}"))?;
        Ok(Self { stream, buffer: vec![0; SHORT_BYTES], unseen: 0..0 })
    }

    /// Sends a request and reads the complete response.
    ///
    /// # Errors
    /// If the connection ends early, or if the response uses an unsupported feature.
    pub(crate) async fn ask(&mut self, request: &[u8]) -> anyhow::Result<Answer> {
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        let head_end = self.head().await?;
        let (status, length) = read_head(&self.unseen()[..head_end])?;
        self.unseen.start += head_end;
        let bytes = match length {
            Length::Known(bytes) => self.skip(bytes).await.map(|()| bytes)?,
            Length::Chunked => self.chunks().await?,
        };
        Ok(Answer { status, bytes })
    }

    /// Same as [`Self::ask`], but also returns the duration.
    pub(crate) async fn timed(&mut self, request: &[u8]) -> anyhow::Result<(Answer, Duration)> {
        let began = Instant::now();
        let answer = tokio::time::timeout(ANSWER_WITHIN, self.ask(request)).await;
        Ok((answer.context("no answer in time")??, began.elapsed()))
    }

    fn unseen(&self) -> &[u8] {
        &self.buffer[self.unseen.clone()]
    }

    /// Reads until the response head is complete, and returns its length.
    async fn head(&mut self) -> anyhow::Result<usize> {
        loop {
            if let Some(end) = find(self.unseen(), b"\r\n\r\n") {
                return Ok(end + 4);
            }
            if self.unseen.len() > HEAD_BYTES_MAX {
                bail!("the head of a response does not end");
            }
            self.more().await?;
        }
    }

    /// Reads more data. The unparsed rest, usually a few bytes, moves to the start of the buffer.
    async fn more(&mut self) -> anyhow::Result<()> {
        self.buffer.copy_within(self.unseen.clone(), 0);
        self.unseen = 0..self.unseen.len();
        let read = self.stream.read(&mut self.buffer[self.unseen.end..]).await?;
        if read == 0 {
            bail!("the connection ended in the middle of a response");
        }
        self.unseen.end += read;
        Ok(())
    }

    /// Reads and discards `bytes` bytes.
    async fn skip(&mut self, mut bytes: usize) -> anyhow::Result<()> {
        while bytes > self.unseen.len() {
            bytes -= self.unseen.len();
            self.unseen = 0..0;
            if bytes > SHORT_BYTES {
                self.buffer.resize(PIECE_BYTES, 0);
            }
            self.more().await?;
        }
        self.unseen.start += bytes;
        Ok(())
    }

    /// Reads all chunks of a body and returns their total length.
    async fn chunks(&mut self) -> anyhow::Result<usize> {
        let mut sum = 0;
        loop {
            let end = loop {
                match find(self.unseen(), b"\r\n") {
                    Some(end) => break end,
                    None => self.more().await?,
                }
            };
            let digits = std::str::from_utf8(&self.unseen()[..end])?;
            let bytes = usize::from_str_radix(digits.trim(), 16).context("a chunk without a length")?;
            self.unseen.start += end + 2;
            self.skip(bytes + 2).await?;
            if bytes == 0 {
                return Ok(sum);
            }
            sum += bytes;
        }
    }
}

/// Parses the status and the length of the body.
fn read_head(head: &[u8]) -> anyhow::Result<(u16, Length)> {
    let head = std::str::from_utf8(head)?;
    let status =
        head.get(9..12).and_then(|digits| digits.parse().ok()).context("a response without a status")?;
    let mut length = Length::Known(0);
    for line in head.lines() {
        let Some((name, value)) = line.split_once(':') else { continue };
        if name.eq_ignore_ascii_case("content-length") {
            length = Length::Known(value.trim().parse().context("a content-length that is not a number")?);
        } else if name.eq_ignore_ascii_case("transfer-encoding") {
            length = Length::Chunked;
        }
    }
    Ok((status, length))
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|window| window == wanted)
}

/// Builds a GET request. `headers` contains additional header lines, each with its line ending.
pub(crate) fn get(host: &str, path: &str, headers: &str) -> Vec<u8> {
    let credential = crate::security::header_line();
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{credential}{headers}\r\n").into_bytes()
}

/// Builds a POST request. `headers` has the same format as for [`get`].
pub(crate) fn post(host: &str, path: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let credential = crate::security::header_line();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n{credential}{headers}\r\n"
    );
    [head.as_bytes(), body].concat()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn responses_end_at_their_length_or_last_chunk() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let known = "HTTP/1.1 202 Accepted\r\nContent-Length: 3\r\n\r\nabc";
            let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\na\r\n0123456789\r\n0\r\n\r\n";
            let empty = "HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n";
            // All responses are sent at once, so the rest of a read belongs to the next response.
            stream.write_all([known, chunked, empty].concat().as_bytes()).await.unwrap();
            let mut asked = Vec::new();
            stream.read_to_end(&mut asked).await.unwrap();
            asked
        });
        let mut connection = Connection::open(&address).await.unwrap();
        let request = get(&address, "/", "");
        for expect in [(202, 3), (200, 13), (503, 0)] {
            let answer = connection.ask(&request).await.unwrap();
            assert_eq!((answer.status, answer.bytes), expect);
        }
        drop(connection);
        assert_eq!(server.await.unwrap(), request.repeat(3));
    }
}
