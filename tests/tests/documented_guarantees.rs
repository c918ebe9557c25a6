//! Consistency of the documentation: every guarantee in the pages for operators names existing tests, and links work.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const PAGES: [(&str, &str, usize); 2] = [
    ("failover.md", include_str!("../../ops/docs/reference/failover.md"), 22),
    ("fault-matrix.md", include_str!("../../ops/docs/reference/fault-matrix.md"), 17),
];

/// The tests in the last cell of a table row, as file and name; `None` if the line is not a table row.
fn named(line: &str) -> Option<Vec<(&str, &str)>> {
    let cells: Vec<&str> = line.strip_prefix("| ")?.strip_suffix(" |")?.split(" | ").collect();
    let is_row = cells.len() > 2 && cells[0] != "#";
    let last = cells.last()?;
    is_row.then(|| last.split('`').filter_map(|word| word.split_once("::")).collect())
}

/// Returns true if the file contains a test with this name.
fn has_test(source: &str, name: &str) -> bool {
    let is_named = |line: &str| line.contains(&format!("fn {name}("));
    let lines: Vec<&str> = source.lines().collect();
    let place = lines.iter().position(|line| is_named(line));
    place.is_some_and(|place| {
        // Attributes and doc comments are directly above the function.
        let above = lines[..place].iter().rev().take_while(|line| !line.trim().is_empty());
        above.take(4).any(|line| line.trim().starts_with("#[test]") || line.contains("#[tokio::test"))
    })
}

fn check(page: &str, text: &str, rows_min: usize) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the crate has a folder")?;
    let rows: Vec<_> = text.lines().filter_map(named).collect();
    ensure!(rows.len() >= rows_min, "{page}: {} rows", rows.len());
    for row in rows {
        ensure!(!row.is_empty(), "{page}: a row names no test");
        for (file, name) in row {
            let source = std::fs::read_to_string(root.join(file))
                .with_context(|| format!("{page}: {file} cannot be read"))?;
            ensure!(has_test(&source, name), "{page}: there is no test {name} in {file}");
        }
    }
    Ok(())
}

#[test]
fn every_documented_guarantee_has_a_test() {
    for (page, text, rows_min) in PAGES {
        check(page, text, rows_min).unwrap();
    }
}

/// Collects all Markdown files of the project.
fn pages(folder: &Path, found: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && name != "target" {
            pages(&path, found)?;
        } else if name.ends_with(".md") {
            found.push(path);
        }
    }
    Ok(())
}

/// Anchor of a heading, as GitHub creates it.
fn anchor(heading: &str) -> String {
    let kept =
        heading.trim_start_matches('#').trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

/// Links of a page to missing files of the project, or to missing headings in them.
fn broken_links(page: &Path, text: &str) -> Vec<String> {
    let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    let is_there = |link: &&str| {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name("").join(file) };
        let has_heading = || {
            let text = std::fs::read_to_string(&target).unwrap_or_default();
            text.lines().any(|line| line.starts_with('#') && anchor(line) == heading)
        };
        target.exists() && (heading.is_empty() || has_heading())
    };
    links.filter(|link| !link.contains("://") && !is_there(link)).map(str::to_owned).collect()
}

#[test]
fn links_between_pages_are_valid() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate has a folder");
    let mut all = Vec::new();
    pages(root, &mut all).unwrap();
    assert!(all.len() > 10, "{all:?}");
    for page in all {
        let broken = broken_links(&page, &std::fs::read_to_string(&page).unwrap());
        assert!(broken.is_empty(), "{}: {broken:?}", page.display());
    }
    let readme = root.join("README.md");
    let text = "[a](nowhere.md) [b](README.md#nothing) [c](README.md#quick-start) [d](https://example.org)";
    assert_eq!(broken_links(&readme, text), ["nowhere.md", "README.md#nothing"]);
}

#[test]
fn guarantees_without_a_test_are_detected() {
    let row = |tests: &str| format!("| 1 | it breaks | it mends | {tests} |");
    let this = "tests/tests/documented_guarantees.rs::guarantees_without_a_test_are_detected";
    assert!(check("page", &row(&format!("`{this}`")), 1).is_ok());
    for wrong in
        ["nothing", "`tests/tests/documented_guarantees.rs::has_test`", "`tests/tests/nowhere.rs::name`"]
    {
        assert!(check("page", &row(wrong), 1).is_err(), "{wrong}");
    }
    assert!(check("page", "| # | what | how | shown by |", 1).is_err(), "a table without rows");
}
