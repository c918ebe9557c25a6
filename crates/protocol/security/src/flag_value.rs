//! Settings that name a file with `file://`, as the flags of Mesos may. This keeps secrets out of command
//! lines.

/// Returns the path in `file:///PATH` or `file://localhost/PATH`.
pub fn path_of(value: &str) -> Option<&str> {
    let path = value.strip_prefix("file://")?;
    Some(path.strip_prefix("localhost").filter(|path| path.starts_with('/')).unwrap_or(path))
}

/// Parses a text. `file:///PATH` stands for the content of the file, without the white space around it.
///
/// # Errors
/// Fails if the file cannot be read. The error names the file.
pub fn text(value: &str) -> Result<String, String> {
    match path_of(value) {
        Some(path) => {
            let content = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
            Ok(content.trim().to_owned())
        }
        None => Ok(value.to_owned()),
    }
}
