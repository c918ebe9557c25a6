//! Loads a project as Docker Compose does, and yields one document. The readers of fields see no variables,
//! tags, `include`, `extends` or `profiles`.
//!
//! | stage | file |
//! |---|---|
//! | find the Compose files, the variables and the name | `project.rs`, `env_file.rs` |
//! | parse each file, and substitute its variables | this one |
//! | resolve its `include`, and then its `extends` | `references.rs` |
//! | merge it into the earlier files | `merge.rs` |
//! | drop the services of inactive profiles | `profiles.rs` |
//!
//! Each value keeps its [`Origin`]. An error therefore names the file that has the value, and a relative path
//! needs no rewriting.

pub(crate) mod env_file;
mod merge;
mod profiles;
mod project;
mod references;

use std::rc::Rc;

pub use self::project::Project;
use crate::field::Field;
use crate::reader::Reader;
use crate::variables::expand;
use crate::yaml::{self, Node, Origin, Value};

/// The size that a value counts at each stage, in addition to its text.
const NODE_COST_BYTES: usize = 8;

/// The size of a value without its children.
fn own_cost(node: &Node) -> usize {
    let keys: usize = node.entries().into_iter().flatten().map(|(key, _)| key.len()).sum();
    NODE_COST_BYTES + keys + node.text().map_or(0, str::len)
}

/// Returns the document with a valid `name`, or `None` after it has reported errors.
pub(crate) fn load(reader: &mut Reader, project: &Project) -> Option<Node> {
    let mut documents = Vec::new();
    for (file, text) in project::open(reader, project)? {
        let origin = Origin { file, folder: reader.folder().to_owned(), ..Origin::default() };
        documents.push(parse_yaml(reader, &text, origin)?);
    }

    let name = project::name(reader, project, &documents)?;
    let reader = &*reader;
    let documents: Vec<_> = documents.iter().map(|document| substitute(reader, "", document)).collect();
    let root = references::combine(reader, &documents, &mut Vec::new())?;

    if root.entries().is_none() {
        let field = Field::root(reader, &root);
        return field.fail(if field.is_set() { "expected a mapping" } else { "the file is empty" });
    }

    let root = profiles::select(reader, project, &root);
    (!reader.has_errors()).then(|| root.with_entry("name", Some(root.with_text(&name))))
}

/// Parses one file, and substitutes its variables.
pub(crate) fn parse(reader: &Reader, text: &str, origin: Origin) -> Option<Node> {
    Some(substitute(reader, "", &parse_yaml(reader, text, origin)?))
}

fn parse_yaml(reader: &Reader, text: &str, origin: Origin) -> Option<Node> {
    let origin = Rc::new(origin);
    yaml::parse(text, origin.clone())
        .map_err(|(line, message)| reader.error(&origin.file, line, message))
        .ok()
}

/// Substitutes the variables in all values below `path`. Keys stay as they are.
fn substitute(reader: &Reader, path: &str, node: &Node) -> Node {
    if reader.charge(own_cost(node)).is_err() {
        return node.clone();
    }

    let origin = &node.place.origin;
    match &*node.value {
        Value::Null => node.clone(),
        Value::Scalar(scalar) => {
            match expand(reader, &[&*origin.variables], &origin.file, node.place.line, &scalar.text) {
                Ok(expanded) => node.with(Value::Scalar(expanded)),
                Err(message) => {
                    Field::of_node(reader, path.to_owned(), node).error(message);
                    node.clone()
                }
            }
        }
        Value::List(items) => {
            node.with(Value::List(items.iter().map(|item| substitute(reader, path, item)).collect()))
        }
        Value::Mapping(entries) => {
            let entries = entries.iter().map(|(key, entry)| {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                (key.clone(), substitute(reader, &path, entry))
            });
            node.with(Value::Mapping(entries.collect()))
        }
    }
}
