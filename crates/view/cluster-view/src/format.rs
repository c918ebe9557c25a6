//! Numbers, durations and times as text.

use jiff::Timestamp;
use mesarch_types::{
    WallMillis,
    duration::{UnitStyle, format_rounded},
};

/// One minute in milliseconds.
pub const MINUTE_MS: u64 = 60_000;
/// One hour in milliseconds.
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Maximum number of characters of a name or reason in a list.
const SHORT_TEXT_CHARS_MAX: usize = 160;

/// Formats a number with thousands separators.
pub fn count(number: impl TryInto<u64>) -> String {
    let digits = number.try_into().unwrap_or(u64::MAX).to_string();
    let mut text = String::with_capacity(digits.len() + 6);
    for (position, digit) in digits.char_indices() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with a noun whose plural ends in "s".
pub fn counted(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Returns the word for one object or for several.
pub fn agreeing(number: usize, singular: &'static str, plural: &'static str) -> &'static str {
    if number == 1 { singular } else { plural }
}

/// Formats an amount with fewer decimals the larger it is.
pub fn decimal(amount: f64) -> String {
    let text = match amount {
        100.0.. => return count(amount.round() as u64),
        10.0.. => format!("{amount:.1}"),
        0.1.. => format!("{amount:.2}"),
        _ => format!("{:.3}", amount.max(0.0)),
    };
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns `part / whole` between 0 and 1.
pub fn share(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { (part / whole).clamp(0.0, 1.0) } else { 0.0 }
}

/// Formats a share between 0 and 1.
pub fn percent(share: f64) -> String {
    match share * 100.0 {
        small if small > 0.0 && small < 0.5 => "<1%".to_owned(),
        percent => format!("{percent:.0}%"),
    }
}

/// Formats a size with its unit.
pub fn file_size(bytes: u64) -> String {
    match bytes {
        ..10_000 => counted(bytes as usize, "byte"),
        10_000..0x10_0000 => format!("{} KB", decimal(bytes as f64 / 1024.0)),
        0x10_0000..0x4000_0000 => format!("{} MB", decimal(bytes as f64 / 1024.0 / 1024.0)),
        _ => format!("{} GB", decimal(bytes as f64 / 1024.0 / 1024.0 / 1024.0)),
    }
}

/// Formats a duration with one unit, such as `5 min`.
pub fn duration(ms: u64) -> String {
    format_rounded(ms, UnitStyle::Spaced)
}

/// Formats a duration that can be shorter than a second.
pub fn precise_duration(ms: u64) -> String {
    if ms < 10_000 { format!("{:.1} s", ms as f64 / 1000.0) } else { duration(ms) }
}

/// Formats a duration as `108.012 s`, for comparison with logs and metrics.
pub fn exact_seconds(ms: u64) -> String {
    format!("{}.{:03} s", ms / 1000, ms % 1000)
}

/// Formats a time as `2026-12-21T22:35:49`, in UTC. Later times than the year 9999 are reduced.
pub fn utc(at: WallMillis) -> String {
    let time = Timestamp::from_second((at.0 / 1000).cast_signed()).unwrap_or(Timestamp::MAX);
    time.strftime("%Y-%m-%dT%H:%M:%S").to_string()
}

/// Cuts a text that a framework or an agent has chosen.
pub fn shortened(text: &str) -> String {
    match text.char_indices().nth(SHORT_TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Turns `drain_agent` and `DrainAgent` into "Drain agent".
pub fn words(name: &str) -> String {
    let mut text = String::new();
    for letter in name.chars() {
        match letter {
            '_' => text.push(' '),
            _ if text.is_empty() => text.push(letter.to_ascii_uppercase()),
            'A'..='Z' => text.extend([' ', letter.to_ascii_lowercase()]),
            _ => text.push(letter),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_formatted() {
        assert_eq!([0, 999, 1000, 48_211_904].map(count), ["0", "999", "1,000", "48,211,904"]);
        assert_eq!(
            [0.0, 0.001, 0.1, 10.0, 99.99, 1234.5].map(decimal),
            ["0", "0.001", "0.1", "10", "100", "1,235"]
        );
        assert_eq!([999, 119_999, 120_000, 2 * HOUR_MS].map(duration), ["0 s", "119 s", "2 min", "2 h"]);
        assert_eq!(utc(WallMillis(1_797_892_549_000)), "2026-12-21T22:35:49");
        assert_eq!(utc(WallMillis(u64::MAX)), "9999-12-30T22:00:00");
        assert_eq!(["drain_agent", "GoneByOperator"].map(words), ["Drain agent", "Gone by operator"]);
    }
}
