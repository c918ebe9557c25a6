//! `mesarch debug`: inspects the data of a stopped master, to analyse an incident.

mod format;
mod log;
mod replay;

pub(super) use replay::Past;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use mesarch_storage::{OfflineDataDir, StoppedDirError};
use tempfile::TempDir;

use mesarch_cli::exit_status::usage;

const EXAMPLES: &str = "\
Examples:
  mesarch debug log --data-dir /var/lib/mesarch --from 1200     list the entries from 1200 on
  mesarch debug log --data-dir DIR -o json | jq -c 'select(.command == \"AcceptOffers\")'
  mesarch debug replay --data-dir DIR --to 1233 tasks           list the tasks before entry 1234
  mesarch debug replay --data-dir DIR --to 1233 explain --framework ID
  mesarch debug replay --data-dir DIR --to 1200 digest          print the state's hash; it must be equal on all masters

Stop one master first (the others continue to run), or use a copy of a stopped master's data directory. The directory is
not changed.";

/// Inspects the log and past states of a stopped master
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    Log(log::Arguments),
    Replay(replay::Arguments),
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    match arguments.action {
        Action::Log(arguments) => log::run(&arguments),
        Action::Replay(arguments) => replay::run(&arguments),
    }
}

/// Opens the data directory that was given with `flag`.
pub(super) fn open(path: &Path, flag: &'static str) -> Result<OfflineDataDir> {
    OfflineDataDir::open(path).map_err(|error| match error {
        StoppedDirError::Foreign { .. } => {
            let below = path.join("master-1");
            let hint = if below.join("identity").exists() {
                format!("; it contains the directories of several masters, such as {}", below.display())
            } else {
                String::new()
            };
            usage(format!("{flag}: {error}{hint}"))
        }
        other => anyhow::Error::from(other).context(flag),
    })
}

/// Temporary directory for a copy of a log that cannot be read in place.
fn scratch() -> Result<TempDir> {
    let private = std::fs::Permissions::from_mode(0o700);
    let created = tempfile::Builder::new().prefix("mesarch-debug-").permissions(private).tempdir();
    created.context("cannot create a temporary directory for a copy of the log; $TMPDIR sets its location")
}
