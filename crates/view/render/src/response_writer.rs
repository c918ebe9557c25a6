//! Writer for rendered responses: collects bytes into chunks and compresses them if the client accepts gzip.

use std::{
    io::{self, Write},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use crate::{
    chunk_stream::{NoReaders, Writer},
    fragment_cache::FragmentCache,
    gzip::{CompressedFragment, Gzip},
};

/// Minimum size of a chunk, in bytes.
pub(crate) const PIECE_BYTES: usize = 128 * 1024;
/// Minimum size of a compressed response, in bytes, as in Mesos.
const COMPRESSED_BYTES_MIN: usize = 1024;

/// A fragment that several responses share, plain or compressed.
pub(crate) enum EncodedFragment {
    Plain(Bytes),
    CompressedFragment(CompressedFragment),
}

/// Receives a response while it is rendered. Writing fails after all readers are gone.
pub(crate) struct ResponseWriter {
    buffer: Vec<u8>,
    encoder: Option<Gzip>,
    wants_gzip: bool,
    /// Set before the first chunk is sent.
    is_compressed: Arc<OnceLock<bool>>,
    writer: Writer,
    /// Called before each chunk is sent.
    passed: Box<dyn FnMut()>,
    fragments: Arc<FragmentCache>,
}

impl ResponseWriter {
    pub(crate) fn new(
        writer: Writer,
        wants_gzip: bool,
        is_compressed: Arc<OnceLock<bool>>,
        passed: Box<dyn FnMut()>,
        fragments: Arc<FragmentCache>,
    ) -> Self {
        // The last write can exceed the chunk size, so reserve some more space.
        let buffer = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 8);
        Self { buffer, encoder: None, wants_gzip, is_compressed, writer, passed, fragments }
    }

    /// Takes the contents of `bytes`, for renderers with their own buffer. Returns false if the renderer
    /// should stop.
    pub(crate) fn take(&mut self, bytes: &mut Vec<u8>) -> bool {
        if self.buffer.is_empty() {
            std::mem::swap(&mut self.buffer, bytes);
        } else {
            self.buffer.append(bytes);
        }
        self.buffer.len() < PIECE_BYTES || self.spill().is_ok()
    }

    /// Returns the cache of fragments from earlier responses.
    pub(crate) fn fragments(&self) -> Arc<FragmentCache> {
        self.fragments.clone()
    }

    /// Returns true if fragments must be compressed.
    pub(crate) fn compresses(&self) -> bool {
        self.wants_gzip
    }

    /// Creates a fragment for [`put`](Self::put). Other responses with the same compression can use it too.
    pub(crate) fn part(&self, text: Vec<u8>) -> io::Result<EncodedFragment> {
        Ok(if self.wants_gzip {
            EncodedFragment::CompressedFragment(CompressedFragment::of(&text)?)
        } else {
            EncodedFragment::Plain(text.into())
        })
    }

    /// Writes a fragment without copying its text. A response that contains fragments is long enough to be
    /// compressed.
    pub(crate) fn put(&mut self, part: &EncodedFragment) -> io::Result<()> {
        self.spill()?;
        match (part, &mut self.encoder) {
            (EncodedFragment::CompressedFragment(part), Some(encoder)) => {
                encoder.put(part)?;
                self.push_compressed()
            }
            (EncodedFragment::Plain(text), None) => self.push(text.clone()),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the compression of the fragment differs from that of the response",
            )),
        }
    }

    /// Sends the buffered bytes.
    fn spill(&mut self) -> io::Result<()> {
        self.decide(true);
        if self.buffer.is_empty() {
            return Ok(());
        }
        if let Some(encoder) = &mut self.encoder {
            encoder.write(&self.buffer)?;
            self.buffer.clear();
            return self.push_compressed();
        }
        let piece = if self.buffer.len() < self.buffer.capacity() / 2 {
            // Copy short chunks, so that a chunk that waits for a slow reader uses no more memory than
            // necessary.
            let piece = Bytes::copy_from_slice(&self.buffer);
            self.buffer.clear();
            piece
        } else {
            let empty = Vec::with_capacity(self.buffer.capacity());
            std::mem::replace(&mut self.buffer, empty).into()
        };
        self.push(piece)
    }

    /// Sends the compressed bytes if they fill a chunk.
    fn push_compressed(&mut self) -> io::Result<()> {
        let out = self.encoder.as_mut().map(Gzip::out).filter(|out| out.len() >= PIECE_BYTES);
        match out.map(std::mem::take) {
            Some(piece) => self.push(piece.into()),
            // The chunk is not full yet. Still stop if all readers are gone.
            None if self.writer.is_wanted() => Ok(()),
            None => Err(unread()),
        }
    }

    fn push(&mut self, piece: Bytes) -> io::Result<()> {
        (self.passed)();
        self.writer.push(piece).map_err(|_| unread())
    }

    /// Decides once whether the response is compressed.
    fn decide(&mut self, is_long: bool) {
        let wants_gzip = self.wants_gzip && is_long;
        if self.is_compressed.set(wants_gzip).is_ok() && wants_gzip {
            self.encoder = Some(Gzip::new());
        }
    }

    /// Finishes the response.
    pub(crate) fn end(mut self) -> io::Result<()> {
        self.decide(self.buffer.len() >= COMPRESSED_BYTES_MIN);
        let last = match self.encoder {
            Some(mut encoder) => {
                encoder.write(&self.buffer)?;
                encoder.end()?
            }
            None => self.buffer,
        };
        self.writer.end(last.into());
        Ok(())
    }
}

fn unread() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, NoReaders)
}

impl Write for ResponseWriter {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes)?;
        Ok(bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= PIECE_BYTES { self.spill() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use crate::chunk_stream::{self, chunk_stream};

    /// Creates a sink and a reader for it.
    pub(crate) fn sink(
        wants_gzip: bool,
        fragments: Arc<FragmentCache>,
    ) -> (ResponseWriter, chunk_stream::Reader) {
        let (writer, start) = chunk_stream();
        let sink = ResponseWriter::new(writer, wants_gzip, Arc::default(), Box::new(|| ()), fragments);
        (sink, start.reader().unwrap())
    }

    /// Creates a sink whose reader is gone.
    pub(crate) fn unread() -> ResponseWriter {
        let (writer, _) = sink(false, Arc::default());
        writer
    }

    /// Reads all chunks of a complete response.
    pub(crate) async fn read(mut reader: chunk_stream::Reader) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        while let Some(piece) = reader.next().await {
            pieces.push(piece.unwrap());
        }
        pieces
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::{
        testing::{read, sink},
        *,
    };

    #[tokio::test]
    async fn responses_are_chunked_and_compressed_if_requested_and_long() {
        for (bytes, wants_gzip, expect) in [
            (0, true, false),
            (COMPRESSED_BYTES_MIN - 1, true, false),
            (COMPRESSED_BYTES_MIN, true, true),
            (COMPRESSED_BYTES_MIN, false, false),
            (5 * PIECE_BYTES, true, true),
            (5 * PIECE_BYTES + 7, false, false),
        ] {
            let (mut sink, reader) = sink(wants_gzip, Arc::default());
            let is_compressed = sink.is_compressed.clone();
            let text: Vec<u8> = (0..bytes).map(|at| (at * at % 251) as u8).collect();
            for part in text.chunks(1000) {
                sink.write_all(part).unwrap();
            }
            sink.end().unwrap();
            let pieces = read(reader).await;
            assert_eq!(is_compressed.get(), Some(&expect), "{bytes} bytes");
            assert!(pieces.iter().all(|piece| piece.len() < PIECE_BYTES * 2), "{bytes} bytes");
            let mut all = pieces.concat();
            if expect {
                let mut plain = Vec::new();
                flate2::read::GzDecoder::new(&all[..]).read_to_end(&mut plain).unwrap();
                all = plain;
            }
            assert!(all == text, "{bytes} bytes");
        }
    }

    #[test]
    fn rendering_stops_when_the_reader_is_gone() {
        for wants_gzip in [false, true] {
            let (mut sink, reader) = sink(wants_gzip, Arc::default());
            drop(reader);
            let mut written = 0;
            while sink.write_all(&[0; 1000]).is_ok() {
                written += 1000;
            }
            assert!(written < PIECE_BYTES, "{written}");
        }
    }
}
