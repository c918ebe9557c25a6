//! Typed access to the YAML tree. A conversion returns `None` for an absent field, and after it has reported
//! an invalid one.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use mesarch_types::suggestion;

use crate::reader::Reader;
use crate::variables::Expanded;
use crate::yaml::{Node, Place, Value};

const DAY_MS: u64 = 86_400_000;
const DURATION_DAYS_MAX: u64 = 366;

/// A value with its place in the file. An absent field is null, and has the line of its parent.
#[derive(Clone)]
pub(crate) struct Field<'a> {
    pub(crate) reader: &'a Reader,
    path: String,
    /// The length of `services.NAME.` in the path, or 0. The name may have dots.
    service_prefix_bytes: usize,
    pub(crate) place: &'a Place,
    value: &'a Value,
}

/// A mapping with fixed keys. When it is dropped, it reports the keys that were not taken.
pub(crate) struct Mapping<'a> {
    pub(crate) field: Field<'a>,
    entries: BTreeMap<&'a str, Field<'a>>,
    /// The keys that code has asked for.
    known: Vec<String>,
}

impl<'a> Mapping<'a> {
    pub(crate) fn take(&mut self, key: &str) -> Field<'a> {
        self.known.push(key.to_owned());
        self.entries
            .get(key)
            .cloned()
            .unwrap_or_else(|| self.field.child(key, self.field.place, &Value::Null))
    }

    pub(crate) fn require(&mut self, key: &str) -> Field<'a> {
        let field = self.take(key);
        if !field.is_set() {
            field.error("this field is required");
        }
        field
    }
}

impl Drop for Mapping<'_> {
    fn drop(&mut self) {
        for (key, field) in &self.entries {
            // Messages and the manual name fields by such paths, so users copy them.
            if key.starts_with("x-mesarch.") {
                let opening = key.replace('.', ": { ");
                let closing = " }".repeat(key.matches('.').count());
                field.error(format!("the dots stand for nested keys; write `{opening}: …{closing}`"));
                continue;
            }

            let is_extension = key.starts_with("x-") && *key != "x-mesarch";
            if is_extension || self.known.iter().any(|known| known == key) {
                continue;
            }

            match suggestion::closest(key, self.known.iter().map(String::as_str)) {
                Some(known) => field.error(format!("unknown field; did you mean `{known}`?")),
                None => field.error("unknown field"),
            }
        }
    }
}

impl<'a> Field<'a> {
    pub(crate) fn root(reader: &'a Reader, node: &'a Node) -> Self {
        Self { reader, path: String::new(), service_prefix_bytes: 0, place: &node.place, value: &node.value }
    }

    fn child(&self, key: &str, place: &'a Place, value: &'a Value) -> Self {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        let service_prefix_bytes =
            if self.path == "services" { path.len() + 1 } else { self.service_prefix_bytes };
        Self { reader: self.reader, path, service_prefix_bytes, place, value }
    }

    /// Returns a node at this path of its file.
    pub(crate) fn of_node(reader: &'a Reader, path: String, node: &'a Node) -> Self {
        Self { path, ..Self::root(reader, node) }
    }

    /// Resolves a relative path, whose start depends on the file that has this field.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.place.origin.folder.join(path)
    }

    /// Returns the value of a variable for the file that has this field.
    pub(crate) fn variable(&self, name: &str) -> Result<Option<&'a String>, String> {
        Ok(self.reader.variable(name)?.or(self.place.origin.variables.get(name)))
    }

    pub(crate) fn is_set(&self) -> bool {
        !matches!(self.value, Value::Null)
    }

    pub(crate) fn is_list(&self) -> bool {
        matches!(self.value, Value::List(_))
    }

    pub(crate) fn is_mapping(&self) -> bool {
        matches!(self.value, Value::Mapping(_))
    }

    pub(crate) fn error(&self, message: impl Display) {
        let separator = if self.path.is_empty() { "" } else { ": " };
        self.reader.error(
            &self.place.origin.file,
            self.place.line,
            format!("{}{separator}{message}", self.path),
        );
    }

    /// Reports an error, and returns `None`.
    pub(crate) fn fail<T>(&self, message: impl Display) -> Option<T> {
        self.error(message);
        None
    }

    pub(crate) fn warn(&self, message: impl Display) {
        self.reader.warn(&self.place.origin.file, self.place.line, format!("{}: {message}", self.path));
    }

    /// Reports an error if the field is set.
    pub(crate) fn refuse(&self, message: impl Display) {
        if self.is_set() {
            self.error(message);
        }
    }

    /// Warns if the field is set.
    pub(crate) fn ignore(&self, reason: &str) {
        self.remark(&format!("ignored, because {reason}"));
    }

    /// Warns if the field is set. All fields with the same message share one warning.
    pub(crate) fn remark(&self, message: &str) {
        if self.is_set() {
            self.reader.remark(self.path.get(self.service_prefix_bytes..).unwrap_or(&self.path), message);
        }
    }

    /// Returns the field at a path such as `deploy.mode`, for a rule about several fields.
    pub(crate) fn get(&self, path: &str) -> Self {
        path.split('.').fold(self.clone(), |field, key| {
            field.entries().remove(key).unwrap_or_else(|| field.child(key, field.place, &Value::Null))
        })
    }

    /// Stores the value of a field that has a second spelling.
    pub(crate) fn store_once<T: PartialEq>(&self, stored: &mut Option<T>, value: Option<T>) {
        if stored.is_some() && value.is_some() && *stored != value {
            self.error("conflicts with the same setting outside of `deploy`; remove one of them");
        }
        *stored = value.or(stored.take());
    }

    /// The entries of a mapping whose keys the user chooses.
    pub(crate) fn entries(&self) -> BTreeMap<&'a str, Self> {
        let Value::Mapping(entries) = self.value else {
            self.refuse("expected a mapping");
            return BTreeMap::new();
        };
        entries.iter().map(|(key, node)| (key.as_str(), self.child(key, &node.place, &node.value))).collect()
    }

    /// A mapping with fixed keys. Also records the line of each field, to locate errors of the masters.
    pub(crate) fn mapping(&self) -> Mapping<'a> {
        let entries = self.entries();
        let lines = entries
            .values()
            .chain([self])
            .filter(|field| field.is_set())
            .map(|field| (field.path.clone(), (field.place.origin.file.clone(), field.place.line)));
        self.reader.lines.borrow_mut().extend(lines);

        Mapping { field: self.clone(), entries, known: Vec::new() }
    }

    /// The items of a list. A single value counts as a list with one item.
    pub(crate) fn items(&self) -> Vec<Self> {
        let Value::List(nodes) = self.value else {
            return if self.is_set() { vec![self.clone()] } else { Vec::new() };
        };

        let mut items = Vec::new();
        for node in nodes {
            let item = Self { place: &node.place, value: &node.value, ..self.clone() };
            if item.is_set() {
                items.push(item);
            } else {
                item.error("an item is empty");
            }
        }
        items
    }

    pub(crate) fn check_count(&self, count: usize, max: usize) {
        if count > max {
            self.error(format!("has {count} entries; the limit is {max}"));
        }
    }

    /// The text with its variables substituted; it may be empty.
    pub(crate) fn expanded(&self) -> Option<Expanded> {
        match self.value {
            Value::Null => None,
            Value::Scalar(scalar) if scalar.text.contains('\0') => self.fail("contains a null character"),
            Value::Scalar(scalar) => {
                self.reader.charge(scalar.text.len()).ok()?;
                Some(scalar.clone())
            }
            Value::List(_) | Value::Mapping(_) => {
                self.fail("expected a single value; quote a text that contains `: `")
            }
        }
    }

    /// A text that is not empty.
    pub(crate) fn text(&self) -> Option<String> {
        let text = self.expanded()?.text;
        if text.is_empty() { self.fail("must not be empty") } else { Some(text) }
    }

    pub(crate) fn texts(&self) -> Vec<String> {
        self.items().iter().filter_map(Self::text).collect()
    }

    /// A list of words, or a text that is split as in a shell.
    pub(crate) fn words(&self) -> Option<Vec<String>> {
        if self.is_list() {
            return Some(self.items().iter().map(|item| item.expanded().unwrap_or_default().text).collect());
        }

        // Unlike Compose, `shlex` drops comments. So hide each `#` as a null character, which no text has.
        let Some(words) = shlex::split(&self.expanded()?.text.replace('#', "\0")) else {
            return self.fail("the closing quote is missing");
        };
        Some(words.iter().map(|word| word.replace('\0', "#")).collect())
    }

    /// A mapping, or a list of `NAME=VALUE` and `NAME`.
    pub(crate) fn assignments(&self) -> BTreeMap<String, Option<Expanded>> {
        if !self.is_list() {
            return self
                .entries()
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value.expanded()))
                .collect();
        }

        let split = |item: Expanded| match item.text.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(Expanded { text: value.to_owned(), ..item })),
            None => (item.text, None),
        };
        self.items().iter().filter_map(Self::expanded).map(split).collect()
    }

    /// Like [`Self::assignments`], but a missing value is empty.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        self.assignments().into_iter().map(|(name, value)| (name, value.unwrap_or_default().text)).collect()
    }

    pub(crate) fn parse<T>(
        &self,
        expected: impl Display,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.expanded()?.text;
        parse(&text).or_else(|| self.fail(format!("expected {expected}, found \"{text:.80}\"")))
    }

    pub(crate) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Option<T> {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        self.parse(names.join(" or "), |text| {
            choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value)
        })
    }

    pub(crate) fn boolean(&self) -> Option<bool> {
        self.parse("true or false", |text| match text.to_lowercase().as_str() {
            "true" | "yes" | "on" => Some(true),
            "false" | "no" | "off" => Some(false),
            _ => None,
        })
    }

    pub(crate) fn is_true(&self) -> bool {
        self.boolean() == Some(true)
    }

    pub(crate) fn number(&self, range: RangeInclusive<u32>) -> Option<u32> {
        let expected = format!("a number from {} to {}", range.start(), range.end());
        self.parse(expected, |text| text.parse().ok().filter(|number| range.contains(number)))
    }

    pub(crate) fn duration_ms(&self) -> Option<u64> {
        self.duration_up_to(DURATION_DAYS_MAX)
    }

    pub(crate) fn positive_duration_ms(&self) -> Option<u64> {
        let ms = self.duration_ms()?;
        if ms == 0 { self.fail("must be at least 1ms") } else { Some(ms) }
    }

    /// A duration, or [`u64::MAX`] for `never`.
    pub(crate) fn duration_or_never_ms(&self) -> Option<u64> {
        let expected =
            format!("never, or a duration such as 10s or 1m30s, of at most {DURATION_DAYS_MAX} days");
        self.parse(expected, |text| match text {
            "never" => Some(u64::MAX),
            _ => parse_duration_ms(text).filter(|ms| *ms <= DURATION_DAYS_MAX * DAY_MS),
        })
    }

    pub(crate) fn duration_up_to(&self, days: u64) -> Option<u64> {
        let expected = format!("a duration such as 10s or 1m30s, of at most {days} days");
        self.parse(expected, |text| parse_duration_ms(text).filter(|ms| *ms <= days * DAY_MS))
    }

    pub(crate) fn bytes(&self) -> Option<u64> {
        self.parse("a size such as 512M or 1.5G", |text| {
            mesarch_types::size::parse_bytes(text).ok().filter(|bytes| (1..=10u64.pow(15)).contains(bytes))
        })
    }
}

/// Parses a sequence of numbers with units.
fn parse_duration_ms(text: &str) -> Option<u64> {
    if text == "0" || text.is_empty() {
        return text.parse().ok();
    }

    // A new part begins where a digit follows a letter: `1m30s` is `1m` and `30s`.
    let mut parts =
        text.as_bytes().chunk_by(|left, right| !(left.is_ascii_alphabetic() && right.is_ascii_digit()));
    parts.try_fold(0u64, |sum, part| {
        sum.checked_add(mesarch_types::duration::parse_ms(str::from_utf8(part).ok()?).ok()?)
    })
}
