//! Checks that unit tests are in a module `tests`, as in the standard library.

use std::{
    fs,
    path::{Path, PathBuf},
};

use cargo_metadata::MetadataCommand;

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

fn files_with_misplaced_tests(path: &Path) -> Vec<PathBuf> {
    if path.ends_with("tests") || path.ends_with("tests.rs") {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("the folder exists");
        return entries
            .flat_map(|entry| files_with_misplaced_tests(&entry.expect("an entry").path()))
            .collect();
    }

    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    if is_rust && has_misplaced_test(&fs::read_to_string(path).expect("Rust is UTF-8")) {
        return vec![path.to_owned()];
    }
    Vec::new()
}

#[test]
fn unit_tests_are_in_a_module_named_tests() {
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata answers");
    for package in metadata.packages {
        let files = files_with_misplaced_tests(package.manifest_path.with_file_name("src").as_std_path());
        assert!(files.is_empty(), "move the tests in {files:?} to `mod tests` or to `<module>/tests.rs`");
    }
}
