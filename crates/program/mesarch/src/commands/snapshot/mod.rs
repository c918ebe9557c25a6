//! `mesarch snapshot`: saves, inspects and restores backups of the masters' state.

mod restore;
mod retention;
mod save;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use mesarch_state::{State, snapshot};
use mesarch_storage::SnapshotFile;
use serde_json::{Value, json};

use crate::commands::{cluster_restore::check_key, debug};
use mesarch_cli::admin_request::Output;
use mesarch_cli::exit_status::{causes, usage};
use mesarch_cli::format::utc;
use mesarch_cli::messages::eprint;
use mesarch_cli::process::print;

const EXAMPLES: &str = "\
Examples:
  mesarch snapshot save mesarch-2026-01-31.snapshot
  mesarch snapshot save /backups --keep 48                      add a backup to a directory, and delete old ones
  mesarch snapshot inspect --data-dir /var/lib/mesarch/master   inspect the snapshots of a stopped master
  mesarch snapshot inspect FILE --cluster-key cluster.key       check that your copy of the key opens a backup
  mesarch snapshot inspect FILE -o json";

/// Saves, inspects and restores snapshots of the masters' state
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    Save(save::Arguments),
    Restore(restore::Arguments),
    /// Verifies the checksum of a snapshot and shows its contents; exit status 1 if a snapshot is damaged
    /// or the key is wrong
    Inspect {
        /// Snapshot file
        #[arg(required_unless_present = "data_dir", conflicts_with = "data_dir")]
        file: Option<PathBuf>,
        /// Inspect all snapshots of a stopped master, or of a copy of its data directory
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
        /// Check that this copy of cluster.key opens the snapshot; a restore needs that key
        #[arg(long, value_name = "FILE")]
        cluster_key: Option<PathBuf>,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    match arguments.action {
        Action::Inspect { file, data_dir, cluster_key, output } => {
            inspect_all(file, data_dir, cluster_key.as_deref(), output)
        }
        Action::Save(arguments) => save::run(&arguments),
        Action::Restore(arguments) => restore::run(&arguments),
    }
}

fn inspect_all(
    file: Option<PathBuf>,
    data_dir: Option<PathBuf>,
    key: Option<&Path>,
    output: Output,
) -> Result<ExitCode> {
    let files = match (&file, &data_dir) {
        (Some(file), _) if file.metadata().is_ok_and(|found| !found.is_file()) => {
            return Err(usage(format!(
                "{} is not a regular file; write the backup to one first",
                file.display()
            )));
        }
        (Some(file), _) => vec![SnapshotFile::read(file)],
        (None, Some(dir)) => debug::open(dir, "--data-dir")?.snapshots()?,
        (None, None) => Vec::new(),
    };
    if files.is_empty() {
        eprint("there are no snapshots");
    }

    let mut intact = true;
    for file in files {
        match file.map_err(anyhow::Error::from).and_then(|file| inspect(&file, key)) {
            Ok(properties) => print(&shown(&properties, output)?)?,
            Err(error) => {
                intact = false;
                eprint(&causes(&error));
            }
        }
    }
    Ok(if intact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the properties of a snapshot in display order. The caller has already verified the checksum.
fn inspect(file: &SnapshotFile, key: Option<&Path>) -> Result<Vec<(&'static str, Value)>> {
    let path = file.path();
    let state = decode(file).with_context(|| path.display().to_string())?;
    let key_verdict = match key {
        _ if state.security().authority.is_none() => "not needed",
        Some(key) => check_key(&state, key).map(|()| "good")?,
        None => "needed for a restore; check your copy with --cluster-key",
    };

    let covered = file.meta().last_log_id;
    let members = file.meta().last_membership.membership();
    let counts = state.counts();
    let stacks: Vec<&str> =
        state.stacks().filter(|stack| !stack.is_detached_run).map(|stack| &*stack.name).collect();
    Ok(vec![
        ("file", json!(path)),
        ("bytes", json!(file.bytes())),
        ("checksum", json!("good")),
        ("cluster_key", json!(key_verdict)),
        ("time", json!(utc(state.wall().0))),
        ("index", json!(covered.map(|covered| covered.index))),
        ("term", json!(covered.map(|covered| covered.leader_id.term))),
        ("cluster", json!(state.cluster().map(|cluster| cluster.to_string()))),
        ("incarnation", json!(state.incarnation())),
        ("feature_level", json!(state.level())),
        ("voters", json!(members.voter_ids().collect::<Vec<u64>>())),
        ("digest", json!(format!("{:032x}", state.digest()))),
        ("stacks", json!(stacks)),
        ("agents", json!(counts.agents)),
        ("unreachable_agents", json!(counts.unreachable_agents)),
        ("gone_agents", json!(counts.gone_agents)),
        ("frameworks", json!(counts.frameworks)),
        ("removed_frameworks", json!(counts.removed_frameworks)),
        ("tasks", json!(counts.tasks)),
        ("executors", json!(counts.executors)),
        ("offers", json!(counts.offers)),
        ("operations", json!(state.operations().count())),
        ("filters", json!(counts.filters)),
    ])
}

pub(super) fn decode(file: &SnapshotFile) -> Result<State> {
    Ok(snapshot::decode(&mut file.state()?)?)
}

fn shown(properties: &[(&'static str, Value)], output: Output) -> Result<String> {
    Ok(match output {
        Output::Json => {
            let object: serde_json::Map<_, _> =
                properties.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
            format!("{}\n", serde_json::to_string_pretty(&object)?)
        }
        Output::Table => {
            let mut table = String::new();
            for (name, value) in properties {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                table += &format!("{:<20}{text}\n", name.replace('_', " "));
            }
            table
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_are_shown_as_lines_or_as_one_object() {
        let properties = [("index", json!(7)), ("feature_level", json!(3)), ("cluster", Value::Null)];
        let lines = shown(&properties, Output::Table).unwrap();
        assert_eq!(lines, "index               7\nfeature level       3\ncluster             null\n");
        let object: Value = serde_json::from_str(&shown(&properties, Output::Json).unwrap()).unwrap();
        assert_eq!(object["feature_level"], 3);
    }
}
