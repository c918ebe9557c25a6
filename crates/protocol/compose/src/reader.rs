//! Shared context for reading one project: variables, access to files, and the diagnostics.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mesarch_proto::stack::Definition;
use mesarch_types::archive::{ENTRY_BYTES, Entry, Kind, PATH_BYTES_MAX, UNPACKED_BYTES_MAX};

use crate::variables::Variables;
use crate::{ComposeFile, Deployer, Diagnostic};

/// Maximum size of a Compose file, and of a file with variables.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// The size that each file counts in addition to its content.
const FILE_COST_BYTES: usize = 1024;
/// Maximum size of all files and texts, counted at each use.
const TOTAL_BYTES_MAX: usize = 16 << 20;
/// Maximum nesting in a copied folder. A cycle of links ends here.
const FOLDER_DEPTH_MAX: usize = 32;
/// Maximum number of errors, and of warnings. Further ones are not shown.
const DIAGNOSTICS_MAX: usize = 1000;

#[derive(Default)]
pub(crate) struct Reader {
    /// The first Compose file. Its folder is the start of relative paths.
    pub(crate) path: PathBuf,
    /// The canonical path of the folder whose files the stack may take.
    pub(crate) project: PathBuf,
    pub(crate) deployer: Deployer,
    /// The variables of `.env`, or of the files that replace it.
    pub(crate) dotenv: Variables,
    /// The Compose files in the order of their merge, without included and extended ones.
    pub(crate) compose_files: Vec<PathBuf>,
    /// False if only the folder names the stack.
    pub(crate) has_name: bool,
    /// Canonical paths.
    taken_files: RefCell<BTreeSet<PathBuf>>,
    taken_variables: RefCell<BTreeSet<String>>,
    /// The line of the first use, and the names, by file.
    unset_variables: RefCell<BTreeMap<PathBuf, (usize, BTreeSet<String>)>>,
    pub(crate) lines: RefCell<BTreeMap<String, (PathBuf, usize)>>,
    errors: RefCell<Vec<Diagnostic>>,
    warnings: RefCell<Vec<Diagnostic>>,
    /// The names of the fields or variables that share a warning, by its message.
    remarks: RefCell<BTreeMap<String, BTreeSet<String>>>,
    total_bytes: Cell<usize>,
}

impl Reader {
    pub(crate) fn new(deployer: Deployer) -> Self {
        Self { deployer, ..Self::default() }
    }

    /// Returns the value of a variable in the deployer's environment, or else in `.env`.
    pub(crate) fn variable(&self, name: &str) -> Result<Option<&String>, String> {
        let Some(value) = self.deployer.environment.get(name) else { return Ok(self.dotenv.get(name)) };

        // Each check reads the whole value.
        if !self.taken_variables.borrow().contains(name) {
            self.charge(value.len())?;
            self.deployer.check_variable(name, value)?;
            self.taken_variables.borrow_mut().insert(name.to_owned());
        }
        Ok(Some(value))
    }

    /// The folder of the first Compose file.
    pub(crate) fn folder(&self) -> &Path {
        folder_of(&self.path)
    }

    /// Resolves a path that is relative to the first Compose file.
    pub(crate) fn resolve(&self, path: impl AsRef<Path>) -> PathBuf {
        self.folder().join(path)
    }

    /// Counts bytes towards [`TOTAL_BYTES_MAX`].
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), String> {
        self.total_bytes.set(self.total_bytes.get().saturating_add(bytes));
        if self.total_bytes.get() > TOTAL_BYTES_MAX {
            return Err(format!(
                "files, aliases and variables expand to more than {} MiB",
                TOTAL_BYTES_MAX >> 20
            ));
        }
        Ok(())
    }

    /// Returns the canonical path and the content of a file. `project` is the canonical path of the folder
    /// that must contain it.
    fn load(&self, project: &Path, path: &Path, bytes_max: usize) -> Result<(PathBuf, Vec<u8>), String> {
        self.charge(FILE_COST_BYTES)?;

        // Opening a named pipe would block.
        if !fs::metadata(path).map_err(|error| error.to_string())?.is_file() {
            return Err("not a regular file".to_owned());
        }

        let file = File::open(path).map_err(|error| error.to_string())?;
        // Another user may replace a link at any time, so only the open file has a reliable location.
        let location = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
            .map_err(|error| format!("cannot find the location of the file in /proc: {error}"))?;
        self.deployer.check_location(project, &location)?;

        let mut data = Vec::new();
        file.take(bytes_max as u64 + 1).read_to_end(&mut data).map_err(|error| error.to_string())?;
        self.charge(data.len())?;
        if data.len() > bytes_max {
            return Err(format!("the file is larger than {} MiB", bytes_max >> 20));
        }

        self.deployer.check_content(&location, &data)?;
        Ok((location, data))
    }

    /// Reads a file that another file names.
    pub(crate) fn read_text(&self, path: &Path) -> Result<String, String> {
        let (location, data) = self.load(&self.project, path, TEXT_BYTES_MAX)?;
        self.taken_files.borrow_mut().insert(location);
        into_text(data)
    }

    /// Reads a file, or a folder with everything in it, and follows links. An error begins with its path.
    pub(crate) fn read_tree(&self, root: &Path) -> Result<Vec<Entry>, String> {
        let mut tree = Tree { root, entries: Vec::new(), bytes: 0 };
        self.list(&mut tree, "", 0)?;
        let mut entries = tree.entries;

        let root_location = root.canonicalize().map_err(|error| format!("{}: {error}", root.display()))?;
        for entry in entries.iter_mut().filter(|entry| entry.kind != Kind::Folder) {
            let path = below(root, &entry.path);
            let (location, data) = self
                .load(&self.project, &path, UNPACKED_BYTES_MAX)
                .map_err(|error| format!("{}: {error}", path.display()))?;
            entry.data = data;
            let listed = if location.starts_with(&root_location) { root_location.clone() } else { location };
            self.taken_files.borrow_mut().insert(listed);
        }

        Ok(entries)
    }

    /// Adds an entry and those below it, without their data. A folder with much data is therefore refused
    /// before any is read.
    fn list(&self, tree: &mut Tree, name: &str, depth: usize) -> Result<(), String> {
        let path = below(tree.root, name);
        let failed = |error: &dyn Display| format!("{}: {error}", path.display());
        self.charge(FILE_COST_BYTES)?;

        let metadata = fs::metadata(&path).map_err(|error| failed(&error))?;
        let data_bytes = if metadata.is_file() { metadata.len() } else { 0 };
        tree.bytes = tree.bytes.saturating_add(data_bytes).saturating_add(ENTRY_BYTES as u64);
        if tree.bytes > UNPACKED_BYTES_MAX as u64 {
            let limit = format!(
                "{} MiB, where each file and folder adds {} KiB",
                UNPACKED_BYTES_MAX >> 20,
                ENTRY_BYTES >> 10
            );
            return Err(format!("{}: has more than {limit}", tree.root.display()));
        }

        if depth > FOLDER_DEPTH_MAX || name.len() > PATH_BYTES_MAX {
            return Err(failed(&format!(
                "is more than {FOLDER_DEPTH_MAX} levels deep, or {PATH_BYTES_MAX} bytes long"
            )));
        }

        if !metadata.is_dir() {
            let kind = if metadata.permissions().mode() & 0o100 == 0 { Kind::File } else { Kind::Program };
            tree.entries.push(Entry { path: name.to_owned(), kind, data: Vec::new() });
            return Ok(());
        }

        tree.entries.push(Entry::folder(name));
        let mut children = Vec::new();
        for child in
            fs::read_dir(&path).map_err(|error| failed(&error))?.take(UNPACKED_BYTES_MAX / ENTRY_BYTES)
        {
            let child = child.map_err(|error| failed(&error))?.file_name();
            children.push(child.into_string().map_err(|_| failed(&"has a name that is not UTF-8"))?);
        }

        if !children.is_empty() {
            let checked =
                canonical(&path).and_then(|location| self.deployer.check_location(&self.project, &location));
            checked.map_err(|error| failed(&error))?;
        }

        children.sort();
        for child in children {
            let child = if name.is_empty() { child } else { format!("{name}/{child}") };
            self.list(tree, &child, depth + 1)?;
        }

        Ok(())
    }

    /// Reads a file that the deployer has chosen. It may be in any folder, but no link may lead out of that
    /// one.
    pub(crate) fn read_chosen_text(&self, path: &Path) -> Result<String, String> {
        let folder = canonical(folder_of(path))?;
        let project = if folder.starts_with(&self.project) { &self.project } else { &folder };
        let (location, data) = self.load(project, path, TEXT_BYTES_MAX)?;
        self.taken_files.borrow_mut().insert(location);
        into_text(data)
    }

    pub(crate) fn error(&self, file: &Path, line: usize, message: String) {
        push(&self.errors, Diagnostic { file: file.to_owned(), line, message });
    }

    pub(crate) fn warn(&self, file: &Path, line: usize, message: String) {
        push(&self.warnings, Diagnostic { file: file.to_owned(), line, message });
    }

    /// Records the use of a variable that is not set. Each file gets one warning.
    pub(crate) fn warn_unset(&self, file: &Path, line: usize, name: &str) {
        let mut unset = self.unset_variables.borrow_mut();
        let (_, names) = unset.entry(file.to_owned()).or_insert((line, BTreeSet::new()));
        names.insert(name.to_owned());
    }

    pub(crate) fn remark(&self, name: &str, message: &str) {
        self.remarks.borrow_mut().entry(message.to_owned()).or_default().insert(name.to_owned());
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.charge(0).is_err() || !self.errors.borrow().is_empty()
    }

    pub(crate) fn into_errors(self) -> Vec<Diagnostic> {
        // Beyond this limit, every field has an error.
        match self.charge(0) {
            Ok(()) => sorted(self.errors.take()),
            Err(message) => vec![Diagnostic { file: self.path, line: 0, message }],
        }
    }

    pub(crate) fn finish(self, name: String, definition: Definition) -> Result<ComposeFile, Vec<Diagnostic>> {
        if self.has_errors() {
            return Err(self.into_errors());
        }

        for (file, (line, names)) in self.unset_variables.take() {
            let names = Vec::from_iter(names).join(", ");
            let message = format!(
                "{names}: not set, and therefore empty; set each variable, or write $$NAME to leave it to the instance"
            );
            self.warn(&file, line, message);
        }
        for (remark, names) in self.remarks.take() {
            let message = format!("{}: {remark}", Vec::from_iter(names).join(", "));
            push(&self.warnings, Diagnostic { file: self.path.clone(), line: 0, message });
        }

        let mut files = self.taken_files.take();
        for location in self.compose_files.iter().filter_map(|file| file.canonicalize().ok()) {
            files.remove(&location);
        }
        // The folder of the project would have an empty name.
        let relative = |file: &PathBuf| {
            let inside = file.strip_prefix(&self.project).ok().filter(|path| !path.as_os_str().is_empty());
            inside.unwrap_or(file).to_owned()
        };
        let files = files.iter().map(relative).collect();

        Ok(ComposeFile {
            name,
            definition,
            warnings: sorted(self.warnings.take()),
            compose_files: self.compose_files,
            files,
            variables: self.taken_variables.take(),
            has_name: self.has_name,
            path: self.path,
            lines: self.lines.take(),
        })
    }
}

/// The entries of a folder that are listed so far.
struct Tree<'a> {
    root: &'a Path,
    entries: Vec<Entry>,
    bytes: u64,
}

/// Unlike `join`, adds no slash for an empty name.
fn below(root: &Path, name: &str) -> PathBuf {
    if name.is_empty() { root.to_owned() } else { root.join(name) }
}

/// The folder of a file. It is empty for the current directory.
pub(crate) fn folder_of(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new(""))
}

/// The canonical path of a folder.
pub(crate) fn canonical(folder: &Path) -> Result<PathBuf, String> {
    folder.join(".").canonicalize().map_err(|error| error.to_string())
}

fn sorted(mut diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
    diagnostics.sort();
    diagnostics.dedup();
    diagnostics
}

fn into_text(data: Vec<u8>) -> Result<String, String> {
    let text = String::from_utf8(data).ok().filter(|text| !text.contains('\0'));
    Ok(text.ok_or("the file is not text in UTF-8")?.trim_start_matches('\u{feff}').to_owned())
}

fn push(list: &RefCell<Vec<Diagnostic>>, diagnostic: Diagnostic) {
    let mut list = list.borrow_mut();
    if list.len() < DIAGNOSTICS_MAX {
        list.push(diagnostic);
    }
}
