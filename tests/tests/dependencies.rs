//! Checks the third-party crates with `cargo deny`. The rules are in `deny.toml`.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_testkit::skip;
use tokio::process::Command;
use tokio::time::timeout;

use crate::clients::script::installed;

/// Maximum time for the download of the advisory database.
const FETCH_WITHIN: Duration = Duration::from_secs(20);

/// Returns the path of `cargo-deny`. If it cannot be installed on this machine, the test is skipped.
async fn program() -> Result<Option<PathBuf>> {
    if Command::new("micromamba").arg("--version").output().await.is_err() {
        skip("`cargo deny` did not run: its installation needs micromamba");
        return Ok(None);
    }
    Ok(Some(installed("cargo-deny", "0.19").await?.join("bin/cargo-deny")))
}

async fn run(program: &Path, arguments: &[&str]) -> Result<Output> {
    let mut command = Command::new(program);
    command.args(["--locked", "--workspace"]).args(arguments).kill_on_drop(true);
    Ok(command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).output().await?)
}

async fn check(program: &Path, checks: &[&str]) -> Result<()> {
    let output = run(program, &[&["check", "--disable-fetch"], checks].concat()).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[tokio::test]
async fn crates_have_allowed_licences_and_sources_and_no_new_duplicates() {
    if let Some(program) = program().await.unwrap() {
        check(&program, &["licenses", "sources", "bans"]).await.unwrap();
    }
}

#[tokio::test]
async fn no_crate_has_a_security_advisory() {
    let Some(program) = program().await.unwrap() else { return };
    let fetched = timeout(FETCH_WITHIN, run(&program, &["fetch", "db"])).await;
    if fetched.is_ok_and(|output| output.unwrap().status.success()) {
        check(&program, &["advisories"]).await.unwrap();
    } else {
        skip(
            "the check for security advisories did not run: `cargo deny fetch db` cannot download their database",
        );
    }
}
