//! RecordIO: a stream of records in the format `<decimal length>\n<bytes>`, without separators.

use bytes::{Buf, Bytes, BytesMut};

use crate::codec::{ApiMessage, append};
use crate::content_type::ContentType;

/// Default maximum size of a record and of a request body, in bytes.
pub const RECORD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum size of an event that a client accepts, in bytes. An event can contain the data of a complete
/// call. JSON may need up to six characters for a byte of the call, and adds field names.
pub const EVENT_BYTES_MAX: usize = 8 * RECORD_BYTES_MAX;

/// Maximum number of digits in a record length.
const HEADER_DIGITS_MAX: usize = 20;

/// Initial buffer size, in bytes. Large enough for most events, and small enough for the allocator's fast
/// path.
const USUAL_BYTES: usize = 1024;

/// Encodes a record. The caller must send the result as one HTTP chunk, because some clients expect exactly
/// one record per chunk.
pub fn encode(record: &[u8]) -> Bytes {
    let header = record.len().to_string();
    let mut frame = Vec::with_capacity(header.len() + 1 + record.len());
    frame.extend_from_slice(header.as_bytes());
    frame.push(b'\n');
    frame.extend_from_slice(record);
    frame.into()
}

/// Encodes a message as a record. The result uses no more memory than its size.
pub fn encode_message<T: ApiMessage>(content_type: ContentType, message: &T) -> Bytes {
    // Reserve space for the length, which is known only after the message is encoded.
    let room = HEADER_DIGITS_MAX + 1;
    let mut frame = Vec::with_capacity(USUAL_BYTES);
    frame.resize(room, b'\n');
    append(content_type, message, &mut frame);
    let header = (frame.len() - room).to_string();
    let start = room - 1 - header.len();
    frame[start..room - 1].copy_from_slice(header.as_bytes());
    Bytes::copy_from_slice(&frame[start..])
}

/// Reasons why a stream cannot be decoded. After an error, all later calls return the same error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The length of a record is not a decimal number.
    #[error("the length of a record is not a decimal number")]
    BadLength,
    /// The record exceeds the decoder's limit.
    #[error("a record of {length} bytes is longer than the limit of {max}")]
    TooLong {
        /// Length of the record according to its header, in bytes.
        length: u64,
        /// The limit, in bytes.
        max: usize,
    },
    /// The stream ended in the middle of a record.
    #[error("the stream ended inside a record")]
    CutOff,
}

/// Decodes a stream from chunks of any size.
///
/// The decoder buffers one incomplete record and all records that were not taken yet. Call
/// [`next_record`](Self::next_record) after each push until it returns `None`.
#[derive(Debug)]
pub struct Decoder {
    buffer: BytesMut,
    /// Length of the current record, if its header was read.
    record_bytes: Option<usize>,
    record_bytes_max: usize,
    failed: Option<RecordError>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new(RECORD_BYTES_MAX)
    }
}

impl Decoder {
    /// Creates a decoder. `record_bytes_max` is the maximum size of a record, in bytes.
    pub fn new(record_bytes_max: usize) -> Self {
        Self { buffer: BytesMut::new(), record_bytes: None, record_bytes_max, failed: None }
    }

    /// Adds the next chunk of the stream.
    pub fn push(&mut self, chunk: &[u8]) {
        if self.failed.is_none() {
            self.buffer.extend_from_slice(chunk);
        }
    }

    /// Returns the next complete record, or `None` if more chunks are needed.
    pub fn next_record(&mut self) -> Result<Option<Bytes>, RecordError> {
        match self.failed {
            Some(error) => Err(error),
            None => self.advance().inspect_err(|error| self.fail(*error)),
        }
    }

    /// Checks the end of the stream. Fails if the stream ended in the middle of a record.
    pub fn finish(&self) -> Result<(), RecordError> {
        match self.failed {
            Some(error) => Err(error),
            None if self.buffer.is_empty() && self.record_bytes.is_none() => Ok(()),
            None => Err(RecordError::CutOff),
        }
    }

    fn fail(&mut self, error: RecordError) {
        self.failed = Some(error);
        self.buffer = BytesMut::new();
    }

    fn advance(&mut self) -> Result<Option<Bytes>, RecordError> {
        if self.record_bytes.is_none() {
            self.record_bytes = self.header()?;
        }
        match self.record_bytes {
            Some(length) if self.buffer.len() >= length => {
                self.record_bytes = None;
                Ok(Some(self.buffer.split_to(length).freeze()))
            }
            _ => Ok(None),
        }
    }

    fn header(&mut self) -> Result<Option<usize>, RecordError> {
        let visible = &self.buffer[..self.buffer.len().min(HEADER_DIGITS_MAX + 1)];
        let digits = visible.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let length = match visible.get(digits) {
            Some(b'\n') if digits > 0 => number(&visible[..digits])?,
            None if digits <= HEADER_DIGITS_MAX => return Ok(None),
            _ => return Err(RecordError::BadLength),
        };
        self.buffer.advance(digits + 1);
        match usize::try_from(length) {
            Ok(fits) if fits <= self.record_bytes_max => Ok(Some(fits)),
            _ => Err(RecordError::TooLong { length, max: self.record_bytes_max }),
        }
    }
}

fn number(digits: &[u8]) -> Result<u64, RecordError> {
    let text = std::str::from_utf8(digits).map_err(|_| RecordError::BadLength)?;
    text.parse().map_err(|_| RecordError::BadLength)
}

#[cfg(test)]
mod tests;
