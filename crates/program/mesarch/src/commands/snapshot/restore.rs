//! `mesarch snapshot restore`: creates the first master of a cluster that continues from a backup.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use mesarch_storage::SnapshotFile;

use crate::commands::cluster_restore::{RestorePoint, Target, create_data_dir};
use crate::commands::snapshot::decode;

/// Creates the data directory of the first master of a cluster that continues from a snapshot
///
/// The cluster keeps its id, so that agents and their tasks return. It gets a new incarnation, so that agents
/// ignore the old masters. All old masters must be stopped permanently: see the runbook.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Snapshot file
    file: PathBuf,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let file = SnapshotFile::read(&arguments.file)?;
    let state = decode(&file).with_context(|| arguments.file.display().to_string())?;
    let last = file.meta().last_log_id.context("the snapshot contains no log entry")?;
    let members = file.meta().last_membership.nodes().map(|(node, _)| *node).collect();
    let addresses = file.meta().last_membership.nodes().map(|(_, info)| info.client.clone()).collect();
    let source = arguments.file.clone();
    create_data_dir(&arguments.target, RestorePoint { source, state, last, members, addresses })?;
    Ok(ExitCode::SUCCESS)
}
