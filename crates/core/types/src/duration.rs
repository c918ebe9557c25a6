//! Parses durations: the format of Mesos (`1.5secs`, `10mins`), and short units (`500ms`, `2h`).

use std::time::Duration;

/// Longest duration, in nanoseconds: 100 years. The API of Mesos holds nanoseconds in an `i64`.
const NANOSECONDS_MAX: f64 = 100.0 * 365.0 * 86_400e9;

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

/// Formats milliseconds in the largest unit of Mesos, up to hours, that gives a whole number.
pub fn format_ms(ms: u64) -> String {
    match ms {
        0 => "0secs".to_owned(),
        ms if ms.is_multiple_of(3_600_000) => format!("{}hrs", ms / 3_600_000),
        ms if ms.is_multiple_of(60_000) => format!("{}mins", ms / 60_000),
        ms if ms.is_multiple_of(1_000) => format!("{}secs", ms / 1_000),
        ms => format!("{ms}ms"),
    }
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
