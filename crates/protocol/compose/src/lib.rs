//! Reads a Compose file, and the files that it names, as the definition of a stack.
//! `ops/docs/reference/compose.md` lists the fields.
//!
//! Start reading at [`read_project`], then at `load/`, and at the table of fields in `service.rs`.
//! [`marathon`] writes a Compose file for Marathon's apps, and [`write()`] one for a definition.
//!
//! # Invariants
//!
//! - No field is dropped silently: a mapping reports every key that no code has taken.
//! - An error does not end its stage, so that the user gets all errors of the files, or else of the fields,
//!   at once.
//! - The definition does not depend on the order of keys.
//! - Only `reader.rs` reads files and variables. It checks each with [`Deployer`], and lists it.
//! - Time, memory and recursion are bounded for every input.

mod container;
mod dependencies;
mod deploy;
mod deployer;
mod field;
mod health;
mod load;
pub mod marathon;
mod network;
mod ports;
mod reader;
mod resources;
mod service;
mod stack;
mod table;
mod variables;
mod volumes;
mod writer;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use mesarch_proto::stack::Definition;

pub use deployer::Deployer;
use field::Field;
pub use load::Project;
use reader::Reader;
pub use writer::write;

/// The content of a valid Compose file.
#[derive(Debug)]
pub struct ComposeFile {
    /// The name of the stack.
    pub name: String,
    /// The services, sorted by name.
    pub definition: Definition,
    /// Remarks about fields that have no effect, or another one than in Compose.
    pub warnings: Vec<Diagnostic>,
    /// The Compose files in the order of their merge, without included and extended ones.
    pub compose_files: Vec<PathBuf>,
    /// The further files that were read, after following links. Those in the folder of the Compose file are
    /// relative to it.
    pub files: BTreeSet<PathBuf>,
    /// The variables that were taken from the deployer's environment.
    pub variables: BTreeSet<String>,
    has_name: bool,
    path: PathBuf,
    /// The file and the line of each field, by its path.
    lines: BTreeMap<String, (PathBuf, usize)>,
}

/// An error or a warning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    file: PathBuf,
    /// 0 for the whole file.
    line: usize,
    message: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.file.display(), self.message),
            line => write!(f, "{}:{line}: {}", self.file.display(), self.message),
        }
    }
}

/// Reads a project.
///
/// # Errors
/// The errors are sorted by file and line.
pub fn read_project(project: &Project, deployer: Deployer) -> Result<ComposeFile, Vec<Diagnostic>> {
    let mut reader = Reader::new(deployer);
    let Some(root) = load::load(&mut reader, project) else { return Err(reader.into_errors()) };
    let (name, definition) = stack::read(&Field::root(&reader, &root));
    reader.finish(name, definition)
}

/// Reads the project of one Compose file. `name` replaces the name of the stack.
///
/// # Errors
/// As for [`read_project`].
pub fn read(path: &Path, name: Option<&str>, deployer: Deployer) -> Result<ComposeFile, Vec<Diagnostic>> {
    let project =
        Project { files: vec![path.to_owned()], name: name.map(str::to_owned), ..Project::default() };
    read_project(&project, deployer)
}

impl ComposeFile {
    /// Returns false if only the folder names the stack.
    pub fn has_name(&self) -> bool {
        self.has_name
    }

    /// Returns true if a service has the section `deploy`, as in a file for Swarm.
    pub fn has_deploy_section(&self, service: &str) -> bool {
        self.lines.contains_key(&format!("services.{service}.deploy"))
    }

    /// Adds the file and the line to an error of the masters, which has the form
    /// `services.NAME: FIELD: message`.
    pub fn locate(&self, error: &str) -> Diagnostic {
        let mut parts = error.split(": ");
        let service = parts.next().unwrap_or_default();
        let field = parts.next().unwrap_or_default();

        // The field may be nested in the service. The shortest path wins; without one, use the service's
        // line.
        let prefix = format!("{service}.");
        let suffix = format!(".{field}");
        let fields =
            self.lines.iter().filter(|(path, _)| path.starts_with(&prefix) && path.ends_with(&suffix));

        // The paths of a service `web.api` also begin like those of `web`.
        let prefixes = self.definition.services.iter().map(|other| format!("services.{}.", other.name));
        let longer: Vec<_> = prefixes.filter(|other| other.len() > prefix.len()).collect();
        let location = fields
            .filter(|(path, _)| !longer.iter().any(|other| path.starts_with(other.as_str())))
            .min_by_key(|(path, _)| path.len())
            .map(|(_, location)| location)
            .or(self.lines.get(service));

        let (file, line) = location.cloned().unwrap_or_else(|| (self.path.clone(), 0));
        Diagnostic { file, line, message: error.to_owned() }
    }
}
