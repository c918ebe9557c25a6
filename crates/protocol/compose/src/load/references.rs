//! Resolves `include` and `extends`, and merges the files of a project.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::merge::{merge, without_tags};
use super::{env_file, parse, project::dotenv_in};
use crate::field::Field;
use crate::reader::{Reader, folder_of};
use crate::variables::Variables;
use crate::yaml::{Node, Origin, Value};

/// Maximum length of a chain of `include` or of `extends`.
const DEPTH_MAX: usize = 16;
/// The top-level fields that an included project contributes.
const SECTIONS: [&str; 5] = ["configs", "networks", "secrets", "services", "volumes"];

/// Merges the files of a project. `chain` has the canonical paths of the included files that lead to it.
pub(super) fn combine(reader: &Reader, documents: &[Node], chain: &mut Vec<PathBuf>) -> Option<Node> {
    let mut combined: Option<Node> = None;
    for document in documents {
        let document = resolve_extends(reader, &resolve_includes(reader, document, chain)?);
        let merged = combined.map_or_else(|| document.clone(), |base| merge(reader, &[], &base, &document));
        combined = Some(without_tags(reader, &merged));
    }
    combined
}

/// Adds the included projects to a file, whose own fields override theirs.
fn resolve_includes(reader: &Reader, document: &Node, chain: &mut Vec<PathBuf>) -> Option<Node> {
    let Some(include) = document.get("include") else { return Some(document.clone()) };
    let mut document = document.with_entry("include", None);
    for item in Field::of_node(reader, "include".to_owned(), include).items() {
        let included = load_included(&item, chain)?;
        let sections =
            SECTIONS.iter().filter_map(|key| Some(((*key).to_owned(), included.get(key)?.clone())));
        document = merge(reader, &[], &included.with(Value::Mapping(sections.collect())), &document);
    }
    Some(document)
}

fn load_included(item: &Field, chain: &mut Vec<PathBuf>) -> Option<Node> {
    let paths = |field: &Field| field.texts().iter().map(|text| field.resolve(text)).collect::<Vec<_>>();
    let (files, folder, mut env_files) = if item.is_mapping() {
        let mut fields = item.mapping();
        (
            paths(&fields.require("path")),
            paths(&fields.take("project_directory")).pop(),
            paths(&fields.take("env_file")),
        )
    } else {
        (paths(item), None, Vec::new())
    };
    let Some(first) = files.first() else { return item.fail("needs the path of a Compose file") };
    let location = first.canonicalize().unwrap_or_else(|_| first.clone());
    if chain.contains(&location) {
        return item.fail(format!("{} includes itself", first.display()));
    }
    if chain.len() >= DEPTH_MAX {
        return item.fail(format!("files are included more than {DEPTH_MAX} levels deep"));
    }
    let folder = folder.unwrap_or_else(|| folder_of(first).to_owned());
    if env_files.is_empty() {
        env_files.extend(dotenv_in(item.reader, &folder));
    }
    let outer = &item.place.origin.variables;
    let mut variables = Variables::new();
    for file in env_files.iter().filter(|file| file.as_path() != Path::new("/dev/null")) {
        env_file::parse(item.reader, file, &read(item, file)?, outer, &mut variables);
    }
    item.reader.charge(outer.iter().map(|(name, value)| name.len() + value.len()).sum()).ok()?;
    variables.extend(Variables::clone(outer));
    let variables = Rc::new(variables);
    let mut documents = Vec::new();
    for file in &files {
        let origin = Origin { file: file.clone(), folder: folder.clone(), variables: variables.clone() };
        documents.push(parse(item.reader, &read(item, file)?, origin)?);
    }
    chain.push(location);
    let combined = combine(item.reader, &documents, chain);
    chain.pop();
    combined
}

fn read(field: &Field, file: &Path) -> Option<String> {
    let name = file.display().to_string();
    if name.contains("://") || name.contains("git@") {
        return field.fail("only local files can be read; download this one into the project");
    }
    field.reader.read_text(file).map_err(|error| field.error(format!("{name}: {error}"))).ok()
}

/// Merges each service of a file into the one that it extends.
fn resolve_extends(reader: &Reader, document: &Node) -> Node {
    let Some((node, services)) = document.get("services").and_then(|node| Some((node, node.entries()?)))
    else {
        return document.clone();
    };
    let mut bases = Bases { reader, files: BTreeMap::new() };
    let services = services.iter().map(|(name, service)| {
        (name.clone(), bases.extend(document, name, service, 0).unwrap_or_else(|| service.clone()))
    });
    document.with_entry("services", Some(node.with(Value::Mapping(services.collect()))))
}

/// Cache of the files that services extend.
struct Bases<'a> {
    reader: &'a Reader,
    files: BTreeMap<PathBuf, Option<Node>>,
}

impl Bases<'_> {
    /// Returns a service of `document` with the fields that it inherits. `depth` services lead to it.
    fn extend(&mut self, document: &Node, name: &str, service: &Node, depth: usize) -> Option<Node> {
        let Some(extends) = service.get("extends") else { return Some(service.clone()) };
        let reader = self.reader;
        let field = Field::of_node(reader, format!("services.{name}.extends"), extends);
        if depth >= DEPTH_MAX {
            return field.fail(format!(
                "the services extend each other in a cycle, or more than {DEPTH_MAX} levels deep"
            ));
        }
        let (base_name, file) = if field.is_mapping() {
            let mut fields = field.mapping();
            (fields.require("service").text(), fields.take("file").text())
        } else {
            (field.text(), None)
        };
        let Some(base_name) = base_name else { return Some(service.with_entry("extends", None)) };
        let document = match file {
            Some(file) => self.open(&field, field.resolve(&file))?,
            None => document.clone(),
        };
        let Some(base) = document.get("services").and_then(|services| services.get(&base_name)) else {
            return field
                .fail(format!("{} has no service {base_name:?}", document.place.origin.file.display()));
        };
        let base = without_tags(reader, &self.extend(&document, &base_name, base, depth + 1)?);
        let mut own = service.with_entry("extends", None);
        // The tag of a whole service refers to earlier files.
        let tag = std::mem::replace(&mut own.tag, base.tag);
        let mut merged = merge(reader, &["services", name], &base, &own);
        merged.tag = tag;
        Some(merged)
    }

    fn open(&mut self, field: &Field, file: PathBuf) -> Option<Node> {
        let load = |file: &PathBuf| {
            let variables = field.place.origin.variables.clone();
            let origin = Origin { file: file.clone(), folder: folder_of(file).to_owned(), variables };
            parse(field.reader, &read(field, file)?, origin)
        };
        self.files.entry(file).or_insert_with_key(load).clone()
    }
}
