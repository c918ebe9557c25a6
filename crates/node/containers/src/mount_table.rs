//! The file systems that this process sees, according to `/proc/self/mounts`.

use std::{fs, io, path::PathBuf};

/// The characters that the kernel writes as octal codes. The backslash must be the last one.
const ESCAPES: [(&str, &str); 4] = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The mount point.
    pub path: PathBuf,
    /// The type of the file system, such as `ext4` or `cgroup2`.
    pub file_system: String,
    /// The options, separated by commas.
    options: String,
}

impl MountEntry {
    pub(crate) fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|present| present == option)
    }
}

/// Reads the table. This accesses none of the file systems, so it also works if one of them hangs.
///
/// # Errors
/// Fails if `/proc` is not mounted.
pub fn read() -> io::Result<Vec<MountEntry>> {
    Ok(parse(&String::from_utf8_lossy(&fs::read("/proc/self/mounts")?)))
}

/// Parses lines of the form `DEVICE PATH TYPE OPTIONS 0 0`.
pub fn parse(table: &str) -> Vec<MountEntry> {
    let mut entries = Vec::new();
    for line in table.lines() {
        let [_, path, file_system, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let path = ESCAPES.iter().fold(path.to_owned(), |path, (code, letter)| path.replace(code, letter));
        entries.push(MountEntry {
            path: path.into(),
            file_system: file_system.into(),
            options: options.into(),
        });
    }
    entries
}
