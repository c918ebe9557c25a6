//! Checks that crates depend only on lower layers. `FOLDERS` orders the layers, and `TABLE` restricts each
//! crate further. `ARCHITECTURE.md` describes both. The last test checks the order of the modules of
//! `services-core`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use cargo_metadata::camino::Utf8Path;
use cargo_metadata::{Dependency, DependencyKind, MetadataCommand};

/// The folders that contain crates, from the lowest layer up.
const FOLDERS: &[&str] = &[
    "crates/base",
    "crates/core",
    "crates/protocol",
    "crates/view",
    "crates/node",
    "crates/program",
    "crates/tools",
    "jepsen",
    "tests",
];

/// The crates of the workspace from the lowest layer up, each with the crates that it may use. Names have no
/// prefix `mesarch-`. `*` allows all crates.
///
/// The same rules apply to dependencies of tests, but every crate may use `testkit` in its tests.
const TABLE: &[(&str, &[&str])] = &[
    ("fault-injection", &[]),
    ("types", &[]),
    ("proto", &[]),
    ("security", &[]),
    ("oidc", &["types", "security"]),
    ("routes", &["proto"]),
    ("allocator", &["fault-injection", "types"]),
    ("state", &["fault-injection", "types", "proto"]),
    ("leader-core", &["fault-injection", "types", "allocator", "state"]),
    ("agent-core", &["fault-injection", "types"]),
    ("consensus-core", &["fault-injection", "types"]),
    ("telemetry", &[]),
    ("mesos-api", &["types", "proto"]),
    ("http-server", &["types", "proto", "security", "telemetry", "mesos-api"]),
    ("libprocess", &["proto", "security", "mesos-api"]),
    ("services-core", &["fault-injection", "types", "proto", "routes", "allocator", "state", "mesos-api"]),
    ("render", &["types", "proto", "state", "mesos-api"]),
    ("compose", &["types", "proto", "mesos-api"]),
    ("cluster-view", &["types", "proto", "allocator", "state", "mesos-api", "services-core", "compose"]),
    ("web-ui", &["types", "proto", "allocator", "state", "mesos-api", "cluster-view"]),
    ("storage", &["fault-injection", "types", "telemetry"]),
    (
        "consensus",
        // Only the simulation with turmoil uses `state`.
        &["fault-injection", "storage", "consensus-core", "proto", "types", "security", "telemetry", "state"],
    ),
    ("forwarder", &["types", "proto", "security", "routes"]),
    ("containers", &["types", "proto", "mesos-api", "forwarder"]),
    ("client", &["types", "proto", "security", "mesos-api"]),
    ("cli", &["types", "proto", "security", "mesos-api", "client", "compose", "oidc"]),
    ("executor", &["types", "proto", "mesos-api", "telemetry", "forwarder", "containers", "client"]),
    (
        "master",
        &[
            "fault-injection",
            "types",
            "proto",
            "allocator",
            "state",
            "leader-core",
            "services-core",
            "routes",
            "consensus-core",
            "mesos-api",
            "libprocess",
            "render",
            "cluster-view",
            "web-ui",
            "storage",
            "consensus",
            "client",
            "telemetry",
            "http-server",
            "security",
            "oidc",
        ],
    ),
    (
        "agent",
        &[
            "fault-injection",
            "agent-core",
            "routes",
            "forwarder",
            "containers",
            "executor",
            "client",
            "mesos-api",
            "libprocess",
            "telemetry",
            "http-server",
            "security",
            "types",
            "proto",
        ],
    ),
    ("local-cluster", &["client"]),
    ("testkit", &["client", "security", "local-cluster"]),
    ("mesarch", &["*"]),
    (
        "sim",
        &[
            "fault-injection",
            "types",
            "proto",
            "allocator",
            "state",
            "leader-core",
            "agent-core",
            "consensus-core",
            "mesos-api",
            "libprocess",
            "services-core",
            "cluster-view",
        ],
    ),
    ("bench", &["*"]),
    ("jepsen", &["*"]),
    ("tests", &["*"]),
    ("xtask", &[]),
];

fn short(name: &str) -> &str {
    name.strip_prefix("mesarch-").unwrap_or(name)
}

fn is_testkit_for_tests(dependency: &Dependency) -> bool {
    dependency.kind == DependencyKind::Development && short(&dependency.name) == "testkit"
}

/// Returns the position in `FOLDERS` of the folder that contains `path`.
fn layer(root: &Utf8Path, path: &Utf8Path) -> usize {
    let position = FOLDERS.iter().position(|folder| path.starts_with(root.join(folder)));
    position.unwrap_or_else(|| panic!("{path} is in none of the folders {FOLDERS:?}"))
}

#[test]
fn no_crate_depends_on_a_higher_folder() {
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata answers");
    let root = &metadata.workspace_root;

    let mut wrong = Vec::new();
    for package in &metadata.packages {
        for dependency in &package.dependencies {
            // Only our own crates have a path.
            let Some(path) = &dependency.path else { continue };
            if layer(root, path) > layer(root, &package.manifest_path) && !is_testkit_for_tests(dependency) {
                wrong.push(format!("{} may not use {path}", package.name));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn dependencies_follow_the_layer_table() {
    let table: BTreeMap<&str, &[&str]> = TABLE.iter().copied().collect();
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata answers");
    let ours: BTreeSet<&str> = metadata.packages.iter().map(|package| package.name.as_str()).collect();
    let mut wrong = Vec::new();
    for package in &metadata.packages {
        let from = short(&package.name);
        let Some(allowed) = table.get(from) else {
            wrong.push(format!("{from} has no line in the table"));
            continue;
        };
        for dependency in package.dependencies.iter().filter(|d| ours.contains(d.name.as_str())) {
            let to = short(&dependency.name);
            let free = allowed.contains(&"*") || allowed.contains(&to) || is_testkit_for_tests(dependency);
            if !free {
                wrong.push(format!("{from} may not use {to}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_layer_table_has_no_upward_dependencies() {
    let order: Vec<&str> = TABLE.iter().map(|(name, _)| *name).collect();
    for (position, (name, allowed)) in TABLE.iter().enumerate() {
        for lower in allowed.iter().filter(|lower| **lower != "*") {
            let of_lower = order.iter().position(|other| other == lower).expect("every name has a line");
            assert!(of_lower < position, "{name} is listed before {lower}");
        }
    }
}

/// Expands the path or `use` tree at the start of `code`: `a::{b, c::D}` becomes `a/b` and `a/c/D`.
fn expand_paths(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut prefixes = Vec::<String>::new();
    let mut path = String::new();
    for letter in code.replace("::", "/").chars() {
        match letter {
            '{' => prefixes.push(path.clone()),
            _ if letter.is_alphanumeric() || "_/*".contains(letter) => path.push(letter),
            _ => {
                if !path.is_empty() && !path.ends_with('/') {
                    paths.push(path);
                }
                if letter == '}' {
                    prefixes.pop();
                }
                let Some(prefix) = prefixes.last() else { break };
                path = prefix.clone();
            }
        }
    }
    paths
}

/// The order is that of the table in the crate's `lib.rs`.
#[test]
fn a_module_of_services_core_uses_only_earlier_ones() {
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata answers");
    let src = metadata.workspace_root.join("crates/core/services-core/src");
    let read = |file: &str| fs::read_to_string(src.join(file)).expect("the table names existing files");
    let lib = read("lib.rs");
    let rows = lib.lines().filter(|line| line.starts_with("//! |"));
    let mut files: Vec<&str> =
        rows.flat_map(|row| row.split('`')).filter(|cell| cell.ends_with(".rs")).collect();
    files.push("lib.rs");
    let modules: Vec<&str> =
        files.iter().map(|file| file.trim_end_matches("/mod.rs").trim_end_matches(".rs")).collect();

    let mut wrong = Vec::new();
    for (position, &file) in files.iter().enumerate() {
        let text = read(file);
        let without_tests = text.lines().take_while(|line| *line != "#[cfg(test)]");
        let lines: Vec<&str> = without_tests.filter(|line| !line.trim_start().starts_with("//")).collect();
        let code = lines.join("\n");

        if code.contains("super::") {
            wrong.push(format!("{file} must write `crate::` instead of `super::`"));
        }

        // The path of a re-export of `lib.rs` begins with no module, and so fails too.
        for path in code.split("crate::").skip(1).flat_map(expand_paths) {
            if !modules[..position].iter().any(|module| Utf8Path::new(&path).starts_with(module)) {
                wrong.push(format!("{file} uses {path}, which is in no earlier module"));
            }
        }

        for line in lines {
            let Some(statement) = line.strip_suffix(';') else { continue };
            let words: Vec<&str> = statement.split(' ').collect();
            let [.., "mod", name] = words[..] else { continue };
            let child = Utf8Path::new(file).with_file_name(name);
            if !modules[..position].contains(&child.as_str()) {
                wrong.push(format!("the table must list {child} before {file}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
