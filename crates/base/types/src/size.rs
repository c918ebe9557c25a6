//! Parses sizes of memory and disk space, such as `512M` or `1.5GiB`. All units are powers of 1,024, as in
//! Mesos and Docker.

use parse_size::Config;

use crate::Scalar;

/// Number of bytes in the unit of the resources `mem` and `disk`.
pub const MEGABYTE: u64 = 1 << 20;

/// The text is no size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a size with a unit, such as 512M or 1.5G")]
pub struct InvalidSize;

/// Parses a size, and returns it in bytes. A number without a unit is in bytes.
pub fn parse_bytes(text: &str) -> Result<u64, InvalidSize> {
    parse(text, 1)
}

/// Parses the size in a setting, and returns it in bytes. Rejects a number without a unit, which could mean
/// bytes or MB.
pub fn parse_bytes_with_unit(text: &str) -> Result<u64, InvalidSize> {
    if !text.ends_with(char::is_alphabetic) {
        return Err(InvalidSize);
    }
    parse_bytes(text)
}

/// Parses a size, and returns it in MB. A number without a unit is in MB. Only zero is rounded to zero.
pub fn parse_megabytes(text: &str) -> Result<Scalar, InvalidSize> {
    let bytes = u128::from(parse(text, MEGABYTE)?);
    let megabyte = u128::from(MEGABYTE);
    let thousandths = ((bytes * 1000 + megabyte / 2) / megabyte).max(bytes.min(1));
    i64::try_from(thousandths).map(Scalar).map_err(|_| InvalidSize)
}

fn parse(text: &str, default_unit: u64) -> Result<u64, InvalidSize> {
    Config::new().with_binary().with_default_factor(default_unit).parse_size(text).map_err(|_| InvalidSize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_unit_are_powers_of_1024() {
        for text in ["1536", "1536M", "1536mb", "1.5G", "1.5 GiB", "1572864k", "1610612736B"] {
            assert_eq!(parse_megabytes(text), Ok(Scalar::from_units(1536)), "{text}");
        }
        assert_eq!(["64", "64K"].map(parse_bytes), [Ok(64), Ok(65_536)]);
        assert_eq!(["0", "1B", "0.1"].map(parse_megabytes), [0, 1, 100].map(|amount| Ok(Scalar(amount))));
    }

    #[test]
    fn other_texts_are_rejected() {
        for text in ["", "M", "-1", "-1G", "1X", "1,5G", "NaN", "99999999999T"] {
            assert_eq!(parse_megabytes(text), Err(InvalidSize), "{text}");
        }
    }
}
