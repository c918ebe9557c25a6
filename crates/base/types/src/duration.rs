//! Parses and formats durations: the format of Mesos (`1.5secs`, `10mins`), and short units (`500ms`, `2h`).

use std::time::Duration;

/// Longest duration, in nanoseconds: 100 years. The API of Mesos holds nanoseconds in an `i64`.
const NANOSECONDS_MAX: f64 = 100.0 * 365.0 * 86_400e9;

const SECOND_MS: u64 = 1000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Reason why a text is no duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDuration {
    /// The number or the unit is missing or unknown.
    #[error("expected a number and a unit, such as 500ms, 5secs, 10mins or 2h")]
    Syntax,
    /// The duration is negative or too long.
    #[error("must be between 0 and 100 years")]
    Range,
}

/// Parses a decimal number and a unit. The result is rounded to nanoseconds.
#[expect(clippy::float_arithmetic, reason = "only input is parsed; commands hold whole numbers")]
pub fn parse(text: &str) -> Result<Duration, InvalidDuration> {
    let split = text.find(|c: char| c.is_ascii_alphabetic()).ok_or(InvalidDuration::Syntax)?;
    let (number, unit) = text.split_at(split);
    let number: f64 = number.trim().parse().map_err(|_| InvalidDuration::Syntax)?;
    let nanoseconds = number * nanoseconds_of(unit.trim()).ok_or(InvalidDuration::Syntax)?;
    if !(0.0..=NANOSECONDS_MAX).contains(&nanoseconds) {
        return Err(InvalidDuration::Range);
    }
    Ok(Duration::from_nanos(nanoseconds.round() as u64))
}

/// Like [`parse`], but returns whole milliseconds.
pub fn parse_ms(text: &str) -> Result<u64, InvalidDuration> {
    parse(text).map(|duration| duration.as_millis() as u64)
}

/// The spelling of units. [`parse`] accepts all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitStyle {
    /// `5mins`: the only spelling that Mesos' libraries parse.
    Mesos,
    /// `5m`: for the command line, where a cell of a table is one word.
    Short,
    /// `5 min`: for sentences and web pages.
    Spaced,
}

impl UnitStyle {
    /// Returns the suffixes for seconds, minutes, hours and days.
    fn suffixes(self) -> [&'static str; 4] {
        match self {
            Self::Mesos => ["secs", "mins", "hrs", "days"],
            Self::Short => ["s", "m", "h", "d"],
            Self::Spaced => [" s", " min", " h", " d"],
        }
    }
}

/// Formats milliseconds in the largest unit, up to hours, that gives a whole number. [`parse_ms`] returns the
/// same value.
pub fn format_exact(ms: u64, style: UnitStyle) -> String {
    let [seconds, minutes, hours, _] = style.suffixes();
    match ms {
        0 => format!("0{seconds}"),
        _ if ms.is_multiple_of(HOUR_MS) => format!("{}{hours}", ms / HOUR_MS),
        _ if ms.is_multiple_of(MINUTE_MS) => format!("{}{minutes}", ms / MINUTE_MS),
        _ if ms.is_multiple_of(SECOND_MS) => format!("{}{seconds}", ms / SECOND_MS),
        _ if style == UnitStyle::Spaced => format!("{ms} ms"),
        _ => format!("{ms}ms"),
    }
}

/// Formats milliseconds for people: rounded down, in the largest unit from seconds to days that gives at
/// least 2.
///
/// `span` in the web UI's `app.js` uses the same limits.
pub fn format_rounded(ms: u64, style: UnitStyle) -> String {
    let [seconds, minutes, hours, days] = style.suffixes();
    let units = [(DAY_MS, days), (HOUR_MS, hours), (MINUTE_MS, minutes)];
    let (size, suffix) = units.into_iter().find(|(size, _)| ms / size >= 2).unwrap_or((SECOND_MS, seconds));
    format!("{}{suffix}", ms / size)
}

fn nanoseconds_of(unit: &str) -> Option<f64> {
    Some(match unit {
        "ns" => 1.0,
        "us" => 1e3,
        "ms" => 1e6,
        "s" | "sec" | "secs" => 1e9,
        "m" | "min" | "mins" => 60e9,
        "h" | "hr" | "hrs" => 3_600e9,
        "d" | "day" | "days" => 86_400e9,
        "w" | "week" | "weeks" => 604_800e9,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_durations_have_no_fraction_and_parse_again() {
        let table =
            [(0, "0secs"), (1_500, "1500ms"), (90_000, "90secs"), (900_000, "15mins"), (DAY_MS, "24hrs")];
        for (ms, text) in table {
            assert_eq!(format_exact(ms, UnitStyle::Mesos), text);
            for style in [UnitStyle::Mesos, UnitStyle::Short, UnitStyle::Spaced] {
                assert_eq!(parse_ms(&format_exact(ms, style)), Ok(ms));
            }
        }
    }

    #[test]
    fn rounded_durations_change_their_unit_at_two() {
        let table = [
            (999, "0 s"),
            (119_999, "119 s"),
            (120_000, "2 min"),
            (2 * DAY_MS - 1, "47 h"),
            (2 * DAY_MS, "2 d"),
        ];
        for (ms, text) in table {
            assert_eq!(format_rounded(ms, UnitStyle::Spaced), text);
        }
    }

    #[test]
    fn durations_are_a_number_and_a_unit() {
        use InvalidDuration::{Range, Syntax};
        let table = [
            ("0ns", Ok(0)),
            ("500ms", Ok(500)),
            ("1.5secs", Ok(1500)),
            ("1s", Ok(1000)),
            ("5mins", Ok(300_000)),
            (" 2 h ", Ok(7_200_000)),
            ("2weeks", Ok(1_209_600_000)),
            ("", Err(Syntax)),
            ("5", Err(Syntax)),
            ("secs", Err(Syntax)),
            ("1.2.3secs", Err(Syntax)),
            ("1e300days", Err(Syntax)),
            ("1fortnight", Err(Syntax)),
            ("-1secs", Err(Range)),
            ("99999999weeks", Err(Range)),
        ];
        for (text, expect) in table {
            assert_eq!(parse(text), expect.map(Duration::from_millis), "{text}");
        }
    }
}
