//! Formats times, amounts and untrusted texts for people.

use std::collections::BTreeMap;

use jiff::Timestamp;
use mesarch_types::duration::{UnitStyle, format_rounded};

/// The current time in seconds since 1970, as Mesos represents times.
pub(super) fn now() -> f64 {
    Timestamp::now().as_millisecond() as f64 / 1000.0
}

/// Formats milliseconds since 1970 as `2026-01-31T23:59:59.123Z`.
pub fn utc(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "-".to_owned(), |time| format!("{time:.3}"))
}

/// Formats seconds since 1970 as `2026-01-31T23:59:59Z`.
pub(super) fn utc_seconds(seconds: f64) -> String {
    let time = Timestamp::from_second(seconds as i64).ok();
    time.map_or_else(|| "-".to_owned(), |time| time.to_string())
}

/// Formats a duration in one unit, such as `90s`, `5m` or `3d`. A negative duration is `0s`, because clocks
/// differ.
pub(super) fn duration(seconds: f64) -> String {
    format_rounded((seconds * 1000.0) as u64, UnitStyle::Short)
}

/// Formats the time from `then` to `now`, or a dash.
pub(super) fn age(then: Option<f64>, now: f64) -> String {
    then.map_or_else(|| "-".to_owned(), |then| duration(now - then))
}

/// Formats a past time with its age, such as `2026-01-31T23:59:59Z (5m ago)`.
pub(super) fn moment(then: f64, now: f64) -> String {
    format!("{} ({} ago)", utc_seconds(then), duration(now - then))
}

/// Formats the amount of a resource. Memory and disk are in MB and get a unit.
pub(super) fn amount(resource: &str, amount: f64) -> String {
    if !matches!(resource, "mem" | "disk") || amount == 0.0 {
        return amount.to_string();
    }
    let units = [("T", 1_048_576.0), ("G", 1024.0)];
    let (unit, size) = units.into_iter().find(|(_, size)| amount >= *size).unwrap_or(("M", 1.0));
    format!("{}{unit}", (amount / size * 10.0).round() / 10.0)
}

/// Formats a number of bytes, such as `12K` or `1.5G`.
pub(super) fn size(bytes: u64) -> String {
    const MB: u64 = 1 << 20;
    if bytes < MB { format!("{}K", bytes.div_ceil(1024)) } else { amount("disk", bytes as f64 / MB as f64) }
}

/// Amounts of scalar resources by name.
pub(super) type Amounts = BTreeMap<String, f64>;

/// Formats one of several amounts. A missing one is zero.
pub(super) fn amount_of(amounts: &Amounts, resource: &str) -> String {
    amount(resource, amounts.get(resource).copied().unwrap_or_default())
}

/// Formats all amounts above zero, such as `cpus 2, mem 4G`.
pub(super) fn all_amounts(amounts: &Amounts) -> String {
    let present = amounts.iter().filter(|(_, number)| **number > 0.0);
    present.map(|(name, number)| format!("{name} {}", amount(name, *number))).collect::<Vec<_>>().join(", ")
}

/// Formats a number with its noun, such as `1 task` or `2 tasks`.
pub(super) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub(super) fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

/// Replaces control characters. Names and messages are untrusted, and must not control the terminal.
pub(super) fn printable(text: &str) -> String {
    text.trim_end_matches('\n').replace(['\n', '\t'], " ").replace(controls_terminal, "?")
}

/// Returns true for control characters, and for those that change the direction of the following text.
pub(crate) fn controls_terminal(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Writes the characters outside of ASCII that control a terminal as escapes. In JSON, these mean the same.
pub(crate) fn with_escaped_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if controls_terminal(letter) && !letter.is_ascii() {
            escaped.push_str(&format!("\\u{:04x}", u32::from(letter)));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_amounts_are_short() {
        assert_eq!(utc(951_868_799_999), "2000-02-29T23:59:59.999Z");
        assert_eq!((utc(u64::MAX), utc_seconds(1e300)), ("-".to_owned(), "-".to_owned()));
        assert_eq!([-5.0, 119.0, 120.0, 7_200.0, 1e6].map(duration), ["0s", "119s", "2m", "2h", "11d"]);
        assert_eq!([0.0, 48.0, 1536.0, 2e6].map(|mb| amount("mem", mb)), ["0", "48M", "1.5G", "1.9T"]);
        assert_eq!(amount("cpus", 2048.5), "2048.5");
    }

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(printable("a\x1b[2J\nb\n"), "a?[2J b");
    }

    #[test]
    fn names_cannot_control_the_terminal() {
        let name = "ä\u{9b}2J\u{202e}b";
        assert_eq!(printable(name), "ä?2J?b");
        let json = with_escaped_controls(&serde_json::to_string(name).unwrap());
        assert_eq!(json, r#""ä\u009b2J\u202eb""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), name);
    }
}
