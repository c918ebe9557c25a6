//! Tests of the command line: exit statuses, output, and leftover files and processes.

mod agent_settings;
mod batch_jobs;
mod daily_work;
pub(crate) mod dev;
mod gangs;
mod interactive;
mod logs;
mod no_fault_injection;
mod policies;
mod settings;
mod sharing;
mod stack_commands;
mod without_root;
mod zones;

use anyhow::{Result, ensure};

use crate::support::command::run;

/// Exit status for invalid arguments.
const STATUS_USAGE: i32 = 2;
/// Exit status of `run` for invalid arguments, and for failures of Mesarch itself.
const STATUS_RUN: i32 = 125;

async fn errors() -> Result<()> {
    let nobody = "127.0.0.1:9";
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("letter"), "other data")?;
    let foreign = folder.path().display().to_string();
    let table: [(&[&str], i32); 32] = [
        (&["frobnicate"], STATUS_USAGE),
        (&["get", "nothing"], STATUS_USAGE),
        (&["get", "tasks", "--master", "a:b:c"], STATUS_USAGE),
        (&["master", "--listen", "here"], STATUS_USAGE),
        (&["master", "--initial-masters", "one"], STATUS_USAGE),
        (&["master", "--node-id", "0"], STATUS_USAGE),
        (&["agent", "--resources", "cpus"], STATUS_USAGE),
        (&["agent", "--default-role", "a//b"], STATUS_USAGE),
        (&["agent", "--domain", "eu"], STATUS_USAGE),
        (&["dev", "--base-port", "65530"], STATUS_USAGE),
        (&["reserve", "--agent", "x", "cpus:1"], STATUS_USAGE),
        (&["dev", "--masters", "0"], STATUS_USAGE),
        (&["dev", "--dir", &foreign], STATUS_USAGE),
        (&["dev", "--frobnicate"], STATUS_USAGE),
        (&["get", "tasks", "--frobnicate"], STATUS_USAGE),
        (&["get", "tasks", "-o", "yaml"], STATUS_USAGE),
        (&["get", "masters", "--master", nobody], 1),
        (&["run", "--frobnicate", "--", "true"], STATUS_RUN),
        (&["get", "tasks", "--master", nobody], 1),
        (&["get", "tasks", "--state", "sleeping"], STATUS_USAGE),
        (&["get", "roles", "--agent", "a"], STATUS_USAGE),
        (&["logs", "t", "--since", "yesterday"], STATUS_USAGE),
        (&["status", "--context", "missing"], STATUS_USAGE),
        (&["run", "--port", "any:80", "true"], STATUS_RUN),
        (&["run", "--tasks", "0", "true"], STATUS_RUN),
        (&["run"], STATUS_RUN),
        (&["run", "--mem", "1X", "true"], STATUS_RUN),
        (&["run", "-i", "--detach", "true"], STATUS_RUN),
        (&["run", "--gpus=1", "--image=box", "--runtime=runc"], STATUS_RUN),
        (&["run", "--cpus", "-1", "--", "true"], STATUS_RUN),
        (&["run", "--role", "a//b", "--", "true"], STATUS_RUN),
        (&["run", "--cpus", "0", "--", "true"], STATUS_RUN),
    ];
    for (arguments, status) in table {
        let ended = run("", arguments).await?;
        ensure!(ended.status == status, "{arguments:?} exits with {status}: {ended:?}");
        ensure!(ended.out.is_empty(), "errors are not results: {arguments:?} {ended:?}");
        let lines: Vec<&str> = ended.err.lines().collect();
        ensure!(
            lines.len() == 1 && lines[0].starts_with("mesarch: "),
            "one line says why: {arguments:?} {ended:?}"
        );
    }
    for (flag, arguments) in [
        ("--from", &["recover", "--from", "/nope", "--look"][..]),
        ("--data-dir", &["debug", "log", "--data-dir", "/nope"]),
        ("--idle-timeout", &["agent", "--idle-timeout", "1ms"]),
        ("--idle-timeout", &["master", "--idle-timeout", "1ms"]),
        ("--work-dir", &["agent", "--work-dir", ""]),
        ("--cpus", &["run", "--cpus", "1e10", "--", "true"]),
    ] {
        let ended = run("", arguments).await?;
        ensure!(ended.err.contains(flag), "it names {flag}: {ended:?}");
    }
    let left: Vec<_> = std::fs::read_dir(folder.path())?.collect();
    ensure!(left.len() == 1, "what is not a cluster is left alone: {left:?}");
    let nowhere = run("", &["get", "tasks", "--master", nobody]).await?;
    ensure!(nowhere.err.contains(nobody), "it says who was asked: {nowhere:?}");
    ensure!(nowhere.err.contains("--master"), "and how to ask somebody else: {nowhere:?}");
    let late = run("", &["run", "--master", nobody, "--launch-timeout", "200ms", "--", "true"]).await?;
    ensure!(
        late.status == STATUS_RUN && late.err.contains(nobody),
        "a deadline holds from the start: {late:?}"
    );
    for command in ["master", "agent", "dev", "demo", "run", "get"] {
        let help = run("", &[command, "--help"]).await?;
        let example = format!("  mesarch {command}");
        ensure!(
            help.status == 0
                && help.err.is_empty()
                && help.out.contains("Examples:")
                && help.out.contains(&example),
            "help teaches by examples: {help:?}"
        );
    }
    let help = run("", &["--help"]).await?;
    ensure!(help.status == 0 && help.err.is_empty() && help.out.contains("mesarch dev"), "{help:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn errors_have_one_line_and_a_documented_exit_status() {
    errors().await.unwrap();
}
