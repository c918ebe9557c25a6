//! Runs ignored tests with nextest. The profiles in `tests/nextest.toml` select the tests, and limit their time.

use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use crate::profile::Profile;
use crate::steps::{finish, hide_package_variables, root, say};

/// Creates the command that builds and runs the ignored tests of a profile of nextest. Options of `cargo test` can follow.
pub(crate) fn command(nextest_profile: &str, build: Profile) -> Result<Command> {
    let mut nextest = Command::new(program()?);
    nextest.current_dir(root()?).stdin(Stdio::null());
    hide_package_variables(&mut nextest);
    nextest.args(["nextest", "run", "--workspace", "--run-ignored=only", "--config-file=tests/nextest.toml"]);
    nextest.args(["--profile", nextest_profile, "--cargo-profile", build.name()]);
    Ok(nextest)
}

/// Returns the nextest of this machine. If there is none, installs it below `target/`.
fn program() -> Result<PathBuf> {
    if Command::new("cargo-nextest").arg("--version").output().is_ok() {
        return Ok("cargo-nextest".into());
    }
    let folder = root()?.join("target/tools/nextest");
    let program = folder.join("bin/cargo-nextest");
    if !program.exists() {
        say(&format!("installing nextest from conda-forge in {}", folder.display()))?;
        let mut install = Command::new("micromamba");
        install.args(["create", "--yes", "--quiet", "--channel=conda-forge", "--prefix"]);
        install.arg(&folder).arg("cargo-nextest=0.9");
        ensure!(
            finish(install).context("cannot install nextest")? == ExitCode::SUCCESS,
            "cannot install nextest"
        );
    }
    Ok(program)
}
