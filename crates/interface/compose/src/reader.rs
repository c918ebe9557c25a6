//! Shared context for reading one Compose file: variables, access to files, and the diagnostics.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use mesarch_proto::stack::Definition;

use crate::variables::{self, Variables};
use crate::{ComposeFile, Diagnostic};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of all files and texts, counted at each use.
const TOTAL_BYTES_MAX: usize = 16 << 20;
/// Maximum number of errors, and of warnings. Further ones are not shown.
const DIAGNOSTICS_MAX: usize = 1000;

#[derive(Default)]
pub(crate) struct Reader {
    pub(crate) path: PathBuf,
    pub(crate) variables: Variables,
    pub(crate) lines: RefCell<BTreeMap<String, usize>>,
    errors: RefCell<Vec<Diagnostic>>,
    warnings: RefCell<Vec<Diagnostic>>,
    total_bytes: Cell<usize>,
}

impl Reader {
    pub(crate) fn new(path: &Path, variables: Variables) -> Self {
        Self { path: path.to_owned(), variables, ..Self::default() }
    }

    /// Adds the variables of `.env` beside the Compose file. A folder with this name is usually a Python environment.
    pub(crate) fn load_dotenv(&mut self) {
        let path = self.resolve(".env");
        if !path.exists() || path.is_dir() {
            return;
        }
        match variables::read_file(self, &path) {
            Ok(mut variables) => {
                variables.append(&mut self.variables);
                self.variables = variables;
            }
            Err(message) => self.error(&path, 0, message),
        }
    }

    /// Resolves a path that is relative to the Compose file.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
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

    pub(crate) fn read_bytes(&self, path: &Path) -> Result<Vec<u8>, String> {
        self.charge(0)?;
        // Opening a named pipe would block.
        if !fs::metadata(path).map_err(|error| error.to_string())?.is_file() {
            return Err("not a regular file".to_owned());
        }
        let mut data = Vec::new();
        File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut data))
            .map_err(|error| error.to_string())?;
        self.charge(data.len())?;
        if data.len() as u64 > FILE_BYTES_MAX {
            return Err(format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20));
        }
        Ok(data)
    }

    pub(crate) fn read_text(&self, path: &Path) -> Result<String, String> {
        let text = String::from_utf8(self.read_bytes(path)?).ok().filter(|text| !text.contains('\0'));
        Ok(text.ok_or("the file is not text in UTF-8")?.trim_start_matches('\u{feff}').to_owned())
    }

    pub(crate) fn error(&self, file: &Path, line: usize, message: String) {
        push(&self.errors, Diagnostic { file: file.to_owned(), line, message });
    }

    pub(crate) fn warn(&self, line: usize, message: String) {
        push(&self.warnings, Diagnostic { file: self.path.clone(), line, message });
    }

    pub(crate) fn finish(self, name: String, definition: Definition) -> Result<ComposeFile, Vec<Diagnostic>> {
        // Beyond this limit, every field has an error.
        if let Err(message) = self.charge(0) {
            return Err(vec![Diagnostic { file: self.path, line: 0, message }]);
        }
        let [errors, warnings] = [self.errors.take(), self.warnings.take()].map(|mut diagnostics| {
            diagnostics.sort();
            diagnostics.dedup();
            diagnostics
        });
        if !errors.is_empty() {
            return Err(errors);
        }
        Ok(ComposeFile { name, definition, warnings, path: self.path, lines: self.lines.take() })
    }
}

fn push(list: &RefCell<Vec<Diagnostic>>, diagnostic: Diagnostic) {
    let mut list = list.borrow_mut();
    if list.len() < DIAGNOSTICS_MAX {
        list.push(diagnostic);
    }
}
