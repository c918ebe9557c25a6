//! Checks the third-party crates with `cargo deny`. The rules are in `deny.toml`.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::process::Command;
use tokio::time::timeout;

use crate::support::script::installed;

/// Maximum time for the download of the advisory database.
const FETCH_WITHIN: Duration = Duration::from_secs(120);

/// Installs `cargo-deny`, and returns its path.
async fn program() -> Result<PathBuf> {
    Ok(installed("cargo-deny", "0.19").await?.join("bin/cargo-deny"))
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
#[ignore = "system: needs micromamba"]
async fn crates_have_allowed_licences_and_sources_and_no_new_duplicates() -> Result<()> {
    check(&program().await?, &["licenses", "sources", "bans"]).await
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn no_crate_has_a_security_advisory() -> Result<()> {
        let program = program().await?;
        let fetched = timeout(FETCH_WITHIN, run(&program, &["fetch", "db"])).await??;
        let errors = String::from_utf8_lossy(&fetched.stderr);
        ensure!(fetched.status.success(), "cannot download the database of advisories: {errors}");
        check(&program, &["advisories"]).await
    }
}
