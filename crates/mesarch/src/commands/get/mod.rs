//! `mesarch get`: lists the objects of a cluster as a table or as JSON.

pub(super) mod columns;
pub(super) mod masters;
pub(super) mod usage;

use std::process::ExitCode;

use anyhow::Result;
use clap::ValueEnum;
use mesarch_client::v1::TaskState;

use crate::commands::admin_request::Target;
use crate::commands::cluster_view::{
    AgentCondition, ClusterView, FrameworkCondition, Task, fetch, state_name,
};
use crate::commands::format::count;
use crate::commands::table::Screen;
use crate::commands::watch::watch;
use crate::commands::{command_logs, command_runtime, completion, eprint, print};
use crate::exit_status::usage;
use columns::show;
use masters::Masters;

const EXAMPLES: &str = "\
Examples:
  mesarch get agents                      the agents with their used and total resources
  mesarch get tasks --watch               the live tasks, updated every second
  mesarch get tasks --state failed        ended tasks with their reasons
  mesarch get tasks web --all             live and ended tasks with \"web\" in id or name
  mesarch get tasks --agent node7 -o name
  mesarch get tasks -o json | jq '.[].id'
  mesarch get masters --master m1,m2,m3   also works without a leader

Every command accepts the short ids of these tables. `-o wide` has full ids and more columns, and shortens nothing.
AGE is the time since the start of a live task, and since the end of an ended one.
LIMITS says whether an agent limits what its tasks use. If not, the log of the agent has the reason.
The CPU time and the used memory of a task are those of its executor, with all tasks that the executor runs.
The masters keep the newest 1,000 ended tasks of each framework, and the newest 50 removed frameworks.";

/// Lists masters, agents, frameworks, tasks, offers or roles
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Kind of objects to list
    kind: Kind,
    /// Only objects with this text in their id, name or host
    search: Option<String>,
    /// Also ended tasks and removed frameworks
    #[arg(long, short)]
    all: bool,
    /// Only agents, frameworks or tasks in these states, such as failed,lost or draining
    #[arg(long, value_name = "STATES", value_delimiter = ',')]
    state: Vec<String>,
    /// Only tasks or offers of this framework
    #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
    framework: Option<String>,
    /// Only tasks or offers on this agent
    #[arg(long, value_name = "AGENT", add = completion::agents())]
    agent: Option<String>,
    /// Keep the list up to date
    #[arg(long, short)]
    watch: bool,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Format,
    #[command(flatten)]
    target: Target,
}

/// Kinds of objects that can be listed.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    #[value(alias = "master")]
    Masters,
    #[value(alias = "agent")]
    Agents,
    #[value(alias = "framework")]
    Frameworks,
    #[value(alias = "task")]
    Tasks,
    #[value(alias = "offer")]
    Offers,
    #[value(alias = "role")]
    Roles,
}

/// Output format of a list.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns that fit the terminal
    Table,
    /// All columns in full
    Wide,
    /// One full id per line
    Name,
    /// JSON
    Json,
}

/// A formatted list, and remarks for the standard error.
struct Listing {
    text: String,
    notes: Vec<String>,
}

pub(crate) fn run(mut arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    arguments.check()?;
    command_runtime()?.block_on(async {
        if arguments.watch {
            return watch(async || Ok(arguments.list().await?.text)).await;
        }
        let listing = arguments.list().await?;
        print(&listing.text)?;
        listing.notes.iter().for_each(|note| eprint(note));
        Ok(())
    })?;
    Ok(ExitCode::SUCCESS)
}

impl Arguments {
    /// Rejects filters that the kind does not have, and converts states to the form of the tables.
    fn check(&mut self) -> Result<()> {
        use {AgentCondition as A, FrameworkCondition as F};
        if (self.framework.is_some() || self.agent.is_some())
            && !matches!(self.kind, Kind::Tasks | Kind::Offers)
        {
            return Err(usage("--framework and --agent apply only to tasks and offers"));
        }
        let known: Vec<String> = match self.kind {
            Kind::Agents => {
                [A::Active, A::Draining, A::Drained, A::Deactivated, A::Disconnected, A::Unreachable]
                    .map(|it| it.name().to_owned())
                    .into()
            }
            Kind::Frameworks => [F::Active, F::Detached, F::Ended, F::Disconnected, F::Removed]
                .map(|it| it.name().to_owned())
                .into(),
            Kind::Tasks => {
                (0..).map_while(|number| TaskState::try_from(number).ok()).map(state_name).collect()
            }
            _ if self.state.is_empty() => Vec::new(),
            _ => return Err(usage("--state applies only to agents, frameworks and tasks")),
        };
        for state in &mut self.state {
            *state = state.to_lowercase().trim_start_matches("task_").to_owned();
            if !known.contains(state) {
                return Err(usage(format!("--state {state:?} is not one of {}", known.join(", "))));
            }
        }
        Ok(())
    }

    fn finds(&self, texts: &[&str]) -> bool {
        self.search.as_ref().is_none_or(|search| texts.iter().any(|text| text.contains(search)))
    }

    fn has_state(&self, state: &str) -> bool {
        self.state.is_empty() || self.state.iter().any(|wanted| wanted == state)
    }

    fn hides_ended(&self) -> bool {
        !self.all && self.state.is_empty()
    }

    fn listing<'a, T: columns::Row + 'a>(
        &self,
        rows: impl Iterator<Item = &'a T>,
        now: f64,
    ) -> Result<Listing> {
        let text = show(&rows.collect::<Vec<_>>(), self.output, Screen::of_stdout(), now)?;
        Ok(Listing { text, notes: Vec::new() })
    }

    async fn view(&self) -> Result<ClusterView> {
        match self.watch {
            true => ClusterView::fetch_from_follower(&self.target).await,
            false => ClusterView::fetch(&self.target).await,
        }
    }

    async fn list(&self) -> Result<Listing> {
        match self.kind {
            Kind::Masters => {
                let masters = Masters::fetch(&self.target).await?;
                let listing =
                    self.listing(masters.members.iter().filter(|it| self.finds(&[&it.address])), 0.0)?;
                Ok(Listing { notes: masters.warnings(), ..listing })
            }
            Kind::Roles => self
                .listing(fetch::roles(&self.target).await?.iter().filter(|it| self.finds(&[&it.name])), 0.0),
            Kind::Agents => self.list_agents(&self.view().await?).await,
            Kind::Tasks => self.list_tasks(self.view().await?).await,
            Kind::Frameworks => {
                let view = self.view().await?;
                let frameworks = view.frameworks.iter().filter(|it| {
                    let is_hidden = self.hides_ended() && it.condition.is_over();
                    !is_hidden && self.has_state(it.condition.name()) && self.finds(&[&it.short_id, &it.name])
                        || self.search.as_ref() == Some(&it.id)
                });
                self.listing(frameworks, view.now)
            }
            Kind::Offers => {
                let view = self.view().await?;
                let is_placed = self.placement(&view)?;
                let offers = view.offers.iter().filter(|it| {
                    is_placed(&it.framework_id, &it.slave_id)
                        && self.finds(&[&it.short_id, &it.framework_name, &it.hostname])
                });
                self.listing(offers, view.now)
            }
        }
    }

    /// Returns a test for the ids of a framework and an agent.
    fn placement(&self, view: &ClusterView) -> Result<impl Fn(&str, &str) -> bool + use<>> {
        let framework =
            self.framework.as_ref().map(|text| view.framework(text)).transpose()?.map(|it| it.id.clone());
        let agent = self.agent.as_ref().map(|text| view.agent(text)).transpose()?.map(|it| it.id.clone());
        Ok(move |framework_id: &str, agent_id: &str| {
            framework.as_ref().is_none_or(|id| id == framework_id)
                && agent.as_ref().is_none_or(|id| id == agent_id)
        })
    }

    async fn list_agents(&self, view: &ClusterView) -> Result<Listing> {
        let agents = view.agents.iter().filter(|it| {
            let is_found = self.finds(&[&it.short_id, &it.hostname]) || self.search.as_ref() == Some(&it.id);
            is_found && self.has_state(it.condition.name())
        });
        let mut listing = self.listing(agents, view.now)?;
        if !self.watch {
            // Without the metrics, the list is still useful.
            let metrics = self.target.masters()?.operator().get("/metrics").await.unwrap_or_default();
            listing.notes.extend(held_removals(&String::from_utf8_lossy(&metrics)));
        }
        Ok(listing)
    }

    async fn list_tasks(&self, view: ClusterView) -> Result<Listing> {
        let is_placed = self.placement(&view)?;
        let matching = view.tasks.into_iter().filter(|it| {
            is_placed(&it.framework_id, &it.slave_id)
                && self.has_state(&state_name(it.state))
                && self.finds(&[&it.id, &it.name, it.host()])
        });
        let (hidden, mut tasks): (Vec<Task>, _) =
            matching.partition(|task| self.hides_ended() && task.has_ended());
        if self.output != Format::Name {
            usage::add(&self.target.masters()?.access, &mut tasks, &view.agents).await;
        }
        let mut listing = self.listing(tasks.iter(), view.now)?;
        if !hidden.is_empty() && matches!(self.output, Format::Table | Format::Wide) {
            let failed = hidden.iter().filter(|task| task.has_failed()).count();
            listing
                .notes
                .push(format!("--all also lists {} ({failed} failed)", count(hidden.len(), "ended task")));
        }
        Ok(listing)
    }
}

/// Says how many lost agents are still listed, according to the metrics of the leader; `None` if there are none.
fn held_removals(metrics: &str) -> Option<String> {
    let held = metrics.lines().find_map(|line| line.strip_prefix("mesarch_agent_removals_held "))?;
    (held != "0").then(|| {
        format!(
            "{held} of these agents are lost but not marked unreachable, so their tasks seem to run: too many agents are \
             disconnected at once (--agent-removal-limit-percent)"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_agents_that_are_not_marked_unreachable_are_reported() {
        let page =
            |held| format!("# TYPE mesarch_agent_removals_held gauge\nmesarch_agent_removals_held {held}\n");
        assert_eq!(held_removals(&page(0)), None);
        assert!(held_removals(&page(12)).is_some_and(|note| note.starts_with("12 of these agents are lost")));
    }
}
