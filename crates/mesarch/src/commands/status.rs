//! `mesarch status`: the health and load of a cluster on one screen.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;

use crate::commands::admin_request::{Output, Target};
use crate::commands::cluster_view::{AgentCondition, Amounts, ClusterView, state_name};
use crate::commands::format::{amount, count, printable};
use crate::commands::get::masters::Masters;
use crate::commands::table::{Screen, Style, render};
use crate::commands::watch::watch;
use crate::commands::{command_logs, command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch status
  mesarch status --watch
  mesarch status -o json | jq .problems

The resources are those of the active agents. LARGEST FREE is the most that one agent has free, including reservations.
`mesarch doctor` checks the machines themselves.";

/// Number of characters of a bar.
const BAR_WIDTH: f64 = 20.0;
/// Number of reasons of failures that are shown.
const REASONS_MAX: usize = 3;

/// Shows the health and load of the cluster on one screen
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Keep the screen up to date
    #[arg(long, short)]
    watch: bool,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// Numbers of objects by the name of their state.
type Counts = BTreeMap<String, usize>;

#[derive(Serialize)]
struct Status {
    cluster: String,
    masters: Masters,
    /// `None` without a leader.
    #[serde(flatten)]
    load: Option<Load>,
    problems: Vec<String>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Load {
    agents: Counts,
    frameworks: Counts,
    tasks: Counts,
    tasks_ended_last_hour: Counts,
    /// The most frequent reasons of the last hour.
    failures: Vec<Failure>,
    resources: Vec<Capacity>,
}

#[derive(Serialize)]
struct Failure {
    framework: String,
    reason: String,
    tasks: usize,
}

#[derive(Serialize)]
struct Capacity {
    name: String,
    used: f64,
    offered: f64,
    total: f64,
    largest_free: f64,
}

pub(crate) fn run(arguments: &Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    let page = async || {
        let status = fetch(arguments).await?;
        Ok(match arguments.output {
            Output::Json => format!("{}\n", serde_json::to_string_pretty(&status)?),
            Output::Table => status.show(Screen::of_stdout()),
        })
    };
    command_runtime()?
        .block_on(async { if arguments.watch { watch(page).await } else { print(&page().await?) } })?;
    Ok(ExitCode::SUCCESS)
}

async fn fetch(arguments: &Arguments) -> Result<Status> {
    let target = &arguments.target;
    let masters = Masters::fetch(target).await?;
    let view = match masters.leader() {
        None => None,
        Some(_) if arguments.watch => Some(ClusterView::fetch_from_follower(target).await?),
        Some(_) => Some(ClusterView::fetch(target).await?),
    };
    Ok(Status {
        cluster: target.masters()?.to_string(),
        load: view.as_ref().map(Load::of),
        problems: masters.problems().into_iter().chain(view.iter().flat_map(ClusterView::problems)).collect(),
        warnings: masters.warnings(),
        masters,
    })
}

fn counts(states: impl Iterator<Item = impl Into<String>>) -> Counts {
    let mut counts = Counts::new();
    states.for_each(|state| *counts.entry(state.into()).or_default() += 1);
    counts
}

impl Load {
    fn of(view: &ClusterView) -> Self {
        let mut failures = BTreeMap::<(&str, &str), usize>::new();
        for task in view.recently_ended().filter(|task| task.has_failed()) {
            *failures
                .entry((&task.framework_name, task.reason.as_deref().unwrap_or("no reason given")))
                .or_default() += 1;
        }
        let failure = |((framework, reason), tasks): ((&str, &str), usize)| Failure {
            framework: framework.to_owned(),
            reason: reason.to_owned(),
            tasks,
        };
        let mut failures: Vec<Failure> = failures.into_iter().map(failure).collect();
        failures.sort_by_key(|failure| std::cmp::Reverse(failure.tasks));
        failures.truncate(REASONS_MAX);
        let frameworks = view.frameworks.iter().filter(|it| !it.condition.is_over());
        Self {
            agents: counts(view.agents.iter().map(|agent| agent.condition.name())),
            frameworks: counts(frameworks.map(|framework| framework.condition.name())),
            tasks: counts(
                view.tasks.iter().filter(|task| !task.has_ended()).map(|task| state_name(task.state)),
            ),
            tasks_ended_last_hour: counts(view.recently_ended().map(|task| state_name(task.state))),
            failures,
            resources: capacities(view),
        }
    }
}

fn capacities(view: &ClusterView) -> Vec<Capacity> {
    let active = || view.agents.iter().filter(|agent| agent.condition == AgentCondition::Active);
    let total = Amounts::sum(active().map(|agent| &agent.resources));
    let used = Amounts::sum(active().map(|agent| &agent.used_resources));
    let offered = Amounts::sum(active().map(|agent| &agent.offered_resources));
    let capacity = |name: &str| {
        let free = active().map(|agent| agent.resources.get(name) - agent.used_resources.get(name));
        Capacity {
            name: name.to_owned(),
            used: used.get(name),
            offered: offered.get(name),
            total: total.get(name),
            largest_free: (free.fold(0.0, f64::max) * 1000.0).round() / 1000.0,
        }
    };
    let mut all: Vec<Capacity> = total.names().map(capacity).collect();
    all.sort_by_key(|it| !matches!(it.name.as_str(), "cpus" | "mem"));
    all
}

/// Formats counts, the largest first, such as `12 active, 1 drained`.
fn show_counts(screen: Screen, counts: &Counts) -> String {
    let mut counts: Vec<_> = counts.iter().collect();
    counts.sort_by_key(|(_, number)| std::cmp::Reverse(**number));
    let parts: Vec<String> =
        counts.iter().map(|(state, number)| format!("{number} {}", screen.state(state))).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

impl Status {
    fn show(&self, screen: Screen) -> String {
        let masters = match (self.masters.leader(), self.masters.failures_tolerated) {
            (Some(leader), tolerated) => {
                let members = self.masters.members.len();
                format!("{members}, led by {}; {} may fail", leader.address, tolerated.unwrap_or(0))
            }
            (None, _) => format!("{}, {}", self.masters.members.len(), screen.state("no leader")),
        };
        let mut text = format!("Cluster     {}\nMasters     {masters}\n", self.cluster);
        if let Some(load) = &self.load {
            text += &load.show(screen);
        }
        text += &match self.problems.len() {
            0 => "\nNo problems.\n".to_owned(),
            number => format!("\n{}:\n", count(number, "problem")),
        };
        text.extend(self.problems.iter().map(|problem| format!("  {}\n", printable(problem))));
        text.extend(self.warnings.iter().map(|warning| format!("Warning: {}\n", printable(warning))));
        text
    }
}

impl Load {
    fn show(&self, screen: Screen) -> String {
        let lines = [
            ("Agents", &self.agents),
            ("Frameworks", &self.frameworks),
            ("Tasks", &self.tasks),
            ("Last hour", &self.tasks_ended_last_hour),
        ];
        let lines = lines.map(|(title, counts)| format!("{title:<12}{}\n", show_counts(screen, counts)));
        let mut text = lines.concat();
        if !self.resources.is_empty() {
            let titles = ["USED", "OFFERED", "TOTAL", "LARGEST FREE"].map(|title| (title, Style::Number));
            let columns = [&[("RESOURCE", Style::Exact), ("LOAD", Style::Exact)], &titles[..]].concat();
            text += &format!(
                "\n{}",
                render(screen, &columns, &self.resources.iter().map(Capacity::row).collect::<Vec<_>>())
            );
        }
        if !self.failures.is_empty() {
            let columns =
                [("FAILED", Style::Number), ("FRAMEWORK", Style::Flexible), ("REASON", Style::Flexible)];
            let rows = self
                .failures
                .iter()
                .map(|it| vec![it.tasks.to_string(), it.framework.clone(), it.reason.clone()]);
            text += &format!("\n{}", render(screen, &columns, &rows.collect::<Vec<_>>()));
        }
        text
    }
}

impl Capacity {
    fn row(&self) -> Vec<String> {
        let share = (self.used / self.total).clamp(0.0, 1.0);
        let filled = (share * BAR_WIDTH).round() as usize;
        let bar = format!(
            "[{}{}] {:3.0}%",
            "#".repeat(filled),
            ".".repeat(BAR_WIDTH as usize - filled),
            share * 100.0
        );
        let amounts =
            [self.used, self.offered, self.total, self.largest_free].map(|it| amount(&self.name, it));
        [self.name.clone(), bar].into_iter().chain(amounts).collect()
    }
}
