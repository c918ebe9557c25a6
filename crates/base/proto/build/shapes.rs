//! Generates a `MessageLayout` for each message, which is used to write it as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::names;
use crate::schema::{Field, Kind, Label, Message, Schema};

/// Responses to operator reads whose lists are written even if they are empty. Mesos does the same, and tools
/// access the lists without a check. All other empty lists are omitted.
const LISTS_ALWAYS_WRITTEN: [&str; 4] = ["GetTasks", "GetExecutors", "GetFrameworks", "GetAgents"];

/// The only field where Mesos adds a v0 field (`checkpoint`) to a v1 message. Tools may read it.
const AGENT_INFO_WITH_CHECKPOINT: (&str, &str) = ("mesos.v1.master.Response.GetAgents.Agent", "agent_info");

/// Name of the shape for `google.protobuf.Duration`, the only message of another package.
const DURATION: &str = "S_DURATION";

/// Returns the source code of all shapes and of `impl Shaped` for each message.
pub(crate) fn generate(schema: &Schema) -> String {
    let ids: BTreeMap<&str, usize> =
        schema.messages.iter().enumerate().map(|(id, message)| (message.name.as_str(), id)).collect();

    let mut out = String::new();
    write!(
        out,
        "static {DURATION}: MessageLayout = MessageLayout(&[\n    \
            Field {{ number: 1, key: \"\\\"seconds\\\":\", label: Label::Required, kind: Kind::I64 }},\n    \
            Field {{ number: 2, key: \"\\\"nanos\\\":\", label: Label::Required, kind: Kind::I32 }},\n]);\n"
    )
    .expect("writing to a String cannot fail");

    for (id, message) in schema.messages.iter().enumerate() {
        shape(id, message, &ids, &mut out).expect("writing to a String cannot fail");
    }
    out
}

fn shape(id: usize, message: &Message, ids: &BTreeMap<&str, usize>, out: &mut String) -> std::fmt::Result {
    let mut oneofs: Vec<_> = message.fields.iter().filter_map(|field| field.label.oneof()).collect();
    oneofs.dedup();
    assert!(oneofs.len() <= 1, "{}: `transcode` supports one oneof per message", message.name);

    writeln!(out, "static S{id}: MessageLayout = MessageLayout(&[")?;
    for field in &message.fields {
        let number = field.number;
        let key = format!("{:?}:", field.name);
        let label = label(message, field);
        let kind = kind(message, field, ids);
        writeln!(out, "    Field {{ number: {number}, key: {key:?}, label: {label}, kind: {kind} }},")?;
    }

    let path = names::type_path(&message.name);
    writeln!(out, "]);\nimpl Shaped for {path} {{ fn shape() -> &'static MessageLayout {{ &S{id} }} }}")
}

fn label(message: &Message, field: &Field) -> String {
    match &field.label {
        Label::Required if field.default.is_none() => "Label::Required".into(),
        Label::Required | Label::Optional => match field.default.as_deref() {
            Some(default) if !field.deprecated => {
                format!("Label::Default({:?})", default_json(field, default))
            }
            _ => "Label::Optional".into(),
        },
        Label::Oneof(_) => "Label::Member".into(),
        Label::Repeated if always_written(message, field) => "Label::Always".into(),
        Label::Repeated => "Label::Repeated".into(),
        Label::Map => "Label::Map".into(),
    }
}

/// Returns the default from the `.proto` file as JSON.
fn default_json(field: &Field, default: &str) -> String {
    match field.kind {
        Kind::Text | Kind::Enum(_) => format!("{default:?}"),
        Kind::Double => format!("{:?}", default.parse::<f64>().expect("protox has parsed this number")),
        Kind::Bytes | Kind::Message(_) => {
            panic!("{}: default values of this type are not supported", field.name)
        }
        Kind::Bool | Kind::I32 | Kind::I64 | Kind::U32 | Kind::U64 => default.to_owned(),
    }
}

fn kind(message: &Message, field: &Field, ids: &BTreeMap<&str, usize>) -> String {
    match &field.kind {
        Kind::Bool => "Kind::Bool".into(),
        Kind::I32 => "Kind::I32".into(),
        Kind::I64 => "Kind::I64".into(),
        Kind::U32 => "Kind::U32".into(),
        Kind::U64 => "Kind::U64".into(),
        Kind::Double => "Kind::Double".into(),
        Kind::Text => "Kind::Text".into(),
        Kind::Bytes => "Kind::Bytes".into(),
        Kind::Enum(name) => format!("Kind::Name(<{} as Enum>::name)", names::type_path(name)),
        Kind::Message(name) if name == "google.protobuf.Duration" => format!("Kind::Object(&{DURATION})"),
        Kind::Message(name) if has_checkpoint(message, field) => {
            format!("Kind::WithCheckpoint(&S{})", ids[name.as_str()])
        }
        Kind::Message(name) => format!("Kind::Object(&S{})", ids[name.as_str()]),
    }
}

/// Returns true if the message in this field is written with the additional field `checkpoint`.
fn has_checkpoint(message: &Message, field: &Field) -> bool {
    (message.name.as_str(), field.name.as_str()) == AGENT_INFO_WITH_CHECKPOINT
}

/// Returns true if this list is written even if it is empty.
fn always_written(message: &Message, field: &Field) -> bool {
    let response = message.name.contains(".Response.");
    response && !field.deprecated && LISTS_ALWAYS_WRITTEN.contains(&message.short_name())
}
