//! Reads and edits encoded protobuf messages field by field.

use prost::encoding::{self, WireType};

/// Value of a field. Groups are not supported, because our messages have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// An integer, a boolean or an enum value.
    Varint(u64),
    /// The bits of a double or of a 64-bit fixed-size integer.
    Fixed64(u64),
    /// A string, bytes or a nested message.
    Bytes(&'a [u8]),
    /// A 32-bit fixed-size value.
    Fixed32(u32),
}

impl<'a> Value<'a> {
    /// Returns the content of a length-delimited field, or `None` for other fields.
    pub fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Varint(_) | Self::Fixed64(_) | Self::Fixed32(_) => None,
        }
    }
}

/// Error for bytes that are not valid protobuf, are incomplete or contain a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed protobuf message")]
pub struct Malformed;

/// Iterates over the fields of an encoded message, in their order. Ends at the first invalid field.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a>(&'a [u8]);

impl<'a> Records<'a> {
    /// Creates an iterator over the fields of `message`.
    pub fn of(message: &'a [u8]) -> Self {
        Self(message)
    }
}

impl<'a> Iterator for Records<'a> {
    /// Field number and value.
    type Item = (u32, Value<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        record(&mut self.0).ok()
    }
}

/// Removes the first field from `bytes` and returns its number and value.
///
/// # Errors
/// Returns [`Malformed`] if the field is invalid or `bytes` is empty.
#[inline]
pub fn record<'a>(bytes: &mut &'a [u8]) -> Result<(u32, Value<'a>), Malformed> {
    let key = varint(bytes)?;
    let number = u32::try_from(key >> 3).map_err(|_| Malformed)?;
    let value = match key & 7 {
        0 => Value::Varint(varint(bytes)?),
        1 => Value::Fixed64(u64::from_le_bytes(fixed(bytes)?)),
        2 => {
            let length = usize::try_from(varint(bytes)?).map_err(|_| Malformed)?;
            let (taken, rest) = bytes.split_at_checked(length).ok_or(Malformed)?;
            *bytes = rest;
            Value::Bytes(taken)
        }
        5 => Value::Fixed32(u32::from_le_bytes(fixed(bytes)?)),
        _ => return Err(Malformed),
    };
    if number == 0 { Err(Malformed) } else { Ok((number, value)) }
}

/// Removes a field from an encoded message. `path` contains the field numbers from the outermost message to
/// the removed field.
///
/// Returns `None` if the field does not exist or the message is invalid. All other bytes stay unchanged,
/// including fields that this version does not know.
pub fn without(message: &[u8], path: &[u32]) -> Option<Vec<u8>> {
    let (first, inner_path) = path.split_first()?;
    let mut shortened: Option<Vec<u8>> = None;
    let mut rest = message;
    while !rest.is_empty() {
        let begin = message.len() - rest.len();
        let (number, value) = record(&mut rest).ok()?;
        let end = message.len() - rest.len();
        // Replacement for the field's bytes, or `None` if the field stays unchanged.
        let replacement = match value.bytes().filter(|_| number == *first) {
            Some(_) if inner_path.is_empty() => Some(Vec::new()),
            Some(inner) => without(inner, inner_path).map(|inner| {
                let mut record = Vec::with_capacity(inner.len() + 16);
                encoding::bytes::encode(number, &inner, &mut record);
                record
            }),
            None => None,
        };
        match (replacement, &mut shortened) {
            (Some(record), out) => out.get_or_insert_with(|| message[..begin].to_vec()).extend(record),
            (None, Some(out)) => out.extend_from_slice(&message[begin..end]),
            (None, None) => {}
        }
    }
    shortened
}

/// Returns an encoded message with only the given fields. If the message is invalid, the fields after the
/// invalid one are missing.
pub fn only(message: &[u8], fields: &[u32]) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut rest = message;
    while !rest.is_empty() {
        let begin = message.len() - rest.len();
        let Ok((field, _)) = record(&mut rest) else { break };
        if fields.contains(&field) {
            kept.extend_from_slice(&message[begin..message.len() - rest.len()]);
        }
    }
    kept
}

/// Sets a field of an encoded message. `message` must have its fields in ascending order, as encoders write
/// them, and the result has them in this order as well.
///
/// Returns `None` if the message is invalid. All other bytes stay unchanged, including fields that this
/// version does not know.
pub fn with(message: &[u8], field: u32, value: Value<'_>) -> Option<Vec<u8>> {
    let mut changed = Vec::with_capacity(message.len() + 16);
    let mut value = Some(value);
    let mut rest = message;
    while !rest.is_empty() {
        let begin = message.len() - rest.len();
        let (number, _) = record(&mut rest).ok()?;
        if number > field
            && let Some(value) = value.take()
        {
            put(field, value, &mut changed);
        }
        if number != field {
            changed.extend_from_slice(&message[begin..message.len() - rest.len()]);
        }
    }
    if let Some(value) = value {
        put(field, value, &mut changed);
    }
    Some(changed)
}

fn put(field: u32, value: Value<'_>, out: &mut Vec<u8>) {
    match value {
        Value::Varint(number) => {
            encoding::encode_key(field, WireType::Varint, out);
            encoding::encode_varint(number, out);
        }
        Value::Fixed64(bits) => {
            encoding::encode_key(field, WireType::SixtyFourBit, out);
            out.extend_from_slice(&bits.to_le_bytes());
        }
        Value::Bytes(bytes) => {
            encoding::encode_key(field, WireType::LengthDelimited, out);
            encoding::encode_varint(bytes.len() as u64, out);
            out.extend_from_slice(bytes);
        }
        Value::Fixed32(bits) => {
            encoding::encode_key(field, WireType::ThirtyTwoBit, out);
            out.extend_from_slice(&bits.to_le_bytes());
        }
    }
}

#[inline]
fn varint(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0;
    for shift in (0..70).step_by(7) {
        let (&byte, rest) = bytes.split_first().ok_or(Malformed)?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

#[inline]
fn fixed<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], Malformed> {
    let (taken, rest) = bytes.split_first_chunk().ok_or(Malformed)?;
    *bytes = rest;
    Ok(*taken)
}
