//! Attributes of agents, for example `rack:r1;zone:z;slots:4`.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
};

use minicbor::{Decode, Decoder, Encode, Encoder, encode::Write};
use serde::Serialize;

use crate::{
    cbor,
    resource::{Ranges, Scalar, parse_ranges, without_spaces},
};

/// The number in an attribute: a finite `double`. Unlike the amounts of resources, it is not rounded.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct AttributeNumber(f64);

/// From here on, an `f64` cannot distinguish all thousandths.
const INTEGERS_FROM: f64 = (1_u64 << 41) as f64;

impl AttributeNumber {
    /// Returns `None` if the value is infinite or not a number.
    pub fn new(value: f64) -> Option<Self> {
        value.is_finite().then_some(Self(value))
    }

    /// Parses a decimal number such as `52.22967` or `1e2`, or a hexadecimal integer such as `0x10`. As in
    /// Mesos, a text that begins with a sign is not a number.
    fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
        match digits {
            _ if text.starts_with(['+', '-']) => None,
            Some(digits) if digits.starts_with('+') => None,
            Some(digits) => Self::new(u64::from_str_radix(digits, 16).ok()? as f64),
            None => Self::new(text.parse().ok()?),
        }
    }

    /// The exact value.
    pub fn get(self) -> f64 {
        self.0
    }

    /// The value rounded to three decimals, or to an integer if it is large, and at most [`Scalar::MAX`].
    /// This is the form in which the masters store it. Rounding the result again does not change it.
    pub fn rounded(self) -> Scalar {
        let has_exact_thousandths = self.0.abs() < INTEGERS_FROM;
        Scalar::from_f64(if has_exact_thousandths { self.0 } else { self.0.round() }).unwrap_or(Scalar::MAX)
    }
}

impl From<Scalar> for AttributeNumber {
    fn from(scalar: Scalar) -> Self {
        let number = scalar.to_f64();
        if number.abs() < INTEGERS_FROM {
            return Self(number);
        }
        // A large number was rounded to an integer. The division as `f64` could return a number beside it.
        let thousandths = i128::from(scalar.0);
        Self(((thousandths + 500 * thousandths.signum()) / 1000) as f64)
    }
}

/// Written in the form in which the masters store it.
impl<C> Encode<C> for AttributeNumber {
    fn encode<W: Write>(&self, out: &mut Encoder<W>, _: &mut C) -> cbor::Written<W> {
        out.encode(self.rounded())?.ok()
    }
}

impl<C> Decode<'_, C> for AttributeNumber {
    fn decode(input: &mut Decoder<'_>, _: &mut C) -> cbor::Read<Self> {
        input.decode::<Scalar>().map(Self::from)
    }
}

impl Ord for AttributeNumber {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for AttributeNumber {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for AttributeNumber {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for AttributeNumber {}

impl Hash for AttributeNumber {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.to_bits().hash(state);
    }
}

/// The value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub enum AttributeValue {
    /// A number.
    #[n(0)]
    Scalar(#[n(0)] AttributeNumber),
    /// Ranges of numbers.
    #[n(1)]
    Ranges(#[n(0)] Ranges),
    /// Any other text.
    #[n(2)]
    Text(#[cbor(n(0), with = "cbor")] Arc<str>),
}

/// One attribute of an agent. Several attributes may have the same name. Their order is kept, because offer
/// constraints use the first one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct Attribute {
    /// Name of the attribute.
    #[cbor(n(0), with = "cbor")]
    pub name: Arc<str>,
    /// Value of the attribute.
    #[n(1)]
    pub value: AttributeValue,
}

impl Attribute {
    /// Rounds a number as the masters store it.
    pub fn rounded(self) -> Self {
        let value = match self.value {
            AttributeValue::Scalar(number) => AttributeValue::Scalar(number.rounded().into()),
            other => other,
        };
        Self { value, ..self }
    }
}

/// Reason why a text does not describe attributes. Each error contains the invalid part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttributeTextError {
    /// A part is not of the form `name:value`.
    #[error("{piece:?} is not of the form name:value")]
    Syntax {
        /// The text between two semicolons.
        piece: String,
    },
    /// The value is not of the form `[begin-end, …]` with `begin <= end`.
    #[error("{piece:?} does not contain valid ranges")]
    Ranges {
        /// The text between two semicolons.
        piece: String,
    },
    /// The value is a set, which attributes do not support.
    #[error("{piece:?} is a set; attributes are numbers, ranges or texts")]
    Set {
        /// The text between two semicolons.
        piece: String,
    },
}

/// Parses attributes in the format of Mesos' flags. Spaces are ignored. Attributes are separated by
/// semicolons or line breaks.
pub fn parse_attributes(text: &str) -> Result<Vec<Attribute>, AttributeTextError> {
    let pieces = text.split([';', '\n']).map(without_spaces);
    pieces.filter(|piece| !piece.is_empty()).map(|piece| parse_attribute(&piece)).collect()
}

fn parse_attribute(piece: &str) -> Result<Attribute, AttributeTextError> {
    let owned = || piece.to_owned();
    let (name, value) = piece
        .split_once(':')
        .filter(|(name, value)| !name.is_empty() && !value.is_empty())
        .ok_or_else(|| AttributeTextError::Syntax { piece: owned() })?;
    let value = match value.as_bytes()[0] {
        b'{' => return Err(AttributeTextError::Set { piece: owned() }),
        b'[' => parse_ranges(value)
            .map(AttributeValue::Ranges)
            .ok_or_else(|| AttributeTextError::Ranges { piece: owned() })?,
        _ => match AttributeNumber::parse(value) {
            Some(number) => AttributeValue::Scalar(number),
            None => AttributeValue::Text(value.into()),
        },
    };
    Ok(Attribute { name: name.into(), value })
}

impl fmt::Display for AttributeValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar(number) => number.get().fmt(f),
            Self::Ranges(ranges) => ranges.fmt(f),
            Self::Text(text) => f.write_str(text),
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_values_are_numbers_ranges_or_texts_in_input_order() {
        let attributes =
            parse_attributes("rack:r1; slots : 4.5;ports:[1-2, 4-4]\nrack:r2;url:a:b;").expect("good");
        let texts: Vec<String> = attributes.iter().map(Attribute::to_string).collect();
        assert_eq!(texts, ["rack:r1", "slots:4.5", "ports:[1-2, 4-4]", "rack:r2", "url:a:b"]);
        assert_eq!(attributes[1].value, AttributeValue::Scalar(AttributeNumber(4.5)));
        assert_eq!(attributes[4].value, AttributeValue::Text("a:b".into()));
    }

    #[test]
    fn rounding_twice_changes_nothing() {
        let large = [4_463_884_351_313.32, -2_199_023_255_551.999_7, 4_228_661_717_730_016.0, 1e300];
        for value in [0.0004, 52.22967].into_iter().chain(large) {
            let once = AttributeNumber(value).rounded();
            assert_eq!(AttributeNumber::from(once).rounded(), once, "{value}");
        }
    }

    #[test]
    fn numbers_are_exact_and_a_sign_begins_a_text() {
        let table = [
            ("52.22967", Some(52.22967)),
            ("1e2", Some(100.0)),
            ("0x10", Some(16.0)),
            (".5", Some(0.5)),
            ("1e300", Some(1e300)),
            ("-5", None),
            ("+5", None),
            ("0x", None),
            ("0x+1", None),
            ("0x1.8", None),
            ("1e999", None),
            ("inf", None),
            ("nan", None),
            ("1.2.3", None),
        ];
        for (text, expect) in table {
            let expect = match expect {
                Some(number) => AttributeValue::Scalar(AttributeNumber(number)),
                None => AttributeValue::Text(text.into()),
            };
            assert_eq!(parse_attributes(&format!("a:{text}")).expect(text)[0].value, expect, "{text}");
        }
    }

    #[test]
    fn errors_name_the_piece() {
        let table = [
            ("a:1;b", "\"b\" is not of the form name:value"),
            (":x", "\":x\" is not of the form name:value"),
            ("x:", "\"x:\" is not of the form name:value"),
            ("s:{a,b}", "\"s:{a,b}\" is a set; attributes are numbers, ranges or texts"),
            ("p:[2-1]", "\"p:[2-1]\" does not contain valid ranges"),
        ];
        for (text, expect) in table {
            assert_eq!(parse_attributes(text).expect_err(text).to_string(), expect);
        }
    }
}
