//! Checks the structure inside large crates: modules import only downwards, and few files lie outside
//! folders.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Maximum number of files directly in `src/`.
const LOOSE_FILES_MAX: usize = 8;

/// Crates, each with its top-level modules from the lowest up, separated by spaces. A module may import only
/// earlier ones.
const TABLE: &[(&str, &str)] = &[
    (
        "agent",
        "metrics clock background_tasks resource_flag options work_dir agent_info model executors link agent_loop api transport agent",
    ),
    (
        "master",
        "metrics options shared_limit log_throttle blocking_pool replica security leader context scheduler operator transport background start",
    ),
];

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).expect("the folder exists").map(|entry| entry.expect("an entry").path()).collect()
}

fn top_level(name: &str) -> Vec<PathBuf> {
    entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../node").join(name).join("src"))
}

/// The code of a file, or of all files in a folder, without comments and tests.
fn code(path: &Path) -> String {
    if path.ends_with("tests") || path.ends_with("tests.rs") {
        return String::new();
    }
    if path.is_dir() {
        return entries(path).iter().map(|entry| code(entry)).collect();
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    let text = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect()
}

/// The first segments of all paths that start with `crate::`.
fn imports(code: &str) -> Vec<&str> {
    fn first_word(text: &str) -> &str {
        text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
    }
    let mut found = Vec::new();
    for rest in code.split("crate::").skip(1) {
        found.push(first_word(rest));
        let mut depth = 0;
        for (position, character) in rest.char_indices() {
            match character {
                '{' => depth += 1,
                '}' => depth -= 1,
                _ => {}
            }
            if depth == 0 {
                break;
            }
            if depth == 1 && matches!(character, '{' | ',') {
                found.push(first_word(&rest[position + 1..]));
            }
        }
    }
    found.retain(|word| !word.is_empty());
    found
}

#[test]
fn imports_are_found_in_paths_and_in_groups() {
    assert_eq!(imports("use crate::{a::{x, y}, b,}; crate::c::z(d, e)"), ["a", "b", "c"]);
}

#[test]
fn modules_import_only_downwards() {
    let mut wrong = Vec::new();
    for (name, order) in TABLE {
        let rank = |module: &str| order.split_whitespace().position(|other| other == module);
        for path in top_level(name).iter().filter(|path| !path.ends_with("lib.rs")) {
            let module = path.file_stem().and_then(|stem| stem.to_str()).expect("a name");
            assert!(rank(module).is_some(), "{name}: {module} is missing in the table");
            let code = code(path);
            let upwards = imports(&code).into_iter().filter(|import| rank(import) > rank(module));
            wrong.extend(upwards.map(|import| format!("{name}: {module} may not import {import}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn few_files_lie_outside_folders() {
    for (name, _) in TABLE {
        let loose = top_level(name).iter().filter(|path| path.is_file()).count();
        assert!(loose <= LOOSE_FILES_MAX, "{name}/src has {loose} files; move some into folders");
    }
}
