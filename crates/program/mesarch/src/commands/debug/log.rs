//! `mesarch debug log`: prints the log entries of a stopped master, one line per command.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use mesarch_consensus::Envelope;
use mesarch_state::Command;
use mesarch_storage::codec::{EntryKind, from_bytes, payload_parts};
use mesarch_storage::types::{Entry, Membership};
use mesarch_storage::{OfflineDataDir, Payload, StoredLog};
use serde_json::{Value, json};

use super::format::FormattedCommand;
use super::{open, scratch};
use mesarch_cli::admin_request::Output;
use mesarch_cli::exit_status::{causes, usage};
use mesarch_cli::format::utc;
use mesarch_cli::messages::eprint;

/// Prints the log of a stopped master, one line per command: index, term, time, name and affected objects
///
/// Damaged or missing entries are reported on standard error, and the exit status is then 1. With JSON
/// output, each line is an object with the full command.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Data directory of a stopped master, or a copy of it; it is not changed
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Index of the first entry to print [default: the first entry of the log]
    #[arg(long, value_name = "INDEX")]
    from: Option<u64>,
    /// Index of the last entry to print [default: the last entry of the log]
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let from = arguments.from.unwrap_or(0);
    let to = arguments.to.unwrap_or(u64::MAX);
    if from > to {
        return Err(usage(format!("--from {from} is greater than --to {to}")));
    }

    let dir = open(&arguments.data_dir, "--data-dir")?;
    let scratch = scratch()?;
    let log = dir.log(from, scratch.path())?;
    report_compacted_entries(&dir, &log, from)?;

    let out = BufWriter::new(io::stdout().lock());
    let mut listing = Listing { out, output: arguments.output, damaged: false };
    match listing.write_all(log, to) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        listed => listed.context("cannot write to standard output")?,
    }
    Ok(if listing.damaged { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Reports requested entries that the log no longer holds.
fn report_compacted_entries(dir: &OfflineDataDir, log: &StoredLog, from: u64) -> Result<()> {
    let Some(purged) = log.purged().filter(|purged| from <= purged.index) else { return Ok(()) };
    let covered = dir.snapshots()?.into_iter().rev().find_map(|snapshot| snapshot.ok()?.meta().last_log_id);
    let older = match covered {
        Some(covered) => format!("older entries are in the snapshot at {}", covered.index),
        None => "older entries are missing, because there is no intact snapshot".to_owned(),
    };
    eprint(&format!("the log begins at {}; {older}", purged.index + 1));
    Ok(())
}

struct Listing<W> {
    out: W,
    output: Output,
    damaged: bool,
}

impl<W: Write> Listing<W> {
    fn write_all(&mut self, log: StoredLog, to: u64) -> io::Result<()> {
        let committed = log.committed().map_or(0, |committed| committed.index);
        let mut uncommitted = None;
        for item in log {
            match item {
                Ok(entry) if entry.log_id.index > to => break,
                Ok(entry) => {
                    let index = entry.log_id.index;
                    if index > committed {
                        uncommitted.get_or_insert(index);
                    }
                    self.entry(&entry)?;
                }
                Err(error) => self.report_damage(&anyhow::Error::from(error)),
            }
        }
        self.out.flush()?;

        if let Some(first) = uncommitted {
            eprint(&format!(
                "the entries from {first} on may not be committed: this master did not know their state; compare with the logs of other masters"
            ));
        }
        Ok(())
    }

    fn report_damage(&mut self, error: &anyhow::Error) {
        self.damaged = true;
        // Flush first, so that the message appears between the right lines if both outputs go to one
        // terminal.
        let _ = self.out.flush();
        eprint(&causes(error));
    }

    fn entry(&mut self, entry: &Entry) -> io::Result<()> {
        let index = entry.log_id.index;
        let term = entry.log_id.leader_id.term;
        let (kind, data) = payload_parts(&entry.payload);
        let decoded = match kind {
            EntryKind::Blank => return self.raft_entry(index, term, "Blank", &json!({})),
            EntryKind::Membership => match from_bytes::<Membership>(&data, "membership") {
                Ok(members) => {
                    let voters: Vec<u64> = members.voter_ids().collect();
                    let learners: Vec<u64> = members.non_write_voter_ids().collect();
                    let fields = json!({ "voters": voters, "learners": learners });
                    return self.raft_entry(index, term, "Membership", &fields);
                }
                Err(error) => Err(anyhow::Error::from(error)),
            },
            EntryKind::Commands => Envelope::decode(Payload(data)).map_err(anyhow::Error::from),
        };

        match decoded {
            Ok(envelope) => self.commands(index, term, &envelope),
            Err(error) => {
                self.report_damage(&error.context(format!("entry {index}")));
                Ok(())
            }
        }
    }

    /// Prints an entry that Raft itself wrote, such as a membership change.
    fn raft_entry(&mut self, index: u64, term: u64, name: &str, fields: &Value) -> io::Result<()> {
        match self.output {
            Output::Json => {
                let line = json!({ "index": index, "term": term, "entry": name, "fields": fields });
                writeln!(self.out, "{line}")
            }
            Output::Table => {
                let fields = if fields["voters"].is_array() { fields.to_string() } else { String::new() };
                writeln!(self.out, "{}", line(index, term, None, name, &fields))
            }
        }
    }

    fn commands(&mut self, index: u64, term: u64, envelope: &Envelope) -> io::Result<()> {
        for (position, bytes) in envelope.commands.iter().enumerate() {
            let decoded = Command::decode(bytes).map_err(anyhow::Error::from);
            match decoded.and_then(|command| FormattedCommand::new(&command)) {
                Ok(command) => self.command(index, term, envelope, position, &command)?,
                Err(error) => {
                    self.report_damage(&error.context(format!("entry {index}, command {position}")))
                }
            }
        }
        Ok(())
    }

    fn command(
        &mut self,
        index: u64,
        term: u64,
        envelope: &Envelope,
        position: usize,
        command: &FormattedCommand,
    ) -> io::Result<()> {
        let stamp = envelope.stamp;
        match self.output {
            Output::Table => {
                let times = Some((stamp.wall_ms, stamp.cluster_ms));
                writeln!(self.out, "{}", line(index, term, times, &command.name, &command.subjects()))
            }
            Output::Json => {
                let whole = json!({
                    "index": index, "position": position, "term": term, "proposer": envelope.origin.node,
                    "wall_ms": stamp.wall_ms, "wall": utc(stamp.wall_ms), "cluster_ms": stamp.cluster_ms,
                    "command": command.name, "fields": command.fields,
                });
                writeln!(self.out, "{whole}")
            }
        }
    }
}

/// Formats one output line with fixed column widths. Cluster time is in seconds.
fn line(index: u64, term: u64, times: Option<(u64, u64)>, name: &str, subjects: &str) -> String {
    let (wall, cluster) = match times {
        Some((wall, cluster)) => (utc(wall), format!("{}.{:03}s", cluster / 1000, cluster % 1000)),
        None => ("-".to_owned(), "-".to_owned()),
    };
    format!("{index:>8}  {term:>4}  {wall:<24}  {cluster:>12}  {name:<20}  {subjects}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_fixed_columns() {
        let check =
            |times, subjects, expect: &str| assert_eq!(line(7, 2, times, "SetLevel", subjects), expect);
        check(
            Some((951_868_799_999, 61_005)),
            "level=3",
            "       7     2  2000-02-29T23:59:59.999Z       61.005s  SetLevel              level=3",
        );
        check(None, "", "       7     2  -                                    -  SetLevel");
    }
}
