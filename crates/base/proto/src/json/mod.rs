//! JSON mapping of the Mesos protobuf messages.
//!
//! # Writing
//!
//! - Field names are those of the `.proto` files. Enum values are written as names, bytes as standard base64.
//! - 64-bit integers are written as numbers. Doubles are written as the shortest decimal number that reads
//!   back equal, with a fraction (`15.0`).
//! - NaN and infinity do not exist in JSON. They are written as the strings `"NaN"`, `"Infinity"` and
//!   `"-Infinity"`.
//! - Unset optional fields and empty lists are omitted, with two exceptions. A field with an explicit default
//!   in the `.proto` file is written with this default, unless the field is deprecated. Lists in responses to
//!   operator reads are always written.
//! - Enum numbers without a name are omitted, as in Mesos.
//!
//! # Reading
//!
//! - Unknown keys are ignored. If a key occurs several times, the last value is used.
//! - `null` means unset, for messages, scalars and lists, and also inside lists.
//! - Numbers and booleans may be strings. Doubles may be integers. Integers may be floating-point numbers
//!   without a fraction.
//! - Infinities can be read, but NaN cannot.
//! - An unknown enum name leaves an optional field unset.
//! - A single value for a repeated field is a list with one element. A list for a singular field is an error.
//! - A missing required field is an error.
//! - Errors start with the path of the field: `.subscribe.framework_info.user: required field is missing`.
//!
//! # Implementation
//!
//! The build script generates an implementation of `Message` for each message; this module contains the
//! common code.
//!
//! Reading: `kind` has a type for each proto type, and `visit` passes values from serde to it. `read` has a
//! function for each field label. This code is compiled only for messages that are read from JSON, in the
//! crate that reads them.
//!
//! Writing: `transcode` converts the protobuf encoding of a message, with a table for each message.

mod ascii;
mod duration;
pub(crate) mod kind;
pub(crate) mod read;
pub mod text;
mod transcode;
mod visit;

use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// A message that can be converted from and to JSON.
pub trait Json: Sized {
    /// Name of the message in errors, such as `call` or `framework_info`.
    const ROOT: &'static str;

    /// Decodes exactly one message from JSON with at most 128 levels of nesting.
    ///
    /// The error text starts with `.` and the path of a field, or describes an error of the whole text.
    fn from_json(text: &[u8]) -> Result<Self, serde_json::Error>;

    /// Appends the message to `out` as a single line of ASCII characters. Other characters are written as
    /// `\uXXXX`.
    fn write_json(&self, out: &mut Vec<u8>);

    /// Appends an encoded protobuf message as JSON, in the same form as [`write_json`](Self::write_json). The
    /// message is decoded only if its bytes are not in the form that prost writes.
    ///
    /// # Errors
    /// Fails if `encoded` is not a valid message. Then `out` is unchanged.
    fn write_json_of(encoded: &[u8], out: &mut Vec<u8>) -> Result<(), prost::DecodeError>;
}

/// A message with a table for `transcode`.
trait Shaped {
    fn shape() -> &'static transcode::MessageLayout;
}

/// Generated description of a message.
pub(crate) trait Message: Default {
    /// See [`Json::ROOT`].
    const ROOT: &'static str;
    /// Field names in the order of the `.proto` file. At most 64.
    const FIELDS: &'static [&'static str];
    /// Bit n is set if field n is required.
    const REQUIRED: u64;

    /// Returns the position of a field in `FIELDS`.
    fn index(name: &str) -> Option<usize>;

    /// Reads the value of a field from the map. Returns true if the field is set afterwards.
    fn read<'de, A: MapAccess<'de>>(&mut self, field: usize, map: &mut A) -> Result<bool, A::Error>;
}

/// An enum with named values.
pub(crate) trait Enum {
    /// Returns the number of the value with this name.
    fn number(name: &str) -> Option<i32>;
    /// Returns the name of the value with this number.
    fn name(number: i32) -> Option<&'static str>;
}

/// Reads a complete message from a map of fields.
pub(crate) fn read_message<'de, M: Message, A: MapAccess<'de>>(mut map: A) -> Result<M, A::Error> {
    let mut message = M::default();
    let mut seen = 0_u64;
    while let Some(key) = map.next_key_seed(Key::<M>(PhantomData))? {
        let Some(field) = key else {
            read::ignored(&mut map)?;
            continue;
        };
        let set = message.read(field, &mut map).map_err(|error| below(M::FIELDS[field], &error))?;
        seen = if set { seen | 1 << field } else { seen & !(1 << field) };
    }
    let missing = M::REQUIRED & !seen;
    match M::FIELDS.get(missing.trailing_zeros() as usize) {
        Some(name) if missing != 0 => {
            Err(A::Error::custom(format_args!(".{name}: required field is missing")))
        }
        _ => Ok(message),
    }
}

/// Adds a field name to the beginning of an error's path.
pub(crate) fn below<E: serde::de::Error>(name: &str, error: &E) -> E {
    at(format_args!(".{name}"), error)
}

/// Adds a step to the beginning of an error's path. Messages of serde start with a letter, so the first byte
/// shows whether the text already starts with a path.
pub(crate) fn at<E: serde::de::Error>(step: fmt::Arguments<'_>, error: &E) -> E {
    let text = error.to_string();
    let separator = if text.starts_with(['.', '[']) { "" } else { ": " };
    E::custom(format_args!("{step}{separator}{text}"))
}

/// Reads a key and returns the position of its field, without storing the text.
struct Key<M>(PhantomData<M>);

impl<'de, M: Message> DeserializeSeed<'de> for Key<M> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<M: Message> Visitor<'_> for Key<M> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(M::index(name))
    }
}

/// Reads a message that is not in a field. Here `null` is an error.
fn deserialize<'de, M: Message, D: Deserializer<'de>>(deserializer: D) -> Result<M, D::Error> {
    let value = visit::Value::<kind::Object<M>>::new().deserialize(deserializer)?;
    value.ok_or_else(|| D::Error::custom("invalid type: null, expected an object"))
}

fn write_json_of<M>(bytes: &[u8], out: &mut Vec<u8>) -> Result<(), prost::DecodeError>
where
    M: Shaped + prost::Message + Default,
{
    let before = out.len();
    if transcode::message(M::shape(), bytes, out).is_err() {
        out.truncate(before);
        transcode::own_message(M::shape(), &M::decode(bytes)?.encode_to_vec(), out);
    }
    Ok(())
}

macro_rules! json_enum {
    ($name:path) => {
        impl Enum for $name {
            fn number(name: &str) -> Option<i32> {
                <$name>::from_str_name(name).map(|value| value as i32)
            }
            fn name(number: i32) -> Option<&'static str> {
                <$name>::try_from(number).ok().map(|value| value.as_str_name())
            }
        }
    };
}

macro_rules! json_message {
    ($name:path) => {
        impl Json for $name {
            const ROOT: &'static str = <$name as Message>::ROOT;
            // Inline functions are compiled only where they are used.
            #[inline]
            fn from_json(text: &[u8]) -> Result<Self, serde_json::Error> {
                serde_json::from_slice(text)
            }
            #[inline]
            fn write_json(&self, out: &mut Vec<u8>) {
                transcode::own_message(Self::shape(), &prost::Message::encode_to_vec(self), out);
            }
            #[inline]
            fn write_json_of(encoded: &[u8], out: &mut Vec<u8>) -> Result<(), prost::DecodeError> {
                write_json_of::<Self>(encoded, out)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserialize(deserializer)
            }
        }
    };
}

/// Output of the build script. Messages without fields do not use all parameters.
#[allow(unused_variables, clippy::all)]
mod messages {
    use super::*;

    include!(concat!(env!("OUT_DIR"), "/mesos_json.rs"));
}

/// Output of the build script for `transcode`.
#[allow(clippy::all)]
mod shapes {
    use super::transcode::{Field, Kind, Label, MessageLayout};
    use super::{Enum, Shaped};

    include!(concat!(env!("OUT_DIR"), "/mesos_shapes.rs"));
}
