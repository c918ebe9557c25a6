//! Hidden subcommands for the processes that the agent starts.
//!
//! They are recognized before clap parses the command line, because the remaining arguments belong to other programs.

use std::ffi::OsString;
use std::process::ExitCode;

use mesarch_agent::{builtin_executor, builtin_executor::ExecutorKind};
use mesarch_containers::launcher;

use super::command_runtime;
use crate::exit_status;

/// Runs an executor process if the command line requests one.
pub(crate) fn run_if_requested(arguments: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let mut arguments = arguments.into_iter().skip(1);
    let status = match arguments.next()?.to_str()? {
        launcher::SUBCOMMAND => return Some(launcher::main()),
        launcher::MONITOR => return Some(launcher::monitor()),
        name => builtin_executor(ExecutorKind::of_subcommand(name)?),
    };
    Some(status.unwrap_or_else(|error| exit_status::report(&error, false)))
}

fn builtin_executor(kind: ExecutorKind) -> anyhow::Result<ExitCode> {
    super::service_logs(None)?;
    Ok(command_runtime()?.block_on(builtin_executor::run(kind)))
}
