//! JSON encoding of messages. `mesarch_proto::json` describes the mapping.

use bytes::Bytes;
use mesarch_proto::json::Json;

use crate::codec::DecodeError;

/// Decodes a message. Fails if other text follows the message.
pub fn decode<T: Json>(text: &[u8]) -> Result<T, DecodeError> {
    T::from_json(text).map_err(|error| DecodeError::Json(describe(T::ROOT, &error.to_string())))
}

/// Adds the name of the root message to an error: `.kill.task_id: …` becomes `call.kill.task_id: …`.
fn describe(root: &str, error: &str) -> String {
    let separator = if error.starts_with('.') { "" } else { ": " };
    format!("{root}{separator}{error}")
}

/// Encodes a message.
pub fn encode<T: Json>(message: &T) -> Bytes {
    to_json_line(message).into()
}

/// Encodes a message as a single line without a line end. The line is pure ASCII (other characters become
/// `\uXXXX`), so that its length is correct also for clients that count characters instead of bytes.
pub fn to_json_line<T: Json>(message: &T) -> Vec<u8> {
    /// Large enough for most events and all small responses.
    const USUAL_BYTES: usize = 512;
    let mut line = Vec::with_capacity(USUAL_BYTES);
    message.write_json(&mut line);
    line
}
