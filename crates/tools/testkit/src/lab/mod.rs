//! Private networks and Docker Engines for system tests, benchmarks and the chaos suite. Both need root.
//!
//! - [`network`]: a network namespace for each node, so that a test can disconnect nodes
//! - [`DockerEngine`]: a `dockerd` that a test can stop, pause and restart
//!
//! An engine installs firewall rules, so enter a private network before starting an engine.

mod docker_engine;
pub mod network;

use std::{
    io::{ErrorKind, Write as _},
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};

pub use docker_engine::DockerEngine;

/// Runs a command with this standard input and returns its standard output.
///
/// # Errors
/// The command is missing or has failed. The error includes the command's standard error.
pub fn run_command(words: &[&str], input: &str) -> anyhow::Result<String> {
    let [program, arguments @ ..] = words else { anyhow::bail!("no command") };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;

    if let Some(mut stdin) = child.stdin.take() {
        match stdin.write_all(input.as_bytes()) {
            // The command closed its input early; its exit status says why.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error.into()),
            _ => {}
        }
    }

    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}", words.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
