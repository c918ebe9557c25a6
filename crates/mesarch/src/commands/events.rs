//! `mesarch events`: what has happened in a cluster.

use std::collections::{HashMap, HashSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep_until};

use crate::commands::admin_request::{Output, Target};
use crate::commands::cluster_view::history::{self, Event};
use crate::commands::cluster_view::{AgentCondition, ClusterView, FrameworkCondition, fetch::next_poll};
use crate::commands::format::{printable, utc_seconds};
use crate::commands::table::Screen;
use crate::commands::{command_logs, command_runtime, eprint, is_stdout_closed, print};
use crate::duration::PastTime;

const EXAMPLES: &str = "\
Examples:
  mesarch events                         the last hour
  mesarch events node7 --since 12h       only lines with this text
  mesarch events -f                      and everything that follows
  mesarch events -o json | jq 'select(.event == \"failed\")'

Earlier events come from the times that the masters keep with agents, frameworks and tasks, and from the audit trail.
With -f, the command also reports changes that leave no time behind, such as a disconnection, if they last a second or two.";

/// Minimum pause between two polls of the cluster.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of audit records that each further poll reads.
const AUDIT_RECORDS_PER_POLL: u32 = 1000;

/// Lists what has happened to tasks, agents and frameworks, and what operators have changed
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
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

pub(crate) fn run(arguments: &Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    command_runtime()?.block_on(list(arguments))?;
    Ok(ExitCode::SUCCESS)
}

async fn list(arguments: &Arguments) -> Result<()> {
    let target = &arguments.target;
    let mut began = Instant::now();
    let mut view = ClusterView::fetch(target).await?;
    let audit = history::audit(target, "", 0).await;
    let has_audit =
        audit.as_ref().inspect_err(|it| eprint(&format!("without the changes of operators: {it:#}"))).is_ok();
    let mut seen = Seen::default();
    arguments.print(seen.keep_new(history::of_view(&view).chain(audit.unwrap_or_default())))?;
    let mut is_failing = false;
    while arguments.follow && !is_stdout_closed() {
        sleep_until(next_poll(INTERVAL, began)).await;
        began = Instant::now();
        let polled = async {
            let audit = if has_audit {
                history::audit(target, "", AUDIT_RECORDS_PER_POLL).await?
            } else {
                Vec::new()
            };
            anyhow::Ok((ClusterView::fetch_from_follower(target).await?, audit))
        };
        match polled.await {
            Ok((newer, audit)) => {
                let mut events = seen.keep_new(history::of_view(&newer).chain(audit));
                events.extend(changes(&view, &newer));
                arguments.print(events)?;
                (view, is_failing) = (newer, false);
            }
            Err(error) if !std::mem::replace(&mut is_failing, true) => {
                eprint(&format!("{error:#}; trying again"))
            }
            Err(_) => {}
        }
    }
    Ok(())
}

/// The events of the last two polls. A follower's state may be older than that of the previous poll.
#[derive(Default)]
struct Seen([HashSet<String>; 2]);

impl Seen {
    fn keep_new(&mut self, events: impl Iterator<Item = Event>) -> Vec<Event> {
        let mut current = HashSet::new();
        let is_new = |event: &Event| {
            // The other texts of an object can change, for example when its agent is removed.
            let object = if event.id.is_empty() {
                format!("{} {}", event.object, event.detail)
            } else {
                event.id.clone()
            };
            let key = format!("{} {} {object}", event.time, event.event);
            let is_new = !self.0.iter().any(|earlier| earlier.contains(&key));
            current.insert(key);
            is_new
        };
        let events = events.filter(is_new).collect();
        self.0 = [std::mem::take(&mut self.0[1]), current];
        events
    }
}

/// Returns the changes between two views that have no time in the state.
fn changes(old: &ClusterView, new: &ClusterView) -> Vec<Event> {
    let mut events = Vec::new();
    let mut agents: HashMap<&str, _> = old.agents.iter().map(|agent| (agent.id.as_str(), agent)).collect();
    for agent in &new.agents {
        let has_time = matches!(agent.condition, AgentCondition::Draining | AgentCondition::Unreachable);
        if agents.remove(agent.id.as_str()).is_some_and(|old| old.condition != agent.condition) && !has_time {
            events.push(Event::of_agent(agent, new.now, agent.condition.name()));
        }
    }
    events.extend(agents.into_values().map(|agent| Event::of_agent(agent, new.now, "removed")));
    let away = |view: &'_ ClusterView| -> HashSet<String> {
        view.frameworks
            .iter()
            .filter(|it| it.condition == FrameworkCondition::Disconnected)
            .map(|it| it.id.clone())
            .collect()
    };
    let newly_away = &away(new) - &away(old);
    let frameworks = new.frameworks.iter().filter(|framework| newly_away.contains(&framework.id));
    events.extend(frameworks.map(|framework| Event::of_framework(framework, new.now, "disconnected")));
    events
}

impl Arguments {
    fn print(&self, events: Vec<Event>) -> Result<()> {
        let is_wanted = |event: &Event| {
            let texts = [event.kind, &event.id, &event.object, &event.event, &event.detail];
            event.time >= self.since.0
                && self.search.as_ref().is_none_or(|it| texts.iter().any(|text| text.contains(it)))
        };
        let screen = Screen::of_stdout();
        let lines = history::sorted(events.into_iter().filter(is_wanted)).into_iter().map(|event| match self
            .output
        {
            Output::Json => Ok(serde_json::to_string(&event)? + "\n"),
            Output::Table => {
                let Event { time, kind, object, event, detail, .. } = event;
                let (time, object, event) =
                    (utc_seconds(time), printable(&object), screen.state(&printable(&event)));
                Ok(format!("{time}  {kind:<9}  {object}  {event}  {}", printable(&detail))
                    .trim_end()
                    .to_owned()
                    + "\n")
            }
        });
        print(&lines.collect::<Result<String>>()?)
    }
}

#[cfg(test)]
mod tests {
    use mesarch_client::v1::TaskState::TaskRunning;

    use super::*;
    use crate::commands::cluster_view::fixture::Fixture;

    #[test]
    fn an_event_is_printed_once_even_if_a_follower_lags() {
        let view = |tasks: u32| {
            (0..tasks)
                .fold(Fixture::default(), |it, n| it.task(&n.to_string(), "t", (1, 1), TaskRunning, ""))
                .view()
        };
        let mut seen = Seen::default();
        assert_eq!(
            [2, 1, 3, 3].map(|tasks| seen.keep_new(history::of_view(&view(tasks))).len()),
            [2, 0, 1, 0]
        );
    }
}
