//! Durations and points in time as values of flags.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use mesarch_types::duration::{self, InvalidDuration, UnitStyle};

/// Duration of a flag, in whole milliseconds and at most 100 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span(pub(crate) Duration);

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
    type Err = InvalidDuration;

    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        duration::parse(text).map(Self)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&duration::format_exact(self.as_ms(), UnitStyle::Short))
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
    let (time, offset) = match (text.parse::<Span>(), text.parse::<Timestamp>()) {
        (Ok(span), _) => (Timestamp::now(), span.0.as_secs_f64() * direction),
        (_, Ok(time)) => (time, 0.0),
        _ => return Err("expected a duration such as 10m, or a time such as 2026-01-31T22:00:00Z"),
    };
    Ok(time.as_millisecond() as f64 / 1000.0 + offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_durations_parse_to_the_same_value() {
        for ms in [0, 1, 999, 1_000, 90_000, 600_000] {
            assert_eq!(Span::from_ms(ms).to_string().parse(), Ok(Span::from_ms(ms)));
        }
        assert_eq!([1_500, 8_000, 600_000].map(|ms| Span::from_ms(ms).to_string()), ["1500ms", "8s", "10m"]);
    }

    #[test]
    fn times_are_absolute_or_relative_to_now() {
        assert_eq!("1970-01-01T02:00:05+02:00".parse(), Ok(PastTime(5.0)));
        let past = "1h".parse::<PastTime>().unwrap();
        let future = "1h".parse::<FutureTime>().unwrap();
        assert!((7200.0..7260.0).contains(&(future.0 - past.0)));
        assert!("2026-01-31 22:00".parse::<PastTime>().is_err(), "the time zone is missing");
    }
}
