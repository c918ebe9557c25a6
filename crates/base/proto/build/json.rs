//! Generates the code that reads each message from JSON, and `impl json::Enum` for each enum.

use std::fmt::Write;

use crate::names;
use crate::schema::{Field, Kind, Label, Message, Schema};

/// Returns the source code of all implementations.
pub(crate) fn generate(schema: &Schema) -> String {
    let mut out = String::new();
    for path in &schema.enums {
        writeln!(out, "json_enum!({path});").expect("writing to a String cannot fail");
    }
    for message in &schema.messages {
        message_impl(message, &mut out).expect("writing to a String cannot fail");
    }
    out
}

fn message_impl(message: &Message, out: &mut String) -> std::fmt::Result {
    let path = names::type_path(&message.name);
    writeln!(out, "impl Message for {path} {{")?;
    writeln!(out, "    const ROOT: &'static str = {:?};", names::root(message.short_name()))?;
    let field_names: Vec<&str> = message.fields.iter().map(|field| field.name.as_str()).collect();
    writeln!(out, "    const FIELDS: &'static [&'static str] = &{field_names:?};")?;
    writeln!(out, "    const REQUIRED: u64 = {:#x};", required_bits(message))?;

    index_fn(message, out)?;
    read_fn(message, out)?;
    writeln!(out, "}}\njson_message!({path});")
}

/// Returns a bit mask in which bit n is set if field n is required.
fn required_bits(message: &Message) -> u64 {
    assert!(message.fields.len() <= 64, "{}: more than 64 fields are not supported", message.name);
    let required =
        message.fields.iter().enumerate().filter(|(_, field)| matches!(field.label, Label::Required));
    required.fold(0, |bits, (index, _)| bits | 1 << index)
}

/// The field of `UPDATE_QUOTA` with the quotas. `GET_QUOTA` writes the same list as [`NAME_IN_GET_QUOTA`],
/// and people copy that. Like any unknown field, it would be ignored, and nothing would change.
const QUOTAS: (&str, &str) = ("mesos.v1.master.Call.UpdateQuota", "quota_configs");
const NAME_IN_GET_QUOTA: &str = "configs";

fn index_fn(message: &Message, out: &mut String) -> std::fmt::Result {
    writeln!(out, "    fn index(name: &str) -> Option<usize> {{\n        match name {{")?;
    for (index, field) in message.fields.iter().enumerate() {
        writeln!(out, "            {:?} => Some({index}),", field.name)?;
        if (message.name.as_str(), field.name.as_str()) == QUOTAS {
            writeln!(out, "            {NAME_IN_GET_QUOTA:?} => Some({index}),")?;
        }
    }
    writeln!(out, "            _ => None,\n        }}\n    }}")
}

fn read_fn(message: &Message, out: &mut String) -> std::fmt::Result {
    let signature =
        "fn read<'de, A: MapAccess<'de>>(&mut self, field: usize, map: &mut A) -> Result<bool, A::Error>";
    writeln!(out, "    {signature} {{\n        match field {{")?;
    for (index, field) in message.fields.iter().enumerate() {
        writeln!(out, "            {index} => {},", read_field(message, field))?;
    }
    writeln!(out, "            _ => read::ignored(map),\n        }}\n    }}")
}

fn read_field(message: &Message, field: &Field) -> String {
    let ident = names::field(&field.name);
    let kind = kind(field);
    match &field.label {
        Label::Required => format!("read::required::<{kind}, _, _>(map, &mut self.{ident})"),
        Label::Optional => format!("read::optional::<{kind}, _, _>(map, &mut self.{ident})"),
        Label::Repeated => format!("read::repeated::<{kind}, _>(map, &mut self.{ident})"),
        Label::Map => format!("read::keyed::<{kind}, _>(map, &mut self.{ident})"),
        Label::Oneof(oneof) => {
            let variant = variant(message, oneof, field);
            format!("read::member::<{kind}, _, _>(map, &mut self.{}, {variant})", names::field(oneof))
        }
    }
}

fn variant(message: &Message, oneof: &str, field: &Field) -> String {
    let module = names::module_path(&message.name);
    format!("{module}::{}::{}", names::camel(oneof), names::camel(&field.name))
}

/// Returns the type in `json::kind` that reads the values of a field.
fn kind(field: &Field) -> String {
    match &field.kind {
        Kind::Bool => "kind::Bool".into(),
        Kind::I32 => "kind::Int<i32>".into(),
        Kind::I64 => "kind::Int<i64>".into(),
        Kind::U32 => "kind::Int<u32>".into(),
        Kind::U64 => "kind::Int<u64>".into(),
        Kind::Double => "kind::Double".into(),
        Kind::Text => "kind::Text".into(),
        Kind::Bytes => "kind::Base64".into(),
        Kind::Enum(name) => format!("kind::Name<{}>", names::type_path(name)),
        Kind::Message(name) if name == "google.protobuf.Duration" => {
            "kind::Object<prost_types::Duration>".into()
        }
        Kind::Message(name) => format!("kind::Object<{}>", names::type_path(name)),
    }
}
