//! Reads values from JSON, with one type for each proto type.

use std::marker::PhantomData;
use std::str::FromStr;

use base64::Engine;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde::de::{Error, MapAccess, Unexpected};

use super::{Enum, Message, read_message};

/// Reads the values of one proto type. `None` means that the field is treated as missing.
///
/// By default, all reading functions return an error. Each type implements only the functions for the JSON
/// values that it accepts.
pub(crate) trait Kind {
    /// Rust type of the value in prost's messages.
    type Value;
    /// Description of the expected value in error messages.
    const EXPECTED: &'static str;

    fn boolean<E: Error>(value: bool) -> Result<Option<Self::Value>, E> {
        Err(refuse::<Self, E>(Unexpected::Bool(value)))
    }
    fn signed<E: Error>(value: i64) -> Result<Option<Self::Value>, E> {
        Err(refuse::<Self, E>(Unexpected::Signed(value)))
    }
    fn unsigned<E: Error>(value: u64) -> Result<Option<Self::Value>, E> {
        Err(refuse::<Self, E>(Unexpected::Unsigned(value)))
    }
    fn float<E: Error>(value: f64) -> Result<Option<Self::Value>, E> {
        Err(refuse::<Self, E>(Unexpected::Float(value)))
    }
    fn text<E: Error>(value: &str) -> Result<Option<Self::Value>, E> {
        Err(refuse::<Self, E>(Unexpected::Str(value)))
    }
    fn object<'de, A: MapAccess<'de>>(map: A) -> Result<Option<Self::Value>, A::Error> {
        drop(map);
        Err(refuse::<Self, A::Error>(Unexpected::Map))
    }
}

fn refuse<K: Kind + ?Sized, E: Error>(found: Unexpected<'_>) -> E {
    E::invalid_type(found, &K::EXPECTED)
}

pub(crate) struct Bool;

impl Kind for Bool {
    type Value = bool;
    const EXPECTED: &'static str = "a boolean";

    fn boolean<E: Error>(value: bool) -> Result<Option<bool>, E> {
        Ok(Some(value))
    }
    fn text<E: Error>(value: &str) -> Result<Option<bool>, E> {
        value.parse().map(Some).map_err(|_| refuse::<Self, E>(Unexpected::Str(value)))
    }
}

/// An integer with the width of `T`. Values out of range are errors.
pub(crate) struct Int<T>(PhantomData<T>);

impl<T> Kind for Int<T>
where
    T: FromStr + TryFrom<i64> + TryFrom<u64>,
{
    type Value = T;
    const EXPECTED: &'static str = "an integer in the range of the field";

    fn signed<E: Error>(value: i64) -> Result<Option<T>, E> {
        T::try_from(value).map(Some).map_err(|_| refuse::<Self, E>(Unexpected::Signed(value)))
    }
    fn unsigned<E: Error>(value: u64) -> Result<Option<T>, E> {
        T::try_from(value).map(Some).map_err(|_| refuse::<Self, E>(Unexpected::Unsigned(value)))
    }
    fn float<E: Error>(value: f64) -> Result<Option<T>, E> {
        // Above 2^53, a float cannot represent every integer.
        const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
        if value.fract() == 0.0 && value.abs() <= EXACT_MAX {
            Self::signed(value as i64)
        } else {
            Err(refuse::<Self, E>(Unexpected::Float(value)))
        }
    }
    fn text<E: Error>(value: &str) -> Result<Option<T>, E> {
        value.parse().map(Some).map_err(|_| refuse::<Self, E>(Unexpected::Str(value)))
    }
}

pub(crate) struct Double;

impl Kind for Double {
    type Value = f64;
    const EXPECTED: &'static str = "a number";

    fn signed<E: Error>(value: i64) -> Result<Option<f64>, E> {
        Ok(Some(value as f64))
    }
    fn unsigned<E: Error>(value: u64) -> Result<Option<f64>, E> {
        Ok(Some(value as f64))
    }
    fn float<E: Error>(value: f64) -> Result<Option<f64>, E> {
        Ok(Some(value))
    }
    fn text<E: Error>(value: &str) -> Result<Option<f64>, E> {
        match value {
            "Infinity" => Ok(Some(f64::INFINITY)),
            "-Infinity" => Ok(Some(f64::NEG_INFINITY)),
            _ => match value.parse::<f64>() {
                Ok(number) if number.is_finite() => Ok(Some(number)),
                _ => Err(refuse::<Self, E>(Unexpected::Str(value))),
            },
        }
    }
}

pub(crate) struct Text;

impl Kind for Text {
    type Value = String;
    const EXPECTED: &'static str = "a string";

    fn text<E: Error>(value: &str) -> Result<Option<String>, E> {
        Ok(Some(value.to_owned()))
    }
}

/// Bytes as base64, with or without padding.
pub(crate) struct Base64;

const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

impl Kind for Base64 {
    type Value = Bytes;
    const EXPECTED: &'static str = "a base64 string";

    fn text<E: Error>(value: &str) -> Result<Option<Bytes>, E> {
        let bytes =
            LENIENT.decode(value).map_err(|_| E::invalid_value(Unexpected::Str(value), &Self::EXPECTED))?;
        Ok(Some(Bytes::from(bytes)))
    }
}

/// An enum value, by its name. An unknown name is treated as a missing field.
pub(crate) struct Name<T>(PhantomData<T>);

impl<T: Enum> Kind for Name<T> {
    type Value = i32;
    const EXPECTED: &'static str = "the name of an enum value";

    fn text<E: Error>(value: &str) -> Result<Option<i32>, E> {
        Ok(T::number(value))
    }
}

pub(crate) struct Object<M>(PhantomData<M>);

impl<M: Message> Kind for Object<M> {
    type Value = M;
    const EXPECTED: &'static str = "an object";

    fn object<'de, A: MapAccess<'de>>(map: A) -> Result<Option<M>, A::Error> {
        read_message(map).map(Some)
    }
}
