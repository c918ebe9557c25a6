//! Regular expressions in RE2 syntax with limited size, so that a framework cannot make matching expensive.

use std::sync::Arc;

use minicbor::{Decode, Encode};
use regex_automata::meta::Regex;
use regex_syntax::hir::{Class, Hir, HirKind};
use serde::Serialize;

use crate::cbor;

/// Maximum length of a pattern in bytes.
pub const PATTERN_BYTES_MAX: usize = 1024;
/// Maximum size of a compiled pattern in steps. Steps are counted similar to RE2's program size: one for each
/// byte, byte range or branch.
pub const PATTERN_STEPS_MAX: usize = 100;
/// Maximum nesting depth of groups and repetitions.
const NESTING_MAX: u32 = 50;

/// Reason why a text is not a valid pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are the text and the amounts that the message names")]
pub enum PatternError {
    /// The text is longer than [`PATTERN_BYTES_MAX`].
    #[error("regex: {bytes} bytes exceed the limit of {PATTERN_BYTES_MAX}")]
    TooLong { bytes: usize },
    /// The syntax is invalid.
    #[error("regex: {pattern:?} is not valid: {reason}")]
    Syntax { pattern: String, reason: String },
    /// The pattern needs more than [`PATTERN_STEPS_MAX`] steps.
    #[error("regex: {pattern:?} compiles to {steps} steps, at most {PATTERN_STEPS_MAX} are allowed")]
    TooComplex { pattern: String, steps: usize },
}

/// Source text of a pattern. A pattern must match a whole text.
///
/// The replicated state stores only source texts. Whether a text compiles may depend on the version of the
/// regex engine, and reading log entries and snapshots must not depend on it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct BoundedRegex(#[cbor(n(0), with = "cbor")] Arc<str>);

impl BoundedRegex {
    /// Creates a pattern from a client's request. Rejects the same texts as [`CompiledPattern::new`].
    pub fn new(text: &str) -> Result<Self, PatternError> {
        CompiledPattern::new(text)?;
        Ok(Self(text.into()))
    }

    /// Creates a pattern without checking it. Patterns in the log and in snapshots are not checked either.
    pub fn stored(text: impl Into<Arc<str>>) -> Self {
        Self(text.into())
    }

    /// The source text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A compiled pattern.
///
/// The syntax is RE2's: `\d`, `\w` and `\s` match only ASCII, `\Q…\E` quotes text, and a bracket inside a
/// class is literal. Extensions of the regex engine (verbose mode, set operations in classes) are rejected or
/// taken literally.
#[derive(Debug)]
pub struct CompiledPattern(Regex);

impl CompiledPattern {
    /// Compiles a pattern of at most [`PATTERN_BYTES_MAX`] bytes and [`PATTERN_STEPS_MAX`] steps.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(PatternError::TooLong { bytes: text.len() });
        }
        let syntax = |reason: String| PatternError::Syntax { pattern: text.to_owned(), reason };
        let parse = |pattern: &str| {
            let parsed = regex_syntax::ParserBuilder::new().nest_limit(NESTING_MAX).build().parse(pattern);
            parsed.map_err(|error| syntax(last_line(&error.to_string())))
        };
        let ours = translate(text);
        let steps = steps(&parse(&ours)?);
        if steps > PATTERN_STEPS_MAX {
            return Err(PatternError::TooComplex { pattern: text.to_owned(), steps });
        }
        // Parses the combined pattern again, because verbose mode could turn the added suffix into a comment.
        let whole = parse(&format!(r"\A(?:{ours})\z"))?;
        // The DFA engines are faster on long texts but need up to a hundred times the memory. The texts here
        // are short.
        let lean = Regex::config().dfa(false).hybrid(false).onepass(false);
        let regex = Regex::builder().configure(lean).build_from_hir(&whole);
        regex.map(Self).map_err(|error| syntax(last_line(&error.to_string())))
    }

    /// Returns true if the pattern matches all of `text`.
    pub fn matches(&self, text: &str) -> bool {
        self.0.is_match(text)
    }

    /// Approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.0.memory_usage()
    }
}

/// Returns the last line of an error report. The engine's report shows the pattern with a marker below it,
/// but our errors have a single line.
fn last_line(report: &str) -> String {
    let line = report.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or(report);
    line.trim().trim_start_matches("error: ").to_owned()
}

/// Translates RE2 syntax into the syntax of the regex engine where they differ.
fn translate(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 16);
    let mut rest = text;
    let mut in_class = false;
    while let Some(next) = rest.chars().next() {
        if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let (literal, after) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            out.push_str(&regex_syntax::escape(literal));
            rest = after;
            continue;
        }
        if next == '\\' {
            let escaped: String = rest.chars().take(2).collect();
            out.push_str(ascii_class(&escaped).unwrap_or(&escaped));
            rest = &rest[escaped.len()..];
            continue;
        }
        rest = &rest[next.len_utf8()..];
        match (in_class, next) {
            (false, '[') => {
                in_class = true;
                out.push('[');
                rest = open_class(rest, &mut out);
            }
            (true, ']') => {
                in_class = false;
                out.push(']');
            }
            (true, '[') if rest.starts_with(':') => match rest.find(":]") {
                Some(end) => {
                    out.push('[');
                    out.push_str(&rest[..end + 2]);
                    rest = &rest[end + 2..];
                }
                None => out.push_str(r"\["),
            },
            (true, '[' | '&' | '~') => out.extend(['\\', next]),
            _ => out.push(next),
        }
    }
    out
}

/// Handles the start of a character class: an optional negation, and a closing bracket that is a literal
/// there.
fn open_class<'a>(mut rest: &'a str, out: &mut String) -> &'a str {
    if let Some(after) = rest.strip_prefix('^') {
        out.push('^');
        rest = after;
    }
    if let Some(after) = rest.strip_prefix(']') {
        out.push_str(r"\]");
        rest = after;
    }
    rest
}

/// Returns the ASCII equivalent of an escape sequence, because RE2's classes match only ASCII.
fn ascii_class(escaped: &str) -> Option<&'static str> {
    Some(match escaped {
        r"\d" => "[0-9]",
        r"\D" => "[^0-9]",
        r"\w" => "[0-9A-Za-z_]",
        r"\W" => "[^0-9A-Za-z_]",
        r"\s" => r"[\t\n\f\r ]",
        r"\S" => r"[^\t\n\f\r ]",
        r"\b" => r"(?-u:\b)",
        r"\C" => r"(?s:.)",
        _ => return None,
    })
}

/// Size of the compiled program, counted similar to RE2. The sum saturates for very large patterns.
fn steps(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Bytes(class)) => class.ranges().len().max(1),
        HirKind::Class(Class::Unicode(class)) => {
            let sequences =
                class.iter().map(|range| regex_syntax::utf8::Utf8Sequences::new(range.start(), range.end()));
            sequences.flatten().map(|sequence| sequence.len()).sum::<usize>().max(1)
        }
        HirKind::Capture(capture) => steps(&capture.sub).saturating_add(2),
        HirKind::Repetition(repetition) => {
            let times = repetition.max.unwrap_or(repetition.min.saturating_add(1)).max(1) as usize;
            steps(&repetition.sub).saturating_add(1).saturating_mul(times)
        }
        HirKind::Concat(parts) => parts.iter().fold(0, |sum: usize, part| sum.saturating_add(steps(part))),
        HirKind::Alternation(parts) => {
            parts.iter().fold(parts.len() - 1, |sum: usize, part| sum.saturating_add(steps(part)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_text_must_match() {
        let table = [
            ("[s]+d", "ssd", true),
            ("[s]+d", "ssds", false),
            ("a|ab", "ab", true),
            ("", "", true),
            ("", "x", false),
            (r"\d+", "123", true),
            (r"\d+", "\u{661}", false),
            (r"[\w.]+", "a_1.b", true),
            (r"\Qa+b\E*", "a+bb", true),
            ("[[x]+", "[x[", true),
            ("[]a]+", "]a", true),
            ("[[:alpha:]]+", "ab", true),
            ("[a&&b]", "&", true),
            ("(?i)SSD", "ssd", true),
            ("rack-.*", "rack-ü", true),
        ];
        for (pattern, text, expect) in table {
            let compiled = CompiledPattern::new(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert_eq!(compiled.matches(text), expect, "{pattern} on {text}");
        }
    }

    #[test]
    fn invalid_and_oversized_patterns_are_rejected() {
        let long = "a".repeat(PATTERN_BYTES_MAX + 1);
        for bad in ["(", "[a", "a**b(", r"\p{Nonsense}", "(?x)a #", "a)(b", r"(?=a)", r"(a)\1"] {
            assert!(matches!(BoundedRegex::new(bad), Err(PatternError::Syntax { .. })), "{bad}");
        }
        for bad in ["a{101}", "(a{10}){11}", r"\pL", "(((a{100}){100}){100}){100}"] {
            assert!(matches!(BoundedRegex::new(bad), Err(PatternError::TooComplex { .. })), "{bad}");
        }
        assert_eq!(BoundedRegex::new(&long), Err(PatternError::TooLong { bytes: 1025 }));
        let error = BoundedRegex::new("(").expect_err("bad").to_string();
        assert_eq!(error, "regex: \"(\" is not valid: unclosed group");
    }
}
