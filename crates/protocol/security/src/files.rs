//! Files with keys and certificates.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// Reason why a file with a key or certificate cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// The cause.
    pub reason: String,
}

impl FileError {
    /// Returns a function that creates the error for a file.
    pub fn at<E: ToString>(path: &Path) -> impl Fn(E) -> Self {
        |error| Self { path: path.to_owned(), reason: error.to_string() }
    }
}

/// Returns the content of a file, or `None` if it does not exist.
pub(crate) fn read_optional(path: &Path) -> Result<Option<String>, FileError> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(FileError::at(path)),
    }
}

/// Replaces a file atomically and durably. Only the owner can read the file, and its directory if that is
/// new.
///
/// # Errors
/// After an error, the file has its earlier content.
pub fn write_private(path: &Path, content: &str) -> Result<(), FileError> {
    let write = || {
        let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let temporary = path.with_added_extension("new");
        // A crash may have left the file.
        let _ = fs::remove_file(&temporary);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(FileError::at::<io::Error>(path))
}
