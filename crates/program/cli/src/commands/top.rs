//! `mesarch top`: the present use of CPUs and memory, beside what the tasks have reserved.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use mesarch_client::operator::Operator;
use mesarch_mesos_api::usage::UsageSample;
use mesarch_proto::cluster::{Kind, ListRequest, Task};
use mesarch_types::text::first_few;
use serde::Serialize;
use tokio::time::sleep;

use crate::admin_request::{Output, Target};
use crate::commands::completion;
use crate::commands::get::usage::{self, MeasuredTask};
use crate::commands::stack::lookup::{Scope, service_and_slot};
use crate::format::{amount, count};
use crate::messages::eprint;
use crate::model::{executor, has_ended};
use crate::process::{command_runtime, print};
use crate::table::{Screen, Style, render};
use crate::watch::watch;

const EXAMPLES: &str = "\
Examples:
  mesarch top                  each stack and framework
  mesarch top shop             the services of a stack
  mesarch top shop/web -w      the instances of a service, kept up to date
  mesarch top --by agent

CPUS is the average number of busy cores during a second. The figures include only the tasks that you may see.";

/// Time between the two measurements.
const INTERVAL: Duration = Duration::from_secs(1);
const MB: f64 = 1_048_576.0;

/// Shows the present use of CPUs and memory
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Only the tasks of this stack or service
    #[arg(value_name = "STACK[/SERVICE]", add = completion::stacks())]
    name: Option<String>,
    /// The meaning of a row [default: stack; service in a stack; task in a service]
    #[arg(long)]
    by: Option<Grouping>,
    /// Keep the table up to date
    #[arg(long, short)]
    watch: bool,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, ValueEnum)]
enum Grouping {
    Stack,
    Service,
    Agent,
    Task,
}

/// The use of a task's executor.
#[derive(Clone, Copy)]
struct Measurement {
    cpus: f64,
    memory_bytes: u64,
}

/// The sums of a group of tasks. Memory is in MB. The use is absent if no task was measured.
#[derive(Default, Serialize)]
struct Row {
    name: String,
    tasks: usize,
    cpus: Option<f64>,
    reserved_cpus: f64,
    mem: Option<f64>,
    reserved_mem: f64,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let operator = arguments.target.viewer()?;
    command_runtime()?.block_on(async {
        if arguments.watch {
            let page = async |_| {
                let (mut text, warning) = arguments.page(&operator).await?;
                if matches!(arguments.output, Output::Table)
                    && let Some(warning) = warning
                {
                    text += &format!("Warning: {warning}\n");
                }
                Ok((text, None))
            };
            return watch(page).await;
        }

        let (text, warning) = arguments.page(&operator).await?;
        print(&text)?;
        if let Some(warning) = &warning {
            eprint(warning);
        }
        Ok(())
    })?;
    Ok(ExitCode::SUCCESS)
}

impl Arguments {
    /// Returns the output, and a warning if it is incomplete.
    async fn page(&self, operator: &Operator) -> Result<(String, Option<String>)> {
        let (mut tasks, default) = match &self.name {
            Some(name) => {
                let scope = Scope::of_stack_or_service(operator, name).await?;
                let default = if scope.service.is_some() { Grouping::Task } else { Grouping::Service };
                (scope.tasks(operator).await?, default)
            }
            None => {
                let request = ListRequest { kind: Kind::Task.into(), ..ListRequest::default() };
                (operator.list_all(&request).await?.tasks, Grouping::Stack)
            }
        };
        tasks.retain(|task| !has_ended(task));

        let measured = measure(operator, tasks).await;
        let rows = sum(&measured, self.by.unwrap_or(default));
        let text = match self.output {
            Output::Json => serde_json::to_string_pretty(&rows)? + "\n",
            Output::Table => table(&rows),
        };
        Ok((text, missing_figures(&measured)))
    }
}

async fn measure(operator: &Operator, tasks: Vec<Task>) -> Vec<(Task, Option<Measurement>)> {
    let mut tasks: Vec<_> = tasks.into_iter().map(MeasuredTask::from).collect();
    usage::add(operator.access(), &mut tasks).await;
    let earlier: Vec<_> = tasks.iter().map(|row| row.sample).collect();

    sleep(INTERVAL).await;
    usage::add(operator.access(), &mut tasks).await;

    let pairs = tasks.into_iter().zip(earlier);
    pairs.map(|(row, earlier)| (row.task, usage_between(earlier, row.sample))).collect()
}

fn usage_between(earlier: Option<UsageSample>, later: Option<UsageSample>) -> Option<Measurement> {
    let later = later?;
    Some(Measurement { cpus: later.cpus_since(&earlier?)?, memory_bytes: later.memory_bytes })
}

impl Grouping {
    /// A framework counts as a stack with one service.
    fn name(self, task: &Task) -> String {
        match (self, service_and_slot(task)) {
            (Self::Agent, _) => task.hostname.clone(),
            (Self::Task, Some((service, slot))) => format!("{}/{service}.{slot}", task.framework_name),
            (Self::Task, None) => task.short_id.clone(),
            (Self::Service, Some((service, _))) => format!("{}/{service}", task.framework_name),
            (Self::Stack | Self::Service, _) => task.framework_name.clone(),
        }
    }
}

/// Returns the rows, the busiest first. An executor with several tasks counts once.
fn sum(tasks: &[(Task, Option<Measurement>)], grouping: Grouping) -> Vec<Row> {
    let mut rows = BTreeMap::<String, Row>::new();
    let mut executors = BTreeSet::new();
    for (task, measurement) in tasks {
        let name = grouping.name(task);
        let row = rows.entry(name.clone()).or_insert_with(|| Row { name, ..Row::default() });
        row.tasks += 1;
        row.reserved_cpus += task.resources.get("cpus").copied().unwrap_or_default();
        row.reserved_mem += task.resources.get("mem").copied().unwrap_or_default();

        let Some(measurement) = measurement else { continue };
        let is_new_executor = executors.insert((&task.agent_id, &task.framework_id, executor(task)));
        if is_new_executor {
            *row.cpus.get_or_insert_default() += measurement.cpus;
            *row.mem.get_or_insert_default() += measurement.memory_bytes as f64 / MB;
        }
    }

    let mut rows: Vec<_> = rows.into_values().collect();
    rows.sort_by(|one, other| other.cpus.unwrap_or_default().total_cmp(&one.cpus.unwrap_or_default()));
    rows
}

fn table(rows: &[Row]) -> String {
    let heads = [
        ("NAME", Style::Flexible),
        ("TASKS", Style::Number),
        ("CPUS", Style::Number),
        ("RESERVED", Style::Number),
        ("MEMORY", Style::Number),
        ("RESERVED", Style::Number),
    ];
    render(Screen::of_stdout(), &heads, &rows.iter().map(cells).collect::<Vec<_>>())
}

fn cells(row: &Row) -> Vec<String> {
    let cpus = |cores: f64| format!("{cores:.2}");
    let memory = |megabytes: f64| amount("mem", megabytes.ceil());
    vec![
        row.name.clone(),
        row.tasks.to_string(),
        row.cpus.map_or_else(|| "-".to_owned(), cpus),
        cpus(row.reserved_cpus),
        row.mem.map_or_else(|| "-".to_owned(), memory),
        memory(row.reserved_mem),
    ]
}

fn missing_figures(tasks: &[(Task, Option<Measurement>)]) -> Option<String> {
    let missing = tasks.iter().filter(|(_, measurement)| measurement.is_none());
    let hosts: Vec<_> = missing.map(|(task, _)| &task.hostname).collect();
    if hosts.is_empty() {
        return None;
    }

    Some(format!(
        "the use leaves out {} on {}: they are starting, or their agents do not answer you",
        count(hosts.len(), "task"),
        first_few(hosts.iter().collect::<BTreeSet<_>>())
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_executor_counts_once_and_a_task_without_figures_is_named() {
        let task = |id: &str, executor: &str, host: &str, cpus: Option<f64>| {
            let task = Task {
                id: id.into(),
                executor_id: executor.into(),
                framework_name: "shop".into(),
                hostname: host.into(),
                agent_id: host.into(),
                resources: [("cpus".to_owned(), 1.0)].into(),
                ..Task::default()
            };
            (task, cpus.map(|cpus| Measurement { cpus, memory_bytes: 1 << 20 }))
        };
        let tasks = [
            task("shop_db.1.a", "", "node2", None),
            task("shop_web.1.a", "shared", "node1", Some(0.5)),
            task("shop_web.2.a", "shared", "node1", Some(0.5)),
            task("shop_web.3.a", "shared", "node3", Some(0.25)),
        ];
        let rows = sum(&tasks, Grouping::Service);
        let rows: Vec<_> =
            rows.iter().map(|row| (&*row.name, row.cpus, row.mem, row.reserved_cpus)).collect();
        assert_eq!(rows, [("shop/web", Some(0.75), Some(2.0), 3.0), ("shop/db", None, None, 1.0)]);
        assert!(missing_figures(&tasks).is_some_and(|warning| warning.contains("1 task on node2:")));
    }
}
