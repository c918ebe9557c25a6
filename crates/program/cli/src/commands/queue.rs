//! `mesarch queue`: the work that waits for resources.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::cluster::{Queue, QueueEntry, QueueRequest};

use crate::admin_request::{Output, Target};
use crate::format::{all_amounts, duration, now, or_dash, printable};
use crate::model::staleness;
use crate::process::{command_runtime, print};
use crate::table::{Screen, Style, render_with_expendable};
use crate::watch::watch;

const EXAMPLES: &str = "\
Examples:
  mesarch queue
  mesarch queue --role eng --watch
  mesarch queue -o json | jq .entries

POS is the present place in the order of offers; it changes with the shares. SIZE is that of one task.
`mesarch describe stack NAME` and `mesarch describe framework NAME` explain a wait in detail.";

const COLUMNS: [(&str, Style); 9] = [
    ("POS", Style::Number),
    ("NAME", Style::Exact),
    ("TYPE", Style::Exact),
    ("ROLE", Style::Exact),
    ("WAITED", Style::Number),
    ("TASKS", Style::Number),
    ("SIZE", Style::Exact),
    ("BEHIND", Style::Exact),
    ("REASON", Style::Exact),
];

/// Lists the jobs, services and frameworks that wait for resources
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Only this role and its subroles
    #[arg(long)]
    role: Option<String>,
    /// Keep the screen up to date
    #[arg(long, short)]
    watch: bool,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let operator = arguments.target.viewer()?;
    let page = async |freshness| {
        let request = QueueRequest { freshness, role: arguments.role.clone().unwrap_or_default() };
        let queue = operator.queue(&request).await?;
        let text = match arguments.output {
            Output::Json => format!("{}\n", serde_json::to_string_pretty(&queue)?),
            Output::Table => show(&queue, Screen::of_stdout()),
        };
        Ok((text, queue.source))
    };

    command_runtime()?
        .block_on(async { if arguments.watch { watch(page).await } else { print(&page(None).await?.0) } })?;
    Ok(ExitCode::SUCCESS)
}

fn show(queue: &Queue, screen: Screen) -> String {
    let source = queue.source.as_ref();
    let mut text = String::new();
    if let Some(warning) = staleness(source) {
        text += &format!("Warning: {}\n", printable(&warning));
    }
    if queue.entries.is_empty() {
        let is_partial = source.is_some_and(|source| source.is_partial);
        text += if is_partial { "Nothing that you may see waits.\n" } else { "Nothing waits.\n" };
        return text;
    }

    let time = source.map_or_else(now, |source| source.time);
    let rows: Vec<_> = queue.entries.iter().map(|entry| row(entry, time)).collect();
    text += &render_with_expendable(screen, &COLUMNS, &rows, &["TYPE", "TASKS", "ROLE"]);
    if queue.omitted > 0 {
        text += &format!("… and {} more; --role selects fewer\n", queue.omitted);
    }
    text
}

fn row(entry: &QueueEntry, now: f64) -> Vec<String> {
    let number = |value: Option<u32>| value.map(|value| value.to_string()).unwrap_or_default();
    let cells = [
        number(entry.position),
        entry.name.clone(),
        entry.r#type().to_string(),
        entry.role.clone(),
        duration(now - entry.since),
        number(entry.tasks),
        all_amounts(&entry.resources),
        entry.behind.clone(),
        entry.reason.clone(),
    ];
    cells.map(or_dash).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_gets_the_whole_role_and_blocker() {
        let role = "blog/preemptible";
        let behind = "tasks of run-fill-0123";
        let entry = QueueEntry { role: role.into(), behind: behind.into(), ..QueueEntry::default() };
        let pipe = Screen { width: 40, has_colors: false, is_terminal: false };
        let text = show(&Queue { entries: vec![entry], ..Queue::default() }, pipe);
        assert!(text.contains(role) && text.contains(behind), "{text}");
    }
}
