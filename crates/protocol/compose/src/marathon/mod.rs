//! Converts Marathon's apps and groups to a Compose file. `ops/docs/how-to/moving-from-mesos.md` lists the
//! fields.
//!
//! As in the Compose reader, an object reports every key that no code has taken. The Compose reader checks
//! the result, so its rules and limits are not repeated here.

mod app;
mod container;
mod input;
mod network;

use std::cell::RefCell;
use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::reader::Reader;
use crate::stack::{NAME_BYTES_MAX, SERVICES_MAX};
use crate::writer::yaml;
use input::{Field, Object, Report};

const ID_BYTES_MAX: usize = 1024;

/// Differences that apply to every app, also if it sets no field.
const GENERAL_NOTES: [&str; 2] = [
    "all apps: instances get PORT0, PORT1, … and MESARCH_HOST, but not PORT, PORTS, PORT_NAME, HOST, MESOS_TASK_ID or \
     MARATHON_*; if a program reads these itself, set them in `command` or `environment`",
    "all apps: unless the file says otherwise, updates replace one instance at a time and roll back if they fail, a single \
     instance without ports stops first, restart delays double up to 1m, and commands run as the user of \
     your team or as nobody",
];

/// A Compose file with its differences from the apps.
#[derive(Debug)]
pub struct Conversion {
    /// The text of the Compose file.
    pub compose: String,
    /// The fields that were dropped or have another meaning, with advice.
    pub notes: Vec<String>,
}

/// An app of the input.
struct Source<'a> {
    /// The segments of its absolute id.
    id: Vec<&'a str>,
    fields: Object<'a>,
    /// The lists of dependencies of the app and of its groups, each with the id of its owner.
    dependencies: Vec<(Vec<&'a str>, Field<'a>)>,
}

/// Converts an app, a list of apps, a group, or a response of Marathon's REST API with one of these.
///
/// # Errors
/// Each error names its field.
pub fn convert(json: &str) -> Result<Conversion, Vec<String>> {
    let root: Value = serde_json::from_str(json.trim_start_matches('\u{feff}'))
        .map_err(|error| vec![format!("invalid JSON: {error}")])?;

    let report = RefCell::<Report>::default();
    let compose = yaml::write(&yaml::literal(stack(&Field::root(&report, &root))));
    let Report { mut errors, mut notes, omitted } = report.take();

    if errors.is_empty() && compose.is_empty() {
        errors.push("the input has no apps".to_owned());
    }
    if !errors.is_empty() {
        errors.dedup();
        return Err(errors);
    }

    // The apps of a group repeat the notes about its dependencies.
    let mut seen = BTreeSet::new();
    notes.retain(|note| seen.insert(note.clone()));
    notes.extend(GENERAL_NOTES.map(str::to_owned));
    if !omitted.is_empty() {
        notes.push(format!(
            "left out as status, default or without effect: {}",
            Vec::from_iter(omitted).join(", ")
        ));
    }
    notes.extend(
        refusals(&compose).iter().map(|error| format!("edit the result before you deploy it: {error}")),
    );

    Ok(Conversion { compose, notes })
}

/// Returns the errors of the Compose reader. It opens no file, because the text has a name and no relative
/// paths.
fn refusals(compose: &str) -> Vec<String> {
    let reader = Reader::default();
    let errors = match crate::load::parse(&reader, compose, Default::default()) {
        Some(root) => {
            let (name, definition) = crate::stack::read(&crate::field::Field::root(&reader, &root));
            reader.finish(name, definition).err().unwrap_or_default()
        }
        None => reader.into_errors(),
    };

    errors.iter().map(|error| format!("line {}: {}", error.line, error.message)).collect()
}

fn stack(root: &Field) -> Value {
    let mut sources = Vec::new();
    collect(root, &[], &[], &mut sources);
    if sources.len() > SERVICES_MAX {
        root.error(format!("a stack has at most {SERVICES_MAX} services; convert one group at a time"));
        return Value::Null;
    }

    let Some(first) = sources.first() else { return Value::Null };
    let is_common = |depth: &usize| {
        sources.iter().all(|source| source.id.len() > *depth && source.id.starts_with(&first.id[..*depth]))
    };
    let depth = (0..first.id.len()).rfind(is_common).unwrap_or(0);

    let mut stack = json!({ "name": match depth {
        0 if sources.len() > 1 => "marathon".to_owned(),
        _ => dns_label(&first.id[..depth.max(1)]),
    }});

    let names: Vec<String> = sources.iter().map(|source| dns_label(&source.id[depth..])).collect();
    for (source, name) in sources.iter().zip(&names) {
        if !stack["services"][name].is_null() {
            source
                .fields
                .take("id")
                .error(format!("another app also becomes the service {name}; rename one"));
        }

        let mut service = app::convert(&source.fields, &source.id, name, &mut stack);
        for other in dependencies(source, &sources) {
            service["depends_on"][&names[other]] = json!({ "condition": "service_healthy" });
        }
        stack["services"][name] = service;
    }

    stack
}

/// Finds the apps in a value. It stops after more than [`SERVICES_MAX`].
fn collect<'a>(
    field: &Field<'a>,
    group: &[&'a str],
    inherited: &[(Vec<&'a str>, Field<'a>)],
    sources: &mut Vec<Source<'a>>,
) {
    const PODS: &str =
        "pods cannot be converted, because an instance has one container; write a service for each container";

    let has = |key| field.child(key).is_set();
    if sources.len() > SERVICES_MAX {
        return;
    } else if field.value.is_array() {
        for item in &field.items() {
            collect(item, group, inherited, sources);
        }
        return;
    } else if !field.value.is_object() {
        return field.error("expected an app, a list of apps or a group");
    } else if has("containers") || field.child("spec").child("containers").is_set() {
        return field.error(PODS);
    } else if has("app") {
        return collect(&field.object().take("app"), group, inherited, sources);
    }

    let is_group = has("apps") || has("groups") || has("pods");
    let Some(id) = absolute_id(&field.child("id"), group, is_group) else { return };
    let fields =
        if id.is_empty() { field.object() } else { field.named(&format!("/{}", id.join("/"))).object() };
    fields.take("id");

    let dependencies = [inherited, &[(id.clone(), fields.take("dependencies"))]].concat();
    if !is_group {
        return sources.push(Source { id, fields, dependencies });
    }

    for pod in &fields.take("pods").items() {
        pod.error(PODS);
    }
    for member in ["apps", "groups"].iter().flat_map(|key| fields.take(key).items()) {
        collect(&member, &id, &dependencies, sources);
    }
}

fn absolute_id<'a>(field: &Field<'a>, group: &[&'a str], is_group: bool) -> Option<Vec<&'a str>> {
    if field.is_empty() {
        return if is_group { Some(group.to_vec()) } else { field.fail("this field is required") };
    }

    let id = resolve(group, field.text()?);
    if id.join("/").len() > ID_BYTES_MAX
        || (!is_group && dns_label(&id[id.len().saturating_sub(1)..]).is_empty())
    {
        return field.fail(format!("expected a path such as /shop/web, of at most {ID_BYTES_MAX} bytes"));
    }

    Some(id)
}

fn resolve<'a>(base: &[&'a str], path: &'a str) -> Vec<&'a str> {
    let mut id = if path.starts_with('/') { Vec::new() } else { base.to_vec() };
    for segment in path.split('/').filter(|segment| !matches!(*segment, "" | ".")) {
        if segment == ".." {
            id.pop();
        } else {
            id.push(segment);
        }
    }
    id
}

fn dns_label(segments: &[&str]) -> String {
    let label =
        segments.join("-").to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    label[label.len().saturating_sub(NAME_BYTES_MAX)..].trim_matches('-').to_owned()
}

/// Returns the indexes of the apps on which an app depends.
fn dependencies(source: &Source, sources: &[Source]) -> Vec<usize> {
    let members = |id: Vec<&str>| -> Vec<usize> {
        let is_member = |other: &Source| other.id.starts_with(&id) && other.id != source.id;
        (0..sources.len()).filter(|index| is_member(&sources[*index])).collect()
    };

    let mut all = Vec::new();
    for (owner, list) in &source.dependencies {
        for item in list.items() {
            let Some(path) = item.text() else { continue };
            // In real files, a relative path starts at its owner or at the owner's group.
            let bases = [&owner[..], &owner[..owner.len().saturating_sub(1)]];
            match bases.iter().map(|base| members(resolve(base, path))).find(|found| !found.is_empty()) {
                Some(found) => all.extend(found),
                None => item.dropped(format!(
                    "{path:.100} is not in the input; deploy it first, or convert both together"
                )),
            }
        }
    }

    all
}

/// Appends to a list, which may not exist yet.
fn push(list: &mut Value, item: impl Into<Value>) {
    match list.as_array_mut() {
        Some(items) => items.push(item.into()),
        None => *list = Value::Array(vec![item.into()]),
    }
}

fn duration(seconds: u32) -> Value {
    format!("{seconds}s").into()
}
