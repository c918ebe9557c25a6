//! Parses durations on the command line: Mesos' format (`10mins`, `5secs`) and short units (`500ms`, `1s`, `2h`). Also
//! parses points in time.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use chrono::{DateTime, Utc};

/// Duration of a flag, in whole milliseconds and at most 100 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span(pub(crate) Duration);

/// Longest accepted duration, in ms.
const LONGEST_MS: f64 = 100.0 * 365.0 * 86_400_000.0;

impl Span {
    pub(crate) const fn from_ms(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }

    /// The duration in milliseconds.
    pub(crate) fn as_ms(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "expected a number and a unit, such as 500ms, 5secs or 10mins".to_owned();
        let text = text.trim();
        let split = text.find(|c: char| c.is_ascii_alphabetic()).ok_or_else(invalid)?;
        let (number, unit) = text.split_at(split);
        let number: f64 = number.trim().parse().map_err(|_| invalid())?;
        let ms = number * unit_ms(unit).ok_or_else(invalid)?;
        if !(0.0..=LONGEST_MS).contains(&ms) {
            return Err("must be between 0 and 100 years".to_owned());
        }
        Ok(Self(Duration::from_micros((ms * 1000.0).round() as u64)))
    }
}

fn unit_ms(unit: &str) -> Option<f64> {
    Some(match unit {
        "ns" => 1e-6,
        "us" => 1e-3,
        "ms" => 1.0,
        "s" | "sec" | "secs" => 1e3,
        "m" | "min" | "mins" => 60e3,
        "h" | "hr" | "hrs" => 3_600e3,
        "d" | "day" | "days" => 86_400e3,
        "w" | "week" | "weeks" => 604_800e3,
        _ => return None,
    })
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.as_ms() {
            0 => f.write_str("0secs"),
            ms if ms.is_multiple_of(3_600_000) => write!(f, "{}hrs", ms / 3_600_000),
            ms if ms.is_multiple_of(60_000) => write!(f, "{}mins", ms / 60_000),
            ms if ms.is_multiple_of(1_000) => write!(f, "{}secs", ms / 1_000),
            ms => write!(f, "{ms}ms"),
        }
    }
}

/// A time in RFC 3339, or a duration before now. In seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct PastTime(pub(crate) f64);

/// A time in RFC 3339, or a duration from now. In seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct FutureTime(pub(crate) f64);

impl FromStr for PastTime {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_time(text, -1.0).map(Self)
    }
}

impl FromStr for FutureTime {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_time(text, 1.0).map(Self)
    }
}

/// `direction` is the sign with which a duration is added to the current time.
fn parse_time(text: &str, direction: f64) -> Result<f64, &'static str> {
    let (time, offset) = match (text.parse::<Span>(), DateTime::parse_from_rfc3339(text)) {
        (Ok(span), _) => (Utc::now(), span.0.as_secs_f64() * direction),
        (_, Ok(time)) => (time.to_utc(), 0.0),
        _ => return Err("expected a duration such as 10m, or a time such as 2026-01-31T22:00:00Z"),
    };
    Ok(time.timestamp_millis() as f64 / 1000.0 + offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_and_short_units_are_parsed() {
        let table = [
            ("10mins", Some(600_000)),
            ("5secs", Some(5_000)),
            ("1s", Some(1_000)),
            ("500ms", Some(500)),
            ("1.5secs", Some(1_500)),
            ("2 h", Some(7_200_000)),
            ("1weeks", Some(604_800_000)),
            ("0secs", Some(0)),
            ("5", None),
            ("secs", None),
            ("-1s", None),
            ("1e300days", None),
            ("1fortnight", None),
        ];
        for (text, expect) in table {
            assert_eq!(text.parse::<Span>().ok().map(Span::as_ms), expect, "{text}");
        }
    }

    #[test]
    fn formatted_durations_parse_to_the_same_value() {
        for ms in [0, 1, 999, 1_000, 90_000, 600_000] {
            assert_eq!(Span::from_ms(ms).to_string().parse(), Ok(Span::from_ms(ms)));
        }
    }

    #[test]
    fn times_are_absolute_or_relative_to_now() {
        assert_eq!("1970-01-01T02:00:05+02:00".parse(), Ok(PastTime(5.0)));
        let (past, future) = ("1h".parse::<PastTime>().unwrap(), "1h".parse::<FutureTime>().unwrap());
        assert!((7200.0..7260.0).contains(&(future.0 - past.0)));
        assert!("2026-01-31 22:00".parse::<PastTime>().is_err(), "the time zone is missing");
    }
}
