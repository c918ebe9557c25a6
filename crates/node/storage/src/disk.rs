//! Atomic and durable writes of small files, and the error type for all disk operations.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

/// An error of a disk operation. Every variant names the path.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The device is full.
    #[error("{}: no space left on the device", path.display())]
    Full {
        /// The file that was written.
        path: PathBuf,
    },
    /// The process lacks the permission.
    #[error("{}: permission denied", path.display())]
    Denied {
        /// The file that was opened.
        path: PathBuf,
    },
    /// The file system is read-only.
    #[error("{}: the file system is read-only; remount it for writing, or name another folder", path.display())]
    ReadOnly {
        /// The file that was written.
        path: PathBuf,
    },
    /// The content is damaged or was written by another program.
    #[error("{}: corrupt: {what}", path.display())]
    Corrupt {
        /// The damaged file or directory.
        path: PathBuf,
        /// Description of the error.
        what: String,
    },
    /// The file was written by a newer version of this program.
    #[error(
        "{}: written by a newer version of this program, in format {found}; this one knows formats up to {known}",
        path.display()
    )]
    Version {
        /// The file or directory.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The newest format version that this program supports.
        known: u32,
    },
    /// Any other I/O error.
    #[error("{}: cannot {action}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

impl DiskError {
    /// Wraps `source`, the error of the operation `action` on `path`.
    pub fn io(path: &Path, action: &'static str, source: io::Error) -> Self {
        let path = path.to_path_buf();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { path },
            io::ErrorKind::PermissionDenied => Self::Denied { path },
            io::ErrorKind::ReadOnlyFilesystem => Self::ReadOnly { path },
            _ => Self::Io { path, action, source },
        }
    }

    /// Reports that `path` has the unsupported format version `found`; `known` is the newest supported one.
    pub(crate) fn newer(path: &Path, found: u32, known: u32) -> Self {
        Self::Version { path: path.to_path_buf(), found, known }
    }

    /// Replaces the path of a file below `copy` by its path below `original`, for errors about a copied
    /// directory.
    pub(crate) fn moved(mut self, copy: &Path, original: &Path) -> Self {
        let (Self::Full { path }
        | Self::Denied { path }
        | Self::ReadOnly { path }
        | Self::Corrupt { path, .. }
        | Self::Version { path, .. }
        | Self::Io { path, .. }) = &mut self;

        if let Ok(below) = path.strip_prefix(copy) {
            *path = original.join(below);
        }
        self
    }

    /// Reports that the content of `path` is not valid.
    pub fn corrupt(path: &Path, what: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_path_buf(), what: what.into() }
    }
}

/// Returns a function for `map_err` that adds the failed action and its path to an error.
pub(crate) fn cannot(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    move |source| DiskError::io(path, action, source)
}

/// Makes the entries of a directory (created, renamed, removed files) durable.
pub(crate) fn sync_dir(path: &Path) -> Result<(), DiskError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(cannot("sync the directory", path))
}

/// Drops the page cache of all files below `folder`, so that the next reads return the data on disk.
///
/// When a write to the disk fails, Linux reports the error once, keeps the page in its cache and marks the
/// page as clean. The page is never written again, and later readers, such as the restarted process, see data
/// that the next reboot loses. Only clean pages can be dropped, so this function syncs each file first. An
/// error of that sync is only logged: the file then has the content that is on disk, which is what the caller
/// needs.
pub(crate) fn drop_page_cache(folder: &Path) -> Result<(), DiskError> {
    for entry in fs::read_dir(folder).map_err(cannot("list", folder))? {
        let entry = entry.map_err(cannot("list", folder))?;
        let path = entry.path();
        let kind = entry.file_type().map_err(cannot("inspect", &path))?;
        if kind.is_dir() {
            drop_page_cache(&path)?;
        } else if kind.is_file() {
            let file = File::open(&path).map_err(cannot("open", &path))?;
            if let Err(error) = file.sync_all() {
                tracing::warn!(path = %path.display(), %error, "a write of an earlier process did not reach the disk");
            }

            fadvise(&file, 0, None, Advice::DontNeed)
                .map_err(io::Error::from)
                .map_err(cannot("drop the page cache of", &path))?;
        }
    }

    Ok(())
}

/// Returns true if `path` exists. Unlike [`Path::exists`], does not take an error for absence.
pub(crate) fn exists(path: &Path) -> Result<bool, DiskError> {
    path.try_exists().map_err(cannot("inspect", path))
}

/// Removes a folder with its content, if it exists.
pub(crate) fn remove_folder(folder: &Path) -> Result<(), DiskError> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(cannot("remove", folder)),
    }
}

/// Creates a directory that only its owner can access (mode 0700), and its parents with default permissions.
/// Syncs the parent directory.
pub(crate) fn create_dir(path: &Path) -> Result<(), DiskError> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let above = parent.map_or(Ok(()), fs::create_dir_all);
    let created = above.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(path));
    created.map_err(cannot("create the directory", path))?;
    parent.map_or(Ok(()), sync_dir)
}

/// Replaces the content of `path` atomically and durably: writes a temporary file, syncs and renames it, and
/// syncs the directory.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), DiskError> {
    let beside = path.with_extension("tmp");
    let mut file = File::create(&beside).map_err(cannot("create", &beside))?;
    file.write_all(bytes).map_err(cannot("write", &beside))?;
    file.sync_all().map_err(cannot("sync", &beside))?;
    fs::rename(&beside, path).map_err(cannot("rename into place", path))?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Size of the header that [`seal`] adds: magic (8), version (4), checksum (4), in bytes.
const SEAL_BYTES: usize = 16;

/// Adds a header with a magic number, a format version and a checksum of header and `body`.
pub(crate) fn seal(magic: [u8; 8], version: u32, body: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(SEAL_BYTES + body.len());
    sealed.extend_from_slice(&magic);
    sealed.extend_from_slice(&version.to_le_bytes());

    let crc = crc32c::crc32c_append(crc32c::crc32c(&sealed), body);
    sealed.extend_from_slice(&crc.to_le_bytes());
    sealed.extend_from_slice(body);
    sealed
}

/// Checks the header that [`seal`] added. Returns the format version, which may be newer than this program
/// supports, and the body.
pub(crate) fn unseal<'a>(
    path: &Path,
    magic: [u8; 8],
    sealed: &'a [u8],
) -> Result<(u32, &'a [u8]), DiskError> {
    let (head, body) =
        sealed.split_at_checked(SEAL_BYTES).ok_or_else(|| DiskError::corrupt(path, "too short"))?;

    if head[..8] != magic {
        return Err(DiskError::corrupt(path, "it does not begin with the magic number of this kind of file"));
    }

    let crc = crc32c::crc32c_append(crc32c::crc32c(&head[..12]), body);
    if head[12..16] != crc.to_le_bytes() {
        return Err(DiskError::corrupt(path, "the checksum does not match"));
    }

    Ok((u32::from_le_bytes([head[8], head[9], head[10], head[11]]), body))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 8] = *b"MSRHTEST";

    #[test]
    fn sealed_files_survive_encoding_and_bit_flips_are_detected() {
        let path = Path::new("x");
        let sealed = seal(MAGIC, 1, b"body");
        assert_eq!(unseal(path, MAGIC, &sealed).unwrap(), (1, &b"body"[..]));
        for bit in 0..sealed.len() * 8 {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(unseal(path, MAGIC, &damaged).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn errors_contain_the_path_and_a_full_disk_has_its_own_variant() {
        let full = DiskError::io(Path::new("/d/f"), "write", io::ErrorKind::StorageFull.into());
        assert!(matches!(full, DiskError::Full { .. }));
        assert!(full.to_string().starts_with("/d/f: "));
    }
}
