//! Encodes and decodes all API messages, as JSON or protobuf.

use std::any::TypeId;

use bytes::Bytes;
use mesarch_proto::json::Json;
use mesarch_proto::mesos::v1::scheduler;
use mesarch_proto::required::Required;

use crate::content_type::ContentType;
use crate::{json, required};

/// A `mesos.v1` message that can be a request body, a response body or a record.
pub trait ApiMessage: prost::Message + Default + Json + Required + 'static {}

impl<T: prost::Message + Default + Json + Required + 'static> ApiMessage for T {}

/// Reasons why bytes are not a valid message. The text is sent to the client, so it describes only the
/// client's request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The text is not valid JSON or does not match the message. Starts with the path of the field, if there
    /// is one.
    #[error("{0}")]
    Json(String),
    /// A required field is missing in a protobuf message, or the bytes are damaged.
    #[error(transparent)]
    Required(#[from] required::RequiredError),
    /// The bytes are not a valid protobuf encoding of the message.
    #[error("{0}")]
    Protobuf(String),
}

/// Maximum memory for the lists in a call of a scheduler, in bytes. An ACCEPT can have tens of thousands of
/// tasks.
const SCHEDULER_MEMORY_MAX: usize = 512 << 20;
/// Maximum memory for the lists in any other call, in a task and in an executor, in bytes.
pub const MEMORY_MAX: usize = 64 << 20;
/// Maximum memory for the lists in a status update, in bytes. Updates are stored, and decoded again for
/// responses.
const STATUS_MEMORY_MAX: usize = 4 << 20;
/// Maximum memory for lists, per encoded byte. The smallest valid launch needs less than half of it.
const MEMORY_PER_BYTE: usize = 768;

/// Decodes a message. The caller must limit the size of `bytes`. Lists have a memory limit in all messages
/// that come from clients or agents.
pub fn decode<T: ApiMessage>(content_type: ContentType, bytes: &[u8]) -> Result<T, DecodeError> {
    let bytes_max = match T::ROOT {
        "call" => {
            let is_of_scheduler = TypeId::of::<T>() == TypeId::of::<scheduler::Call>();
            call_memory_max(bytes, if is_of_scheduler { SCHEDULER_MEMORY_MAX } else { MEMORY_MAX })
        }
        "task_info" | "executor_info" | "agent_info" | "operation" => MEMORY_MAX,
        "task_status" | "operation_status" => STATUS_MEMORY_MAX,
        _ => usize::MAX,
    };

    mesarch_proto::budget::within(bytes_max, || match content_type {
        ContentType::Json => json::decode(bytes),
        ContentType::Protobuf => decode_protobuf(bytes),
    })
}

/// Decodes a message of a native driver, with the memory limit of a scheduler's call.
pub fn decode_call<T: prost::Message + Default + Required>(bytes: &[u8]) -> Result<T, DecodeError> {
    mesarch_proto::budget::within(call_memory_max(bytes, SCHEDULER_MEMORY_MAX), || decode_protobuf(bytes))
}

fn call_memory_max(bytes: &[u8], max: usize) -> usize {
    bytes.len().max(1024).saturating_mul(MEMORY_PER_BYTE).min(max)
}

fn decode_protobuf<T: prost::Message + Default + Required>(bytes: &[u8]) -> Result<T, DecodeError> {
    required::check::<T>(bytes)?;
    T::decode(bytes).map_err(|error| DecodeError::Protobuf(error.to_string()))
}

/// Encodes a message. JSON is written as a single line of ASCII characters.
pub fn encode<T: ApiMessage>(content_type: ContentType, message: &T) -> Bytes {
    match content_type {
        ContentType::Json => json::encode(message),
        ContentType::Protobuf => {
            let mut bytes = message.encode_to_vec();
            required::complete::<T>(&mut bytes, 0);
            bytes.into()
        }
    }
}

/// Same as [`encode`], but appends to `out`.
pub fn append<T: ApiMessage>(content_type: ContentType, message: &T, out: &mut Vec<u8>) {
    match content_type {
        ContentType::Json => message.write_json(out),
        ContentType::Protobuf => {
            let start = out.len();
            message.encode(out).expect("a Vec takes everything");
            required::complete::<T>(out, start);
        }
    }
}

#[cfg(test)]
mod tests;
