//! Reports the error with which the binary ends.

use std::process::ExitCode;

use mesarch_cli::exit_status::{self, STATUS_USAGE, line};
use mesarch_consensus::StartError::{Damaged, Removed, RolledBack};
use mesarch_master::{SecurityError, StartError, StopError};

/// Exit status of a master or agent that can never start on its directory again. The systemd units do not
/// restart it.
const STATUS_REPLACE: u8 = 3;

/// Prints the error with its causes and returns the exit status.
pub(crate) fn report(error: &anyhow::Error, runs_command: bool) -> ExitCode {
    mesarch_cli::messages::eprint(&line(error));
    ExitCode::from(if runs_command { exit_status::status_of_run(error) } else { status(error) })
}

/// Only a marker in the data directory, or the leader, proves that a restart is useless. A log that looks
/// corrupt, or a missing certificate, may be a failed read or a disk that is not mounted yet.
fn status(error: &anyhow::Error) -> u8 {
    match error.downcast_ref() {
        Some(StartError::Consensus(Damaged { .. } | Removed { .. } | RolledBack { .. })) => STATUS_REPLACE,
        // A restart would create the second cluster as soon as the other masters are down.
        Some(StartError::ClusterExists(_)) => STATUS_USAGE,
        _ if matches!(error.downcast_ref(), Some(StopError::Security(SecurityError::Removed(_)))) => {
            STATUS_REPLACE
        }
        _ if matches!(error.downcast_ref(), Some(mesarch_agent::RunError::Gone(_))) => STATUS_REPLACE,
        _ if matches!(error.downcast_ref(), Some(mesarch_agent::RunError::NotAdmitted(_))) => STATUS_REPLACE,
        _ => exit_status::status(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_that_a_restart_cannot_repair_have_their_own_status() {
        let damaged = Damaged { path: "master".into(), differs: 9, covered: 12 };
        let corrupt =
            mesarch_consensus::StartError::Corrupt { path: "log".into(), what: "checksum".to_owned() };
        for (error, expected) in [
            (anyhow::Error::from(StartError::Consensus(damaged)), 3),
            (StartError::Consensus(corrupt).into(), 1),
            (exit_status::usage("no such flag"), 2),
        ] {
            assert_eq!(status(&error.context("cannot start")), expected);
        }
    }
}
