//! Consistency of the documentation: every guarantee in the pages for operators names existing tests, links
//! work, and quoted code is current.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const PAGES: [(&str, &str, usize); 2] = [
    ("failover.md", include_str!("../../../ops/docs/reference/failover.md"), 22),
    ("fault-matrix.md", include_str!("../../../ops/docs/reference/fault-matrix.md"), 17),
];

/// The tests that a section lists, as file and name.
fn named(section: &str) -> Vec<(&str, &str)> {
    section.lines().filter_map(|line| line.strip_prefix("- `")?.strip_suffix('`')?.split_once("::")).collect()
}

/// Returns true if the file contains a test with this name.
fn has_test(source: &str, name: &str) -> bool {
    let is_named = |line: &str| line.contains(&format!("fn {name}("));
    let lines: Vec<&str> = source.lines().collect();
    let place = lines.iter().position(|line| is_named(line));
    place.is_some_and(|place| {
        // Attributes and doc comments are on the line of the function, or directly above it.
        let above = lines[..=place].iter().rev().take_while(|line| !line.trim().is_empty());
        above.take(5).any(|line| line.trim().starts_with("#[test]") || line.contains("#[tokio::test"))
    })
}

fn check(page: &str, text: &str, sections_min: usize) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the crate has a folder")?;
    let sections: Vec<_> = text.split("\n### ").skip(1).collect();
    ensure!(sections.len() >= sections_min, "{page}: {} sections", sections.len());
    for section in sections {
        let tests = named(section);
        ensure!(!tests.is_empty(), "{page}: this section names no test: {section}");
        for (file, name) in tests {
            let source = std::fs::read_to_string(root.join(file))
                .with_context(|| format!("{page}: {file} cannot be read"))?;
            ensure!(has_test(&source, name), "{page}: there is no test {name} in {file}");
        }
    }
    Ok(())
}

#[test]
fn every_documented_guarantee_has_a_test() {
    for (page, text, sections_min) in PAGES {
        check(page, text, sections_min).unwrap();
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
fn the_package_has_no_dead_links_and_all_files_that_compose_mounts() -> Result<()> {
    let share = tempfile::tempdir()?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/package/share.sh");
    ensure!(std::process::Command::new("bash").arg(script).arg(share.path()).status()?.success());
    let mut all = Vec::new();
    pages(share.path(), &mut all)?;
    ensure!(all.len() > 10, "{all:?}");
    for page in all {
        let broken = broken_links(&page, &std::fs::read_to_string(&page)?);
        ensure!(broken.is_empty(), "share.sh lacks {broken:?} for {}", page.display());
    }

    let docker = share.path().join("doc/mesarch/ops/docker");
    let compose = std::fs::read_to_string(docker.join("compose.yml"))?;
    let volumes = compose.lines().filter_map(|line| line.trim().strip_prefix("- ")?.split(':').next());
    let mounted: Vec<_> = volumes.filter(|source| source.starts_with('.')).collect();
    ensure!(!mounted.is_empty() && mounted.iter().all(|file| docker.join(file).exists()), "{mounted:?}");
    Ok(())
}

#[test]
fn guarantees_without_a_test_are_detected() {
    let section = |tests: &str| format!("\n### It breaks\n\nIt mends.\n\n- {tests}");
    let this = "tests/e2e/docs/documented_guarantees.rs::guarantees_without_a_test_are_detected";
    assert!(check("page", &section(&format!("`{this}`")), 1).is_ok());
    for wrong in
        ["nothing", "`tests/e2e/docs/documented_guarantees.rs::has_test`", "`tests/nowhere.rs::name`"]
    {
        assert!(check("page", &section(wrong), 1).is_err(), "{wrong}");
    }
    assert!(check("page", "# Title", 1).is_err(), "a page without sections");
}

#[test]
fn the_index_links_to_every_page() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/docs");
    let index = std::fs::read_to_string(docs.join("README.md")).unwrap();
    let mut all = Vec::new();
    pages(&docs, &mut all).unwrap();
    for page in all.iter().map(|page| page.strip_prefix(&docs).unwrap().display().to_string()) {
        assert!(
            page == "README.md" || index.contains(&format!("]({page})")),
            "{page} is not in ops/docs/README.md"
        );
    }
}

#[test]
fn quoted_code_is_a_part_of_its_file() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut all = Vec::new();
    let mut quotes = 0;
    pages(&root.join("ops/docs"), &mut all).unwrap();
    for page in all {
        for rest in std::fs::read_to_string(&page).unwrap().split("\n<!-- from ").skip(1) {
            let (file, block) = rest.split_once(" -->\n```").unwrap();
            let (_language, code) = block.split("```").next().unwrap().split_once('\n').unwrap();
            let source = std::fs::read_to_string(root.join(file)).unwrap();
            assert!(source.contains(code), "{} quotes an old version of {file}", page.display());
            quotes += 1;
        }
    }
    assert!(quotes >= 3, "{quotes} quotes");
}
