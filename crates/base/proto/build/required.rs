//! Generates a `Table` for each message. It lists the required fields, the lists of messages, and the fields
//! whose messages have any of these.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use crate::names;
use crate::schema::{Field, Kind, Label, Message, Schema};

/// Returns the source code of all tables and of `impl Required` for each message.
pub(crate) fn generate(schema: &Schema) -> String {
    let with_required = containing(schema, |field| matches!(field.label, Label::Required));
    let with_lists = containing(schema, is_list);
    let with_maps = leading_to_maps(schema, &with_required);
    let ids: BTreeMap<&str, usize> =
        schema.messages.iter().enumerate().map(|(id, message)| (message.name.as_str(), id)).collect();

    let mut out = String::new();
    for (id, message) in schema.messages.iter().enumerate() {
        let leads = with_maps.contains(message.name.as_str());
        table(id, message, leads, [&with_required, &with_lists], &ids, &mut out)
            .expect("writing to a String cannot fail");
    }
    out
}

fn is_list(field: &Field) -> bool {
    matches!((&field.label, &field.kind), (Label::Repeated, Kind::Message(_)))
}

/// Returns the names of all messages that have a field for which `is_wanted` is true, at any depth.
fn containing(schema: &Schema, is_wanted: fn(&Field) -> bool) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    loop {
        let before = found.len();
        for message in &schema.messages {
            let has_wanted_field = message.fields.iter().any(|field| {
                is_wanted(field)
                    || matches!(&field.kind, Kind::Message(name) if found.contains(name.as_str()))
            });
            if has_wanted_field {
                found.insert(message.name.as_str());
            }
        }
        if found.len() == before {
            return found;
        }
    }
}

/// Returns the names of all messages that contain, at any depth, a map whose values have required fields.
fn leading_to_maps<'a>(schema: &'a Schema, with_required: &BTreeSet<&str>) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    loop {
        let before = found.len();
        for message in &schema.messages {
            let leads_to_map = message.fields.iter().any(|field| match &field.kind {
                Kind::Message(name) if matches!(field.label, Label::Map) => {
                    with_required.contains(name.as_str())
                }
                Kind::Message(name) => found.contains(name.as_str()),
                _ => false,
            });
            if leads_to_map {
                found.insert(message.name.as_str());
            }
        }
        if found.len() == before {
            return found;
        }
    }
}

fn table(
    id: usize,
    message: &Message,
    leads_to_maps: bool,
    sets: [&BTreeSet<&str>; 2],
    ids: &BTreeMap<&str, usize>,
    out: &mut String,
) -> std::fmt::Result {
    writeln!(
        out,
        "static T{id}: Table = Table {{ root: {:?}, leads_to_maps: {leads_to_maps}, fields: &[",
        names::root(message.short_name())
    )?;
    for field in &message.fields {
        let required = matches!(field.label, Label::Required);
        let check = check(field, sets, ids);
        if required || check != "Check::Nothing" {
            let name = &field.name;
            let number = field.number;
            writeln!(
                out,
                "    Field {{ number: {number}, name: {name:?}, required: {required}, check: {check} }},"
            )?;
        }
    }
    writeln!(out, "] }};")?;

    let path = names::type_path(&message.name);
    writeln!(out, "impl Required for {path} {{ fn table() -> &'static Table {{ &T{id} }} }}")
}

/// Returns the check for the field's value.
fn check(
    field: &Field,
    [with_required, with_lists]: [&BTreeSet<&str>; 2],
    ids: &BTreeMap<&str, usize>,
) -> String {
    match (&field.kind, &field.label) {
        (Kind::Enum(name), Label::Required) => format!("Check::Enum({}::is_valid)", names::type_path(name)),
        (Kind::Message(name), Label::Repeated) => {
            format!("Check::List(&T{}, size_of::<{}>())", ids[name.as_str()], names::type_path(name))
        }
        (Kind::Message(name), label)
            if with_required.contains(name.as_str())
                || (with_lists.contains(name.as_str()) && !matches!(label, Label::Map)) =>
        {
            let id = ids[name.as_str()];
            let path = names::type_path(name);
            match label {
                Label::Map => {
                    let empty = format!("|| prost::Message::encode_to_vec(&{path}::default())");
                    format!("Check::MapValue(&T{id}, {empty})")
                }
                _ => format!("Check::Message(&T{id})"),
            }
        }
        _ => "Check::Nothing".into(),
    }
}
