//! Writes JSON strings and numbers. The output equals that of `serde_json`, but common cases are faster.

use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter};

use super::ascii::AsciiFormatter;

/// Writes a string in quotes. Non-ASCII characters become `\uXXXX`.
#[inline]
pub fn ascii(out: &mut Vec<u8>, text: &str) {
    quoted(out, text, AsciiFormatter);
}

/// Writes a string in quotes, in UTF-8.
#[inline]
pub fn utf8(out: &mut Vec<u8>, text: &str) {
    quoted(out, text, CompactFormatter);
}

#[inline]
fn quoted(out: &mut Vec<u8>, text: &str, formatter: impl Formatter) {
    if is_plain(text.as_bytes()) {
        out.reserve(text.len() + 2);
        out.push(b'"');
        out.extend_from_slice(text.as_bytes());
        out.push(b'"');
    } else {
        value(out, text, formatter);
    }
}

/// Returns true if the text needs no escaping. The loop has no early exit, so that the compiler can vectorize
/// it.
#[inline]
fn is_plain(text: &[u8]) -> bool {
    let special = |byte: u8| !(0x20..0x80).contains(&byte) || byte == b'"' || byte == b'\\';
    !text.iter().fold(false, |found, &byte| found | special(byte))
}

/// Writes a finite double with a fraction. Writes `null` for infinite values and NaN.
#[inline]
pub fn double(out: &mut Vec<u8>, number: f64) {
    value(out, &number, CompactFormatter);
}

/// Writes an integer.
#[inline]
pub fn integer<N: Serialize + Into<i128> + Copy>(out: &mut Vec<u8>, number: N) {
    value(out, &number, CompactFormatter);
}

/// Writes an amount given in thousandths, in the same form as the corresponding double.
#[inline]
pub fn thousandths(out: &mut Vec<u8>, amount: i64) {
    /// Up to this amount, each amount has its own double, and the shortest text of the double equals the
    /// amount.
    const EXACT_MAX: i64 = 1_000_000_000_000_000;
    if !(0..=EXACT_MAX).contains(&amount) {
        return double(out, amount as f64 / 1000.0);
    }
    integer(out, amount / 1000);
    let rest = amount % 1000;
    let digits = [rest / 100, rest / 10 % 10, rest % 10].map(|digit| b'0' + digit as u8);
    let shown = digits.iter().rposition(|digit| *digit != b'0').unwrap_or(0);
    out.push(b'.');
    out.extend_from_slice(&digits[..=shown]);
}

fn value(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized), formatter: impl Formatter) {
    let mut serializer = serde_json::Serializer::with_formatter(out, formatter);
    value
        .serialize(&mut serializer)
        .expect("writing to a Vec cannot fail, and strings and numbers are valid JSON");
}
