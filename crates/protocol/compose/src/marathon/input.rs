//! Typed access to Marathon's JSON. A conversion returns `None` for an absent field, and after it has
//! reported an invalid one.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;

use serde_json::Value;

/// Maximum length of a list. A longer one is an error.
const ITEMS_MAX: usize = 1000;

/// Fields in which Marathon's responses describe the state of an app.
const STATUS: &str = "deployments lastTaskFailure readinessCheckResults taskStats tasks tasksHealthy \
                      tasksRunning tasksStaged tasksUnhealthy version versionInfo";

/// Fields without an equivalent: the key, its default as JSON, and advice.
const DROPPED: &[(&str, &str, &str)] = &[
    ("acceptedResourceRoles", r#"["*"]"#, "use a constraint on an attribute to choose agents"),
    ("appc", "", "use a Docker image"),
    ("backoffFactor", "1.15", "the delay doubles"),
    ("cache", "false", "each instance downloads the file"),
    ("credential", "", "use `mesarch registry login`, or give the agents --docker-config"),
    ("delaySeconds", "15", "checks begin at once, and `start_period` covers the start"),
    ("destPath", "", "rename the file in `command`"),
    ("disk", "0", "a service reserves no disk space"),
    ("enforceRole", "false", "a stack has one role"),
    ("executable", "false", "run `chmod +x` in `command`"),
    ("executor", r#""//cmd""#, "services have no custom executors"),
    ("extract", "true", "archives are always unpacked; download this one in `command`"),
    ("httpStatusCodesForReady", "[200]", "every status from 200 to 399 passes"),
    ("ignoreHttp1xx", "false", "every status from 200 to 399 passes"),
    ("ipAddress", "", "instances have no addresses of their own; use the name of the service"),
    ("ipProtocol", r#""IPv4""#, "to check over IPv6, write `healthcheck.test`"),
    ("killSelection", r#""YOUNGEST_FIRST""#, "you cannot choose the instances that scaling down stops"),
    ("linuxInfo", "", "in Docker, use `security_opt` and `shm_size`"),
    ("preserveLastResponse", "false", "responses are not stored"),
    ("pullConfig", "", "use `mesarch registry login`, or give the agents --docker-config"),
    ("residency", "", "a service stays with its data until `mesarch stack volume assign`"),
    ("role", r#""*""#, "choose the team or role with `mesarch stack deploy --team`"),
    ("storeUrls", "", "use `x-mesarch.fetch`"),
    ("tty", "false", "instances have no terminal; use `mesarch exec`"),
];

#[derive(Default)]
pub(super) struct Report {
    pub(super) errors: Vec<String>,
    pub(super) notes: Vec<String>,
    /// Keys of status fields, and of dropped fields without an effect.
    pub(super) omitted: BTreeSet<String>,
}

/// A value with its path. An absent field is null.
#[derive(Clone)]
pub(super) struct Field<'a> {
    report: &'a RefCell<Report>,
    path: String,
    key: &'a str,
    pub(super) value: &'a Value,
}

/// An object with fixed keys. When it is dropped, it reports the keys that were not taken.
pub(super) struct Object<'a> {
    pub(super) field: Field<'a>,
    taken: RefCell<Vec<&'a str>>,
}

impl<'a> Object<'a> {
    pub(super) fn take(&self, key: &'a str) -> Field<'a> {
        self.taken.borrow_mut().push(key);
        self.field.child(key)
    }

    /// Takes a text that must not be empty.
    pub(super) fn require(&self, key: &'a str) -> Option<&'a str> {
        let field = self.take(key);
        if field.is_empty() { field.fail("this field is required") } else { field.text() }
    }
}

impl Drop for Object<'_> {
    fn drop(&mut self) {
        for (key, field) in self.field.entries() {
            match DROPPED.iter().find(|(name, ..)| *name == key) {
                _ if self.taken.borrow().contains(&key) => {}
                _ if STATUS.split(' ').any(|name| name == key) => field.omit(),
                Some((_, default, _)) if field.value.to_string().trim_end_matches(".0") == *default => {
                    field.omit()
                }
                Some((.., advice)) => field.dropped(advice),
                None => field.dropped("this field has no known equivalent"),
            }
        }
    }
}

impl<'a> Field<'a> {
    pub(super) fn root(report: &'a RefCell<Report>, value: &'a Value) -> Self {
        Self { report, path: String::new(), key: "", value }
    }

    /// Begins the paths of all children with the id of an app.
    pub(super) fn named(&self, id: &str) -> Self {
        Self { path: format!("{id}: "), ..self.clone() }
    }

    pub(super) fn child(&self, key: &'a str) -> Self {
        let dot = if self.path.is_empty() || self.path.ends_with(": ") { "" } else { "." };
        Self {
            report: self.report,
            path: format!("{}{dot}{key:.100}", self.path),
            key,
            value: &self.value[key],
        }
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    pub(super) fn is_empty(&self) -> bool {
        match self.value {
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(entries) => entries.is_empty(),
            other => other.is_null(),
        }
    }

    fn line(&self, message: impl Display) -> String {
        let separator = if self.path.is_empty() || self.path.ends_with(": ") { "" } else { ": " };
        format!("{}{separator}{message}", self.path)
    }

    pub(super) fn error(&self, message: impl Display) {
        self.report.borrow_mut().errors.push(self.line(message));
    }

    /// Reports an error, and returns `None`.
    pub(super) fn fail<T>(&self, message: impl Display) -> Option<T> {
        self.error(message);
        None
    }

    /// Reports a change of meaning.
    pub(super) fn note(&self, message: impl Display) {
        self.report.borrow_mut().notes.push(self.line(message));
    }

    /// Reports that the output lacks the field, if the input has it.
    pub(super) fn dropped(&self, advice: impl Display) {
        // An empty item of a list is an item with all defaults.
        if self.is_empty() && !self.path.ends_with(']') {
            self.omit()
        } else {
            self.note(format!("dropped: {advice}"))
        }
    }

    /// Adds the key to the summary of fields without an effect.
    pub(super) fn omit(&self) {
        if self.is_set() {
            self.report.borrow_mut().omitted.insert(self.key.to_owned());
        }
    }

    /// The error does not quote the value, which may be secret.
    fn typed<T>(&self, expected: impl Display, value: Option<T>) -> Option<T> {
        if value.is_none() && self.is_set() { self.fail(format!("expected {expected}")) } else { value }
    }

    /// A text that is not empty.
    pub(super) fn text(&self) -> Option<&'a str> {
        self.typed("a text", self.value.as_str()).filter(|text| !text.is_empty())
    }

    /// A text, a number or a boolean as a text.
    pub(super) fn scalar(&self) -> Option<String> {
        match self.value {
            Value::String(text) => Some(text.clone()),
            Value::Number(_) | Value::Bool(_) => Some(self.value.to_string()),
            _ => self.fail("expected a text"),
        }
    }

    pub(super) fn choice(&self, choices: &[&str]) -> Option<&'a str> {
        self.typed(choices.join(" or "), self.value.as_str().filter(|text| choices.contains(text)))
    }

    pub(super) fn is_true(&self) -> bool {
        self.typed("true or false", self.value.as_bool()) == Some(true)
    }

    pub(super) fn number(&self, max: f64) -> Option<f64> {
        let number = self.value.as_f64().filter(|number| (0.0..=max).contains(number));
        self.typed(format!("a number from 0 to {max}"), number)
    }

    pub(super) fn integer(&self, max: u32) -> Option<u32> {
        let number =
            self.value.as_f64().filter(|number| (0.0..=max.into()).contains(number) && number.fract() == 0.0);
        self.typed(format!("a whole number from 0 to {max}"), number).map(|number| number as u32)
    }

    pub(super) fn seconds(&self) -> Option<u32> {
        self.integer(i32::MAX as u32)
    }

    pub(super) fn items(&self) -> Vec<Self> {
        let items = self.value.as_array().filter(|items| items.len() <= ITEMS_MAX);
        let items = self.typed(format!("a list of at most {ITEMS_MAX} items"), items).into_iter().flatten();

        let item = |(index, value)| Self { path: format!("{}[{index}]", self.path), value, ..self.clone() };
        let items = items.enumerate().map(item);
        items
            .filter_map(|item| if item.is_set() { Some(item) } else { item.fail("must not be null") })
            .collect()
    }

    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        let entries = self.typed("an object", self.value.as_object()).into_iter().flatten();
        entries.map(|(key, _)| (key.as_str(), self.child(key))).collect()
    }

    pub(super) fn object(&self) -> Object<'a> {
        Object { field: self.clone(), taken: RefCell::default() }
    }
}
