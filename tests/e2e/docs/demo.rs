//! The README has the commands for the demo and the tests, and the demo does what the README shows.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::e2e::cli::dev::processes_below;
use crate::support::command::{files_below, finish_within, mesarch};

const README: &str = include_str!("../../../README.md");
const DEMO_BLOCK: &str = "```sh\ncargo run -p mesarch -- demo\n```";
const TEST_BLOCK: &str = "```sh\ncargo test\n```";
/// Maximum duration. The demo takes a few seconds on an idle machine.
const WITHIN: Duration = Duration::from_secs(120);

/// Returns the output that the README shows below the command of the demo.
fn output_in_readme() -> Option<&'static str> {
    let (_, below_command) = README.split_once(DEMO_BLOCK)?;
    let (_, block) = below_command.split_once("```text\n")?;
    let (output, _) = block.split_once("```")?;
    Some(output)
}

/// Removes the measured time from a line of the demo, because it differs in each run.
fn without_time(line: &str) -> &str {
    line.split_once(" ms  ").map_or(line, |(_, text)| text)
}

#[test]
fn the_readme_has_one_command_for_the_demo_and_one_for_the_tests() {
    for block in [DEMO_BLOCK, TEST_BLOCK] {
        assert!(README.contains(block), "README.md lacks this block:\n{block}");
    }
}

#[tokio::test]
async fn the_demo_prints_what_the_readme_shows_and_leaves_nothing_behind() -> Result<()> {
    let folder = tempfile::Builder::new().prefix("mesarch-test-demo-").tempdir()?;
    let mut command = mesarch("", &["demo"])?;
    command.env("TMPDIR", folder.path()).env("XDG_RUNTIME_DIR", folder.path());
    // The user's shell may be set up for another cluster.
    command.env("MESARCH_CONTEXT", "production").env("MESARCH_TOKEN", "of-another-cluster");
    command.env("MESARCH_INSECURE", "true");

    let ended = finish_within(WITHIN, command).await?;
    ensure!(ended.status == 0, "{}{}The logs are in {}", ended.out, ended.err, folder.keep().display());

    let mut printed = ended.out.lines().map(without_time);
    for shown in output_in_readme().context("README.md shows no output of the demo")?.lines() {
        ensure!(printed.any(|line| line == without_time(shown)), "{shown:?} is missing in:\n{}", ended.out);
    }
    ensure!(printed.any(|line| line == "Try next:"), "{}", ended.out);

    let processes = processes_below(folder.path());
    ensure!(processes.is_empty(), "still run: {processes:?}");
    let files = files_below(folder.path());
    ensure!(files.is_empty(), "left behind: {files:?}");
    Ok(())
}
