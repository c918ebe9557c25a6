//! `mesarch events`: what has happened in a cluster.

use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use mesarch_proto::cluster::{Event, EventsRequest};
use tokio::time::sleep;

use crate::admin_request::{Output, Target};
use crate::duration::PastTime;
use crate::format::{printable, utc_seconds};
use crate::messages::eprint;
use crate::model::{newer_than, warn_if_stale};
use crate::process::{command_runtime, is_stdout_closed, print};
use crate::table::Screen;

const EXAMPLES: &str = "\
Examples:
  mesarch events                         the last hour
  mesarch events node7 --since 12h       only lines with this text
  mesarch events -f                      and everything that follows
  mesarch events -o json | jq 'select(.event == \"failed\")'

Events come from the times that the masters keep with agents, frameworks and tasks, and from the audit trail. Only
administrators see the changes by operators.";

/// Minimum pause between two requests.
const PAUSE: Duration = Duration::from_millis(200);
/// Each request repeats this time before the newest known event, in seconds. The clocks of two leaders can
/// differ.
const OVERLAP_SECONDS: f64 = 10.0;

/// Lists what has happened, and what operators have changed
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Only events that contain this text
    search: Option<String>,
    /// Only events since this time, or of this duration until now
    #[arg(long, value_name = "TIME", default_value = "1h")]
    since: PastTime,
    /// Wait for more events
    #[arg(long, short, visible_alias = "watch", short_alias = 'w')]
    follow: bool,
    /// Output format. JSON has one object per line
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(list(arguments))?;
    Ok(ExitCode::SUCCESS)
}

async fn list(arguments: &Arguments) -> Result<()> {
    let operator = arguments.target.viewer()?;
    let search = arguments.search.clone().unwrap_or_default();
    let mut request = EventsRequest { since: arguments.since.0, search, ..EventsRequest::default() };
    let mut answer = operator.events(&request).await?;
    warn_if_stale(answer.source.as_ref());

    // The times of the printed events, by key.
    let mut printed = HashMap::new();
    loop {
        if answer.omitted > 0 {
            eprint(&format!(
                "{} older events are left out; choose a shorter --since, or a text",
                answer.omitted
            ));
        }

        let mut text = String::new();
        for event in &answer.events {
            let is_new = printed.insert(event.key.clone(), event.time).is_none();
            if is_new {
                text += &line(event, arguments.output)?;
            }
        }
        print(&text)?;
        if !arguments.follow || is_stdout_closed() {
            return Ok(());
        }

        if let Some(last) = answer.events.last() {
            request.since = request.since.max(last.time - OVERLAP_SECONDS);
        }
        request.freshness = newer_than(answer.source.as_ref());
        printed.retain(|_, time| *time >= request.since - OVERLAP_SECONDS);

        let mut has_failed = false;
        answer = loop {
            sleep(PAUSE).await;
            match operator.events(&request).await {
                Ok(answer) => break answer,
                Err(error) if !has_failed => {
                    has_failed = true;
                    eprint(&format!("{error}; trying again"));
                }
                Err(_) if is_stdout_closed() => return Ok(()),
                Err(_) => {}
            }
        };
    }
}

fn line(event: &Event, output: Output) -> Result<String> {
    if matches!(output, Output::Json) {
        return Ok(serde_json::to_string(event)? + "\n");
    }

    let Event { time, kind, object, event, detail, .. } = event;
    let screen = Screen::of_stdout();
    let time = utc_seconds(*time);
    let object = printable(object);
    let event = screen.state(&printable(event));
    let line = format!("{time}  {kind:<9}  {object}  {event}  {}", printable(detail));
    Ok(screen.wrap(line.trim_end()) + "\n")
}
