//! Checks that `cargo run --bin mesarch` and a build of the whole workspace use the same builds of
//! third-party crates.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

/// The sets of features with which each third-party crate is built, by crate name and version.
type Features = BTreeMap<String, BTreeSet<String>>;

fn features(selection: &[&str]) -> Features {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--format", "{p}|{f}", "--prefix", "none"]).args(selection);
    let output = cargo.output().expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut features = Features::new();
    // Empty lines separate the packages of the workspace.
    for line in String::from_utf8_lossy(&output.stdout).lines().filter(|line| !line.is_empty()) {
        let (package, enabled) = line.trim_end_matches(" (*)").split_once('|').expect("the format has a bar");
        // Only crates of this workspace have a path after the version.
        if !package.contains('(') {
            features.entry(package.to_owned()).or_default().insert(enabled.to_owned());
        }
    }
    features
}

#[test]
fn the_binary_enables_all_features_that_the_workspace_needs() {
    let binary = features(&["--package", "mesarch", "--edges", "normal,build"]);
    let workspace = features(&["--workspace"]);
    assert!(binary.len() > 100, "{} third-party crates", binary.len());
    let shared = |package: &str| binary.get(package).zip(workspace.get(package));
    let compiled_again = binary.keys().filter(|package| {
        // These small crates are compiled again, but only for tests, tools, benchmarks and procedural macros.
        let small = ["semver", "regex", "toml_datetime", "toml_parser", "winnow"];
        let is_small = package.split_once(' ').is_some_and(|(name, _)| small.contains(&name));
        !is_small && shared(package).is_none_or(|(binary, workspace)| !workspace.is_subset(binary))
    });
    let compiled_again: Vec<_> = compiled_again.map(|package| (package, shared(package))).collect();
    assert!(
        compiled_again.is_empty(),
        "the whole workspace needs other features of these crates than the binary, so that they and all that use them are \
         compiled twice; name the features in the workspace's Cargo.toml, under \"one set of features\": {compiled_again:#?}"
    );
}
