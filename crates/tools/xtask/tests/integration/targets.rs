//! Checks that `cargo test` runs every test, and builds few programs for that.

use std::fs;
use std::path::Path;

use cargo_metadata::{MetadataCommand, Package};

fn packages() -> Vec<Package> {
    MetadataCommand::new().no_deps().exec().expect("cargo metadata answers").packages
}

/// Returns the text of a Rust file, or of all Rust files below a folder.
fn source(path: &Path) -> String {
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("the folder exists");
        return entries.map(|entry| source(&entry.expect("an entry").path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return String::new();
    }
    fs::read_to_string(path).expect("Rust is UTF-8")
}

fn library_source(package: &Package) -> String {
    source(package.manifest_path.with_file_name("src").as_std_path())
}

/// Returns true if a doc comment has a block of code that rustdoc tests.
fn has_example(source: &str) -> bool {
    let fences = source.lines().filter_map(|line| {
        let line = line.trim_start();
        line.strip_prefix("/// ```").or_else(|| line.strip_prefix("//! ```"))
    });

    // Every second fence closes a block.
    let mut languages = fences.step_by(2);
    languages.any(|language| ["", "rust", "no_run", "should_panic", "compile_fail"].contains(&language))
}

#[test]
fn rustdoc_tests_exactly_the_libraries_with_examples() {
    for package in packages() {
        for library in package.targets.iter().filter(|target| target.is_lib()) {
            let expected = has_example(&library_source(&package));
            assert_eq!(library.doctest, expected, "set `doctest = {expected}` in {}", package.manifest_path);
        }
    }
}

#[test]
fn a_target_that_is_not_tested_contains_no_tests() {
    for package in packages() {
        for target in package.targets.iter().filter(|target| !target.test) {
            let code = if target.is_lib() {
                library_source(&package)
            } else {
                source(target.src_path.as_std_path())
            };
            let has_tests = code.contains("#[test]") || code.contains("#[tokio::test");
            assert!(!has_tests, "the tests in {} never run; move them to tests/", target.name);
        }
    }
}

/// Each binary compiles the shared helpers again, and `cargo test` runs only one binary at a time.
#[test]
fn each_crate_has_at_most_one_binary_of_integration_tests() {
    for package in packages() {
        let binaries =
            package.targets.iter().filter(|target| target.is_test() && target.required_features.is_empty());
        assert!(binaries.count() <= 1, "make the tests of {} modules of one binary", package.name);
    }
}
