//! Checks the conventions that neither rustfmt nor clippy knows.

use std::{
    fs,
    path::{Path, PathBuf},
};

use cargo_metadata::MetadataCommand;

/// Equals `max_width` of rustfmt.
const WIDTH_MAX: usize = 110;

/// Returns true if the code has a test outside an inline `mod tests`. Relies on the indentation of rustfmt.
fn has_misplaced_test(code: &str) -> bool {
    let mut is_in_tests = false;
    for line in code.lines() {
        let trimmed = line.trim_start();
        if line.ends_with("mod tests {") {
            is_in_tests = true;
        } else if line == "}" {
            is_in_tests = false;
        } else if !is_in_tests && (trimmed.starts_with("#[test]") || trimmed.starts_with("#[tokio::test")) {
            return true;
        }
    }
    false
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("the folder exists");
        return entries.flat_map(|entry| rust_files(&entry.expect("an entry").path())).collect();
    }

    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    if is_rust { vec![path.to_owned()] } else { Vec::new() }
}

#[test]
fn unit_tests_are_in_a_module_named_tests() {
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata answers");
    for package in metadata.packages {
        let sources = package.manifest_path.with_file_name("src");
        for file in rust_files(sources.as_std_path()) {
            let module_path = file.strip_prefix(&sources).expect("the file is below src").with_extension("");
            if module_path.iter().any(|name| name == "tests") {
                continue;
            }

            let code = fs::read_to_string(&file).expect("Rust is UTF-8");
            assert!(
                !has_misplaced_test(&code),
                "move the tests in {file:?} to `mod tests` or `<module>/tests.rs`"
            );
        }
    }
}

/// rustfmt wraps only code.
#[test]
fn comments_are_no_wider_than_the_code() {
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata answers");
    let folders = metadata.packages.iter().filter_map(|package| package.manifest_path.parent());

    let mut wide_lines = Vec::new();
    for file in folders.flat_map(|folder| rust_files(folder.as_std_path())) {
        let code = fs::read_to_string(&file).expect("Rust is UTF-8");
        for (index, line) in code.lines().enumerate() {
            let is_table_row = line.ends_with('|');
            if line.trim_start().starts_with("//") && !is_table_row && line.chars().count() > WIDTH_MAX {
                wide_lines.push(format!("{}:{}", file.display(), index + 1));
            }
        }
    }
    assert!(wide_lines.is_empty(), "wrap these comments at {WIDTH_MAX} columns: {wide_lines:#?}");
}
