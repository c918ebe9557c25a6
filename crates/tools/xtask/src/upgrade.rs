//! The command `upgrade-test`: builds an older version, and upgrades a cluster from it to this version under
//! load.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use crate::packages;
use crate::profile::Profile;
use crate::steps::{cargo, finish, root, say};

/// Filter for the upgrade tests.
const TEST: &str = "upgrade::";
/// Environment variable with the path of the older program, for the upgrade tests.
const FROM: &str = "MESARCH_UPGRADE_FROM";

/// Builds the older version, and runs the upgrade tests with it.
///
/// `from` is a commit, or `None` for this checkout. It is built for release, and this version for debugging,
/// so that only this version has the next feature level.
pub(crate) fn upgrade_test(from: Option<&str>) -> Result<ExitCode> {
    packages::install()?;
    let program = match from {
        Some(from) => release_of_commit(from)?,
        None => release_of_checkout()?,
    };
    say("upgrade-test: building this version")?;
    let built = cargo(&["build", "--workspace", "--bins"])?.status()?;
    ensure!(built.success(), "cannot build this version");
    let mut test = cargo(&["test", "--workspace", "--test", "main", "--", "--nocapture", TEST])?;
    test.args(["--include-ignored", "--test-threads=1"]);
    test.env(FROM, program);
    let code = finish(test)?;
    say(if code == ExitCode::SUCCESS { "upgrade-test: good" } else { "upgrade-test: FAILED" })?;
    Ok(code)
}

fn release_of_checkout() -> Result<PathBuf> {
    say("upgrade-test: from the release build of this checkout")?;
    let built = cargo(&["build", "--release", "--package=mesarch"])?.status()?;
    ensure!(built.success(), "cannot build the release");
    Profile::Release.program("mesarch")
}

/// Builds the program of a commit, unless it was built before.
fn release_of_commit(from: &str) -> Result<PathBuf> {
    let commit = git(&["rev-parse", "--short=12", &format!("{from}^{{commit}}")])?;
    say(&format!("upgrade-test: from {}", git(&["log", "-1", "--format=%h %s", &commit])?))?;
    let program = root()?.join("target/upgrade-test").join(&commit).join("mesarch");
    if program.is_file() {
        say(&format!("upgrade-test: {} was built before", program.display()))?;
    } else {
        build(&commit, &program)?;
    }
    Ok(program)
}

/// Builds the program in a separate working tree and target folder, and then deletes both.
fn build(commit: &str, program: &Path) -> Result<()> {
    let folder = program.parent().context("the program lies in a folder")?;
    let source = folder.join("source");
    let target = folder.join("target");
    let tree = path(&source)?;
    if !source.is_dir() {
        say(&format!("upgrade-test: checking {commit} out in {}", source.display()))?;
        git(&["worktree", "add", "--detach", tree, commit])?;
    }
    say(&format!(
        "upgrade-test: building {commit} in {}; a full build takes several minutes",
        target.display()
    ))?;
    // The older version may need another toolchain. The `cargo` in the PATH belongs to rustup, which reads
    // the toolchain file of the current folder, unless `RUSTUP_TOOLCHAIN` is set.
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--package", "mesarch"]).stdin(Stdio::null());
    cargo.current_dir(&source).env("CARGO_TARGET_DIR", &target).env_remove("RUSTUP_TOOLCHAIN");
    cargo.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_RELEASE_DEBUG", "0");
    ensure!(cargo.status().context("cannot start cargo")?.success(), "cannot build {commit}");
    // The last file marks the build as complete.
    for name in ["mesarch-executor", "mesarch"] {
        std::fs::copy(target.join("release").join(name), folder.join(name))
            .context("cannot copy the programs")?;
    }
    git(&["worktree", "remove", "--force", tree])?;
    std::fs::remove_dir_all(&target).context("cannot remove the build directory")
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is not text", path.display()))
}

/// Runs git in the root folder of the workspace and returns its output.
fn git(arguments: &[&str]) -> Result<String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(root()?).stdin(Stdio::null()).stderr(Stdio::inherit());
    let output = git.output().context("cannot start git")?;
    ensure!(output.status.success(), "git {} failed", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
