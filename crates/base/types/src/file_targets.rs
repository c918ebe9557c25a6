//! The rules for the files and mounts of a task, for Compose files and for agents.

use std::path::{Component, Path};

/// Maximum size of the files of a task, in bytes. An archive counts with its compressed size.
pub const FILES_BYTES_MAX: usize = 512 << 10;

/// Directories of a container that are not part of its image.
const RESERVED: [&str; 4] = ["/proc", "/sys", "/dev", "/mnt/mesos/sandbox"];

/// Reason why a file, or else a mount, cannot have this path, if any.
pub fn refusal(target: &str, has_image: bool, is_file: bool) -> Option<&'static str> {
    let path = Path::new(target);
    if path.file_name().is_none() || path.components().any(|part| part == Component::ParentDir) {
        Some("must be a path with a name, and without `..`")
    } else if has_image && path.is_relative() {
        Some("must be an absolute path")
    } else if is_file && !has_image && path.is_absolute() {
        Some("must be relative to the sandbox, because there is no `image`")
    } else {
        (is_file && RESERVED.iter().any(|reserved| path.starts_with(reserved)))
            .then_some("cannot be in /proc, /sys, /dev or the sandbox")
    }
}

/// Reason why files cannot have these paths together, if any.
pub fn conflict<'a>(targets: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut paths: Vec<_> = targets.map(Path::new).collect();
    paths.sort();
    let pair = paths.windows(2).find(|pair| pair[1].starts_with(pair[0]))?;
    Some(format!("the file {:?} is at or below the path of another file", pair[1]))
}
