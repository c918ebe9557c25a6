//! Keeps a copy of the sources equal to the working tree.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Makes `copy` equal to the files below `root` that git does not ignore. This also reverts the mutant of a
/// killed run.
pub(super) fn refresh(root: &Path, copy: &Path) -> Result<()> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let output = git.output().context("cannot start git")?;
    ensure!(output.status.success(), "cannot list the sources: {}", String::from_utf8_lossy(&output.stderr));

    let names = String::from_utf8(output.stdout).context("the name of a source file is not UTF-8")?;
    synchronize(root, copy, &names.split_terminator('\0').collect::<Vec<_>>())
}

fn synchronize(root: &Path, copy: &Path, names: &[&str]) -> Result<()> {
    // Git also lists deleted files until the deletion is staged.
    let names: Vec<_> = names.iter().filter(|name| root.join(name).is_file()).collect();
    fs::create_dir_all(copy)?;
    remove_all_but(copy, &names.iter().map(|name| copy.join(name)).collect())?;

    for name in names {
        update(&root.join(name), &copy.join(name)).with_context(|| format!("cannot copy {name}"))?;
    }
    Ok(())
}

/// Cargo compares the times of files, so a file gets a new time exactly if its content changes.
fn update(original: &Path, copy: &Path) -> Result<()> {
    let content = fs::read(original)?;
    if fs::read(copy).is_ok_and(|present| present == content) {
        return Ok(());
    }

    fs::create_dir_all(copy.parent().context("the file has no folder")?)?;
    fs::write(copy, content)?;
    Ok(fs::set_permissions(copy, original.metadata()?.permissions())?)
}

/// Removes the other files below a folder, and empty folders. Cargo would take them for tests or crates.
fn remove_all_but(folder: &Path, kept: &BTreeSet<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            remove_all_but(&path, kept)?;
            if fs::read_dir(&path)?.next().is_none() {
                fs::remove_dir(path)?;
            }
        } else if !kept.contains(&path) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn the_copy_loses_mutants_and_deleted_files_and_keeps_the_times_of_the_rest() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let copy = root.join("copy");
        let names = ["same.rs", "mutated.rs", "old/deleted.rs"];
        fs::create_dir(root.join("old")).unwrap();
        for name in names {
            fs::write(root.join(name), "a == b").unwrap();
        }
        synchronize(root, &copy, &names).unwrap();

        fs::File::open(copy.join("same.rs")).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::write(copy.join("mutated.rs"), "a != b").unwrap();
        fs::remove_file(root.join("old/deleted.rs")).unwrap();
        synchronize(root, &copy, &names).unwrap();

        assert_eq!(copy.join("same.rs").metadata().unwrap().modified().unwrap(), UNIX_EPOCH);
        assert_eq!(fs::read_to_string(copy.join("mutated.rs")).unwrap(), "a == b");
        assert!(!copy.join("old").exists());
    }
}
