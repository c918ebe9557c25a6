//! Finds the Compose files, the variables and the name of a project.
//!
//! The deployer chooses the folder whose files the stack may take: that of the first file. `.env` has the
//! same author as the Compose files, so its `COMPOSE_FILE` cannot choose another folder.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{env_file, substitute};
use crate::field::Field;
use crate::reader::{Reader, canonical, folder_of};
use crate::stack::NAME_BYTES_MAX;
use crate::variables::Variables;
use crate::yaml::Node;

/// The names that Docker Compose tries, in its order.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// The permission bits of a folder like `/tmp`, in which every user can create files: sticky and writable.
const SHARED_FOLDER_BITS: u32 = 0o1002;

/// The choices of the command line. The variables `COMPOSE_…` and Docker Compose's defaults apply to those
/// that are empty.
#[derive(Debug, Default)]
pub struct Project {
    /// The folder in which the search for Compose files begins; empty for the current directory.
    pub folder: PathBuf,
    /// The Compose files. Later ones are merged into earlier ones.
    pub files: Vec<PathBuf>,
    /// The files that replace `.env`. Later ones override earlier ones.
    pub env_files: Vec<PathBuf>,
    /// The active profiles; `*` stands for all.
    pub profiles: Vec<String>,
    /// The name of the stack.
    pub name: Option<String>,
}

/// Loads the variables of a project, and returns the path and the text of each Compose file.
pub(super) fn open(reader: &mut Reader, project: &Project) -> Option<Vec<(PathBuf, String)>> {
    reader.path = project.folder.join(".");
    // `.env` is not loaded yet, so these variables are the deployer's own.
    let mut files =
        if project.files.is_empty() { listed_files(reader, &project.folder) } else { project.files.clone() };
    let mut env_files = project.env_files.clone();
    if env_files.is_empty() {
        env_files.extend(list(reader, "COMPOSE_ENV_FILES", ",").iter().map(|file| project.folder.join(file)));
    }
    let start = files.first().map_or(project.folder.clone(), |first| folder_of(first).to_owned());
    enter(reader, &start, files.first().unwrap_or(&start))?;
    let uses_dotenv = env_files.is_empty() && !is_dotenv_disabled(reader);
    load_variables(reader, &if uses_dotenv { Vec::from_iter(dotenv_in(reader, &start)) } else { env_files });
    let is_chosen = !files.is_empty();
    if !is_chosen {
        files = listed_files(reader, &start);
    }
    if files.is_empty() {
        files = default_files(reader, &start)?;
        enter(reader, folder_of(&files[0]), &files[0])?;
    }
    reader.path.clone_from(&files[0]);
    if uses_dotenv && reader.folder() != start {
        let path = dotenv_in(reader, reader.folder());
        let variables = read_variables(reader, path.as_slice(), Reader::read_text);
        let first = std::mem::replace(&mut reader.dotenv, variables);
        reader.dotenv.extend(first);
    }
    warn_about_unused_override(reader, &files);
    reader.compose_files.clone_from(&files);
    let mut texts = Vec::new();
    for file in files {
        let text = if is_chosen { reader.read_chosen_text(&file) } else { reader.read_text(&file) };
        let text = text.map_err(|message| reader.error(&file, 0, message)).ok()?;
        texts.push((file, text));
    }
    Some(texts)
}

/// Lets the stack take the files of a folder. An error names `subject`.
fn enter(reader: &mut Reader, folder: &Path, subject: &Path) -> Option<()> {
    reader.project = canonical(folder).map_err(|message| reader.error(subject, 0, message)).ok()?;
    Some(())
}

/// The value of a variable that configures Compose, unless it is empty.
fn setting(reader: &Reader, name: &str) -> Option<String> {
    let value = reader.variable(name).map_err(|message| reader.error(&reader.path, 0, message)).ok()?;
    value.filter(|value| !value.is_empty()).cloned()
}

/// The items of a variable that configures Compose.
pub(super) fn list(reader: &Reader, name: &str, separator: &str) -> Vec<String> {
    let value = setting(reader, name).unwrap_or_default();
    value.split(separator).map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

fn listed_files(reader: &Reader, folder: &Path) -> Vec<PathBuf> {
    let separator = setting(reader, "COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
    list(reader, "COMPOSE_FILE", &separator).iter().map(|file| folder.join(file)).collect()
}

fn is_dotenv_disabled(reader: &Reader) -> bool {
    setting(reader, "COMPOSE_DISABLE_ENV_FILE")
        .is_some_and(|value| matches!(&*value.to_lowercase(), "1" | "t" | "true"))
}

/// The file `.env` of a folder. A folder with this name is usually a Python environment.
pub(super) fn dotenv_in(reader: &Reader, folder: &Path) -> Option<PathBuf> {
    let path = Some(folder.join(".env")).filter(|path| path.exists() && !path.is_dir())?;
    check_not_planted(reader, &path, "--env-file")?;
    Some(path)
}

/// Refuses a file that the deployer has not named, if any user could have created it.
fn check_not_planted(reader: &Reader, file: &Path, flag: &str) -> Option<()> {
    let mode = folder_of(file).join(".").metadata().map_or(0, |folder| folder.mode());
    if mode & SHARED_FOLDER_BITS != SHARED_FOLDER_BITS {
        return Some(());
    }

    let message = format!(
        "any user could have put this file into its folder; if it is yours, name it with {flag}, or use a folder of your own"
    );
    reader.error(file, 0, message);
    None
}

fn load_variables(reader: &mut Reader, files: &[PathBuf]) {
    reader.dotenv = read_variables(reader, files, Reader::read_chosen_text);
}

fn read_variables(
    reader: &Reader,
    files: &[PathBuf],
    read: fn(&Reader, &Path) -> Result<String, String>,
) -> Variables {
    let mut variables = Variables::new();
    // This is the usual way to switch `.env` off.
    for file in files.iter().filter(|file| file.as_path() != Path::new("/dev/null")) {
        match read(reader, file) {
            Ok(text) => env_file::parse(reader, file, &text, &Variables::new(), &mut variables),
            Err(message) => reader.error(file, 0, message),
        }
    }
    variables
}

/// Finds the Compose file and its override in a folder, or else in the nearest one above it.
fn default_files(reader: &Reader, start: &Path) -> Option<Vec<PathBuf>> {
    for folder in [start].into_iter().chain(reader.project.ancestors().skip(1)) {
        if let Some(file) = first_of(reader, folder, DEFAULT_FILES) {
            check_not_planted(reader, &file, "-f")?;
            return Some([file].into_iter().chain(first_of(reader, folder, OVERRIDE_FILES)).collect());
        }
    }
    let message = format!(
        "name a Compose file; this folder and those above it have none of {}",
        DEFAULT_FILES.join(", ")
    );
    reader.error(&reader.project, 0, message);
    None
}

fn first_of(reader: &Reader, folder: &Path, names: [&str; 4]) -> Option<PathBuf> {
    let mut found = names.into_iter().map(|name| folder.join(name)).filter(|file| file.exists());
    let first = found.next()?;
    for other in found {
        reader.warn(&other, 0, format!("ignored, because {} comes first", first.display()));
    }
    Some(first)
}

/// Compose and Swarm read no override beside a named file. Its user may expect the opposite, because
/// `docker compose` needs no name.
fn warn_about_unused_override(reader: &Reader, files: &[PathBuf]) {
    let [file] = files else { return };
    let has_default_name = DEFAULT_FILES.iter().any(|name| file.ends_with(name));
    let unused = OVERRIDE_FILES.iter().map(|name| reader.resolve(name)).find(|other| other.exists());
    if let Some(unused) = unused.filter(|_| has_default_name) {
        let message =
            "not read, because a Compose file was named; name only the folder, or add this file with -f";
        reader.warn(&unused, 0, message.to_owned());
    }
}

/// Chooses the name of the stack, and sets `COMPOSE_PROJECT_NAME`. The variables of `documents` are not
/// substituted yet.
pub(super) fn name(reader: &mut Reader, project: &Project, documents: &[Node]) -> Option<String> {
    let of_file = documents.iter().rev().find_map(|document| document.get("name"));
    let (file, line) = match of_file {
        Some(node) => (node.place.origin.file.clone(), node.place.line),
        None => (reader.path.clone(), 0),
    };
    let given = project.name.clone().or_else(|| setting(reader, NAME_VARIABLE)).or_else(|| {
        let node = substitute(reader, "name", of_file?);
        let text = Field::of_node(reader, "name".to_owned(), &node).expanded()?.text;
        (!text.is_empty()).then_some(text)
    });
    let of_folder = || Some(canonical(reader.folder()).ok()?.file_name()?.to_str()?.to_owned());
    let wanted = given.clone().or_else(of_folder).unwrap_or_default();
    let label = wanted.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let name = label.trim_matches('-').to_owned();
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || (project.name.is_some() && name != wanted) {
        let rule = format!("use at most {NAME_BYTES_MAX} lower-case letters, digits and inner hyphens");
        reader.error(&file, line, format!("name: \"{wanted:.80}\" is not a DNS label: {rule}"));
        return None;
    }
    if given.is_some() && name != wanted {
        let effect = format!("its volumes begin with {name}_ unless they have a `name`");
        reader.warn(
            &file,
            line,
            format!("name: the stack is named {name}, because it needs a DNS label; {effect}"),
        );
    }
    reader.has_name = given.is_some();
    reader.deployer.environment.remove(NAME_VARIABLE);
    reader.dotenv.insert(NAME_VARIABLE.to_owned(), name.clone());
    Some(name)
}
