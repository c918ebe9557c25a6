//! Writes a definition as a Compose file, from which the reader gets the same definition.
//!
//! The API accepts more than Compose can express. Each function therefore takes what it has written out of
//! its message, and [`Draft::rest`] lists all that remains in `x-mesarch.untranslated`. The reader refuses
//! that field.

mod container;
mod mounts;
mod scheduling;
mod task;
pub(crate) mod yaml;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::mem::take;

use mesarch_proto::mesos::v1::Secret;
use mesarch_proto::stack::Definition;
use mesarch_types::duration::{UnitStyle, format_exact};
use serde_json::{Value, json};

/// The parts of a file that its services share.
struct Shared {
    /// The top level.
    file: Value,
    /// The names of the variables that stand for secrets.
    placeholders: BTreeSet<String>,
}

/// The fields of one service.
struct Draft<'a> {
    name: &'a str,
    fields: Value,
    shared: &'a mut Shared,
}

/// Writes the services and the user of a definition.
///
/// No value of a secret is written. Each becomes a required variable, whose message is the name in the
/// secret's `reference`.
pub fn write(name: &str, definition: Definition) -> String {
    let mut shared = Shared { file: json!({ "name": name }), placeholders: BTreeSet::new() };
    shared.file["x-mesarch"]["user"] = yaml::literal(non_empty(definition.user));

    for mut service in definition.services {
        let name = take(&mut service.name);
        let mut draft = Draft { name: &name, fields: json!({}), shared: &mut shared };
        draft.scheduling(&mut service);
        draft.network(&mut service);
        draft.task(&mut service);
        draft.rest("service", &service);

        let fields = draft.fields;
        shared.file["services"][name.as_str()] = fields;
    }

    yaml::write(&shared.file)
}

fn non_empty(text: String) -> Value {
    if text.is_empty() { Value::Null } else { text.into() }
}

fn duration(millis: u64) -> String {
    if millis == u64::MAX { "never".to_owned() } else { format_exact(millis, UnitStyle::Short) }
}

/// Writes a whole number without a fraction.
fn number(amount: f64) -> Value {
    if amount.fract() == 0.0 && (0.0..1e15).contains(&amount) { json!(amount as u64) } else { json!(amount) }
}

/// The only part of a secret that is written.
fn description(secret: &Secret) -> &str {
    secret.reference.as_ref().map_or("sealed", |reference| reference.name.as_str())
}

impl Draft<'_> {
    /// Returns the field at a path with dots. Creates the mappings above it.
    fn field(&mut self, path: &str) -> &mut Value {
        path.split('.').fold(&mut self.fields, |mapping, key| &mut mapping[key])
    }

    /// Sets a field. `None` omits it.
    fn set(&mut self, path: &str, value: impl Into<Value>) {
        *self.field(path) = yaml::literal(value.into());
    }

    /// Adds an item to a list.
    fn push(&mut self, path: &str, item: impl Into<Value>) {
        let item = yaml::literal(item.into());
        match self.field(path) {
            Value::Array(items) => items.push(item),
            unset => *unset = Value::Array(vec![item]),
        }
    }

    fn untranslated(&mut self, name: &str, value: &impl Debug) {
        self.push("x-mesarch.untranslated", format!("{name}: {value:?}"));
    }

    /// Lists a message that still has a value.
    fn rest<M: Debug + Default + PartialEq>(&mut self, name: &str, message: &M) {
        if *message != M::default() {
            self.untranslated(name, message);
        }
    }

    /// Returns a new name for the secret of a variable or a path, and the text that stands for its value.
    fn placeholder(&mut self, place: &str, secret: &Secret) -> (String, String) {
        let parts = [self.name, place]
            .into_iter()
            .flat_map(|text| text.split(|letter: char| !letter.is_ascii_alphanumeric()));
        let mut stem =
            parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("_").to_ascii_uppercase();
        if !stem.starts_with(|letter: char| letter.is_ascii_alphabetic()) {
            stem.insert(0, '_');
        }

        let mut name = stem.clone();
        if self.shared.placeholders.contains(&name) {
            // No stem has two underscores in a row.
            name = format!("{stem}__{}", self.shared.placeholders.len());
        }
        self.shared.placeholders.insert(name.clone());

        let message = description(secret);
        let text = format!("${{{name}:?{message}}}");
        (name, text)
    }
}
