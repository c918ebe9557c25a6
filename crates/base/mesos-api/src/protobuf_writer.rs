//! Protobuf encoder for messages whose parts are already encoded. It copies the parts instead of decoding and
//! encoding them again.
//!
//! Callers must write the fields in the order of their numbers, as prost does. Then the result equals prost's
//! encoding of the same message.

use mesarch_proto::wire::{Records, Value};
use prost::encoding::{self, WireType, encode_key, encode_varint, encoded_len_varint};

/// Writes the fields of a message to a buffer.
#[derive(Debug)]
pub struct Encoder<'a>(&'a mut Vec<u8>);

impl<'a> Encoder<'a> {
    /// Creates an encoder that appends to `out`.
    pub fn new(out: &'a mut Vec<u8>) -> Self {
        Self(out)
    }

    /// Writes a string, bytes, or an encoded message.
    pub fn bytes(&mut self, number: u32, bytes: &[u8]) {
        encode_key(number, WireType::LengthDelimited, self.0);
        encode_varint(bytes.len() as u64, self.0);
        self.0.extend_from_slice(bytes);
    }

    /// Same as [`bytes`](Self::bytes), but writes nothing for `None`.
    pub fn optional(&mut self, number: u32, bytes: Option<&[u8]>) {
        if let Some(bytes) = bytes {
            self.bytes(number, bytes);
        }
    }

    /// Writes an enum value, given by its number.
    pub fn symbol(&mut self, number: u32, symbol: i32) {
        encoding::int32::encode(number, &symbol, self.0);
    }

    /// Writes a double.
    pub fn double(&mut self, number: u32, value: f64) {
        encoding::double::encode(number, &value, self.0);
    }

    /// Writes a message that is not encoded yet.
    pub fn whole(&mut self, number: u32, message: &impl prost::Message) {
        encoding::message::encode(number, message, self.0);
    }

    /// Writes a nested message. `fields` writes its fields.
    pub fn message(&mut self, number: u32, fields: impl FnOnce(&mut Encoder<'_>)) {
        encode_key(number, WireType::LengthDelimited, self.0);
        with_length(self.0, |out| fields(&mut Encoder(out)));
    }

    /// Writes a nested message whose only field is a string with the number 1, such as an id.
    pub fn name(&mut self, number: u32, text: &str) {
        self.message(number, |named| named.bytes(1, text.as_bytes()));
    }

    /// Copies the fields of an encoded message, except for the field `left_out`.
    pub fn without(&mut self, encoded: &[u8], left_out: u32) {
        if Records::of(encoded).all(|(number, _)| number != left_out) {
            return self.0.extend_from_slice(encoded);
        }
        for (number, value) in Records::of(encoded).filter(|(number, _)| *number != left_out) {
            match value {
                Value::Varint(varint) => {
                    encode_key(number, WireType::Varint, self.0);
                    encode_varint(varint, self.0);
                }
                Value::Fixed64(bits) => encoding::fixed64::encode(number, &bits, self.0),
                Value::Fixed32(bits) => encoding::fixed32::encode(number, &bits, self.0),
                Value::Bytes(bytes) => self.bytes(number, bytes),
            }
        }
    }
}

/// Appends the output of `write`, preceded by its length. The length is known only afterwards: one byte is
/// reserved for it, and the output is moved if the length needs more.
pub(crate) fn with_length(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let place = out.len();
    out.push(0);
    write(out);
    let bytes = (out.len() - place - 1) as u64;
    if let Ok(short @ ..=0x7f) = u8::try_from(bytes) {
        out[place] = short;
        return;
    }
    let mut length = Vec::with_capacity(encoded_len_varint(bytes));
    encode_varint(bytes, &mut length);
    out.splice(place..=place, length);
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{AgentId, TaskId, TaskState, TaskStatus};
    use prost::Message;

    use super::*;

    fn status(id: &str) -> TaskStatus {
        TaskStatus {
            task_id: TaskId { value: id.into() },
            state: TaskState::TaskFailed as i32,
            data: None,
            agent_id: Some(AgentId { value: "a".into() }),
            timestamp: Some(0.25),
            uuid: Some(vec![1; 16].into()),
            ..TaskStatus::default()
        }
    }

    #[test]
    fn written_fields_equal_the_encoding_of_prost() {
        for id in ["", "short", &"long".repeat(50), &"longer".repeat(5000)] {
            let status = status(id);
            let mut out = vec![7];
            let mut encoder = Encoder::new(&mut out);
            encoder.name(1, id);
            encoder.symbol(2, status.state);
            encoder.whole(5, status.agent_id.as_ref().unwrap());
            encoder.double(6, 0.25);
            encoder.optional(7, None);
            encoder.optional(11, status.uuid.as_deref());
            assert_eq!(out[0], 7);
            assert_eq!(out[1..], status.encode_to_vec(), "{} bytes", id.len());
        }
    }

    #[test]
    fn a_field_can_be_removed_from_an_encoded_message() {
        let status = status("task");
        let with = TaskStatus { data: Some(vec![9; 200].into()), ..status.clone() };
        for message in [&status, &with] {
            let mut out = Vec::new();
            Encoder::new(&mut out).without(&message.encode_to_vec(), 3);
            assert_eq!(out, status.encode_to_vec());
        }
    }
}
