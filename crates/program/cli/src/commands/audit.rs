//! `mesarch audit`: shows who has changed what.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::security::{AuditRecord, ListAuditRequest};
use serde_json::{Value, json};

use crate::admin_request::{Output, Target, ask_security, listing};
use crate::format::utc;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch audit                   the newest changes
  mesarch audit node7             who has drained this agent?
  mesarch audit ann -n 0 -o json  all changes of the user ann, with request ids and values up to 1 KiB

The cluster keeps the newest 10,000 changes. The leader also writes each one to its log.";

/// Maximum width of a value in the table, in characters. It leaves room for a command after the id of an
/// instance.
const CELL_CHARS_MAX: usize = 80;

/// Shows who has changed what in the cluster, oldest first
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Show only changes whose principal, address, request id, action or object contains this text
    search: Option<String>,
    /// Number of changes; 0 for all
    #[arg(long, short = 'n', default_value_t = 50, value_name = "N")]
    limit: u32,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    let request = ListAuditRequest { search: arguments.search.unwrap_or_default(), limit: arguments.limit };
    let reply = ask_security(&arguments.target, async |mut client| client.list_audit(request.clone()).await);
    let records = command_runtime()?.block_on(reply)?.records;

    let fields = ["time", "principal", "address", "action", "object", "before", "after"];
    let rows = records.into_iter().map(|record| row(record, arguments.output));
    print(&listing(arguments.output, &fields, rows)?)?;
    Ok(ExitCode::SUCCESS)
}

fn row(record: AuditRecord, output: Output) -> Value {
    let AuditRecord { time_ms, principal, address, request_id, action, object, before, after } = record;
    let before = cell(before, output);
    let after = cell(after, output);
    json!({
        "time": utc(time_ms), "principal": principal, "address": address, "request_id": request_id,
        "action": action, "object": object, "before": before, "after": after,
    })
}

/// Shortens a value to one line for a table. JSON gets the whole value.
fn cell(value: String, output: Output) -> String {
    match (output, value.char_indices().nth(CELL_CHARS_MAX)) {
        (Output::Table, Some((end, _))) => format!("{}…", value[..end].replace('\n', " | ")),
        (Output::Table, None) => value.replace('\n', " | "),
        _ => value,
    }
}
