//! Checks and formats shell scripts, Python scripts and workflows.
//!
//! The settings are in `.shellcheckrc`, `.editorconfig` and `.ruff.toml`. The versions are exact, because a
//! new version can have new findings or another format.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use crate::conda;
use crate::steps::{finish, root};

/// Maximum length of a line `#!…` that Linux reads.
const SHEBANG_BYTES_MAX: u64 = 256;

const SHELLCHECK: Linter =
    Linter { name: "shellcheck", package: "shellcheck", version: "0.11.0", accepts: is_shell_script };
const SHFMT: Linter =
    Linter { name: "shfmt", package: "go-shfmt", version: "3.13.1", accepts: is_shell_script };
const RUFF: Linter = Linter { name: "ruff", package: "ruff", version: "0.16.9", accepts: is_python_script };
const ACTIONLINT: Linter =
    Linter { name: "actionlint", package: "actionlint", version: "1.7.12", accepts: is_workflow };

/// Looks for bugs in shell scripts.
pub(crate) fn shellcheck() -> Result<ExitCode> {
    SHELLCHECK.run(&[])
}

/// Checks the format of shell scripts.
pub(crate) fn shfmt() -> Result<ExitCode> {
    SHFMT.run(&["--diff"])
}

/// Looks for bugs in Python scripts, and checks their format.
pub(crate) fn ruff() -> Result<ExitCode> {
    Ok(combine(&[RUFF.run(&["check"])?, RUFF.run(&["format", "--check"])?]))
}

/// Checks the workflows, and the shell commands in them.
pub(crate) fn actionlint() -> Result<ExitCode> {
    // By default, actionlint skips the commands unless the PATH has ShellCheck.
    let shellcheck = format!("-shellcheck={}", SHELLCHECK.program()?.display());
    ACTIONLINT.run(&[shellcheck.as_str()])
}

/// Applies the safe fixes of Ruff, and formats all scripts.
pub(crate) fn fix() -> Result<ExitCode> {
    Ok(combine(&[SHFMT.run(&["--write"])?, RUFF.run(&["check", "--fix"])?, RUFF.run(&["format"])?]))
}

fn combine(codes: &[ExitCode]) -> ExitCode {
    if codes.iter().all(|code| *code == ExitCode::SUCCESS) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A program from conda-forge that checks one kind of file.
struct Linter {
    name: &'static str,
    package: &'static str,
    version: &'static str,
    accepts: fn(&SourceFile) -> bool,
}

impl Linter {
    fn program(&self) -> Result<PathBuf> {
        conda::program(self.name, self.package, self.version)
    }

    /// Runs the program on all files that it accepts. Fails if there is none.
    fn run(&self, options: &[&str]) -> Result<ExitCode> {
        let mut files = source_files()?;
        files.retain(self.accepts);
        ensure!(!files.is_empty(), "git lists no file that {} can check", self.name);

        let mut command = Command::new(self.program()?);
        command.args(options).args(files.iter().map(|file| &file.path));
        command.current_dir(root()?).stdin(Stdio::null());
        finish(command)
    }
}

struct SourceFile {
    /// The path, relative to the root of the workspace.
    path: String,
    first_line: String,
}

/// Returns the tracked files, and the untracked files that git does not ignore.
fn source_files() -> Result<Vec<SourceFile>> {
    let root = root()?;
    let mut git = Command::new("git");
    git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(&root);
    let output = git.output().context("cannot start git")?;
    ensure!(
        output.status.success(),
        "git cannot list the files: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let paths = String::from_utf8(output.stdout).context("a file name is not UTF-8")?;

    let mut files = Vec::new();
    for path in paths.split_terminator('\0') {
        // git lists a deleted file until the deletion is staged.
        let absolute = root.join(path);
        if absolute.is_file() {
            let first_line = read_first_line(&absolute).with_context(|| format!("cannot read {path}"))?;
            files.push(SourceFile { path: path.to_owned(), first_line });
        }
    }
    Ok(files)
}

fn read_first_line(path: &Path) -> Result<String> {
    let mut start = Vec::new();
    File::open(path)?.take(SHEBANG_BYTES_MAX).read_to_end(&mut start)?;
    Ok(String::from_utf8_lossy(&start).lines().next().unwrap_or_default().to_owned())
}

fn is_shell_script(file: &SourceFile) -> bool {
    let interpreter = file.first_line.strip_prefix("#!").unwrap_or_default();
    file.path.ends_with(".sh") || interpreter.split(['/', ' ']).any(|word| matches!(word, "sh" | "bash"))
}

fn is_python_script(file: &SourceFile) -> bool {
    file.path.ends_with(".py")
}

fn is_workflow(file: &SourceFile) -> bool {
    file.path.starts_with(".github/workflows/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_script_has_the_extension_or_a_shebang() {
        for (path, first_line, expected) in [
            ("functions.sh", "", true),
            (".ci/run", "#!/usr/bin/env bash", true),
            ("postinst", "#!/bin/sh -e", true),
            ("conform.py", "#!/usr/bin/env python3", false),
            ("page.md", "# Completion for bash", false),
        ] {
            let file = SourceFile { path: path.to_owned(), first_line: first_line.to_owned() };
            assert_eq!(is_shell_script(&file), expected, "{path}");
        }
    }
}
