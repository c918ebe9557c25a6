//! Runs ignored tests with nextest. The profiles in `tests/nextest.toml` select the tests, and limit their
//! time.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::conda;
use crate::profile::Profile;
use crate::steps::{hide_package_variables, root};

/// The version for machines without nextest.
const VERSION: &str = "0.9.132";

/// Creates the command that builds and runs the ignored tests of a profile of nextest. Options of
/// `cargo test` can follow.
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
    conda::program("cargo-nextest", "cargo-nextest", VERSION)
}
