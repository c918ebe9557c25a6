//! `mesarch demo`: plays the worked example of the Mesos paper on real processes, and then kills the leader.
//!
//! The steps are in `scenario.rs`. Each printed statement is checked; `PASS` means that all checks succeeded.

mod framework;
mod scenario;

use std::process::ExitCode;

use anyhow::{Context, Result};

use mesarch_cli::process::{StopSignals, command_runtime, print};

const ABOUT: &str = "\
Starts a temporary cluster of three masters and two agents on this machine, with TLS and credentials. Two frameworks share
the first agent's resources by offers. Then the demo kills the leader with SIGKILL and measures the failover. It takes a
few seconds and uses only the loopback network. It deletes its files at the end, or keeps them if it fails. PASS and exit
status 0 mean that all checks succeeded.";

const EXAMPLES: &str = "\
Examples:
  mesarch demo                run the demo; the exit status is 1 if a check fails
  mesarch demo > demo.txt     save the output";

/// Runs a worked example in which the leader fails
#[derive(clap::Args)]
#[command(long_about = ABOUT, after_help = EXAMPLES)]
pub(crate) struct Arguments {}

pub(crate) fn run(_: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(play())
}

async fn play() -> Result<ExitCode> {
    let folder = tempfile::Builder::new().prefix("mesarch-demo-").tempdir();
    let folder = folder.context("cannot create a temporary directory")?;
    let mut signals = StopSignals::new()?;
    let outcome = tokio::select! {
        outcome = scenario::play(folder.path()) => outcome,
        _ = signals.next() => return Ok(ExitCode::FAILURE),
    };

    match outcome {
        Ok(()) => {
            print(&format!("\nPASS\n\n{}", next_steps()))?;
            Ok(ExitCode::SUCCESS)
        }
        Err(why) => {
            let path = folder.keep();
            print(&format!(
                "\nFAIL: {why:#}\nThe logs and data of the cluster are kept in {}.\n",
                path.display()
            ))?;
            Ok(ExitCode::FAILURE)
        }
    }
}

fn next_steps() -> String {
    // After `cargo run`, the program is not in the PATH.
    let program = std::env::args_os().next().unwrap_or_else(|| "mesarch".into());
    let program = program.display();
    format!(
        "\
Try next:
   {program} dev               start a cluster with a web UI; it runs until Ctrl-C
   {program} run echo hello    run a task in it, from a second terminal
   {program} status            see its masters, agents and problems

ops/docs/concepts/offers.md explains this demo, and ops/docs/how-to/write-a-framework.md has a framework to start from.
"
    )
}
