//! `mesarch describe`: everything about one agent, framework, task or role.

mod page;
mod sandbox;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use mesarch_proto::admin::ExplainRequest;
use tokio::time::timeout;

use crate::commands::admin_request::{Output, Target, ask};
use crate::commands::cluster_view::{Agent, Amounts, ClusterView, Framework, Task};
use crate::commands::cluster_view::{fetch, history, state_name};
use crate::commands::format::{count, duration, moment};
use crate::commands::get::usage;
use crate::commands::table::Style;
use crate::commands::task_output::{Sandbox, Stream};
use crate::commands::{command_logs, command_runtime, completion, eprint, print};
use page::Page;

const EXAMPLES: &str = "\
Examples:
  mesarch describe task nightly-report     why did it die?
  mesarch describe framework marathon      why does it get no offers?
  mesarch describe agent node7             what runs there, and who has drained it?
  mesarch describe role eng -o json";

/// Maximum time to ask the agent of a task for details.
const AGENT_WITHIN: Duration = Duration::from_secs(5);
/// Number of lines of output that are shown for a failed task.
const OUTPUT_LINES: u64 = 5;

/// Shows one agent, framework, task or role, with its history and reasons
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    object: Object,
    /// Output format
    #[arg(long, short, default_value = "table", global = true)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Subcommand)]
enum Object {
    /// Shows the state, resources, tasks and history of an agent
    #[command(alias = "agents")]
    Agent {
        /// Host name or id
        #[arg(add = completion::agents())]
        name: String,
    },
    /// Shows the state, tasks and history of a framework, and why it has no offers
    #[command(alias = "frameworks")]
    Framework {
        /// Name or id
        #[arg(add = completion::frameworks())]
        name: String,
    },
    /// Shows the states of a task with their reasons, and the last output of a failed one
    #[command(alias = "tasks")]
    Task {
        /// Name or id, or a unique beginning of the id
        #[arg(add = completion::tasks())]
        name: String,
        /// Framework of the task, if several have a task with this name
        #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
        framework: Option<String>,
    },
    /// Shows the quota, consumption, frameworks and history of a role
    #[command(alias = "roles")]
    Role {
        /// Name of the role
        #[arg(add = completion::roles())]
        name: String,
    },
}

pub(crate) fn run(arguments: &Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    let target = &arguments.target;
    let page = command_runtime()?.block_on(async {
        let view = ClusterView::fetch(target).await?;
        match &arguments.object {
            Object::Agent { name } => agent(target, &view, view.agent(name)?).await,
            Object::Framework { name } => framework(target, &view, view.framework(name)?).await,
            Object::Task { name, framework } => {
                task(target, &view, view.task(name, framework.as_deref())?).await
            }
            Object::Role { name } => role(target, &view, name).await,
        }
    })?;
    print(&page.show(arguments.output)?)?;
    Ok(ExitCode::SUCCESS)
}

fn pairs(pairs: &BTreeMap<String, String>) -> String {
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(", ")
}

/// Adds a table with one row for each resource, and one column for each of `amounts`.
fn add_resources(page: &mut Page, amounts: &[(&str, &Amounts)]) {
    let is_shown =
        |name: &&str| *name != "gpus" || amounts.iter().any(|(_, amounts)| amounts.get(name) > 0.0);
    let names = amounts.iter().flat_map(|(_, amounts)| amounts.0.keys().map(String::as_str));
    let names: BTreeSet<&str> = names.filter(is_shown).collect();
    let titles = amounts.iter().map(|(title, _)| (*title, Style::Number));
    let columns: Vec<_> = [("NAME", Style::Exact)].into_iter().chain(titles).collect();
    let row = |name: &str| {
        let cells = amounts
            .iter()
            .map(|(_, it)| if it.0.contains_key(name) { it.show(name) } else { "-".to_owned() });
        [name.to_owned()].into_iter().chain(cells).collect()
    };
    page.table("Resources", &columns, &names.into_iter().map(row).collect::<Vec<_>>());
}

fn add_tasks(page: &mut Page, view: &ClusterView, is_own: impl Fn(&Task) -> bool) -> Result<()> {
    let tasks = || view.tasks.iter().filter(|task| is_own(task));
    page.tasks("Live tasks", "live_tasks", tasks().filter(|task| !task.has_ended()))?;
    page.tasks("Failed tasks", "failed_tasks", tasks().filter(|task| task.has_failed()))
}

async fn agent(target: &Target, view: &ClusterView, agent: &Agent) -> Result<Page> {
    let mut page = Page::new(agent, view.now)?;
    page.fact("Agent", &agent.hostname);
    page.fact("Id", &agent.id);
    let since = agent.condition_time.map(|time| format!(" since {}", moment(time, view.now)));
    page.state(agent.condition.name(), &since.unwrap_or_default());
    if let Some((_, failed)) = view.failing_agents().iter().find(|(failing, _)| failing.id == agent.id) {
        page.fact("Problem", format!("its last {} failed", count(failed.len(), "task")));
    }
    page.fact("Address", agent.address.as_deref().unwrap_or_default());
    page.fact("Domain", agent.domain.as_deref().unwrap_or_default());
    page.fact("Attributes", pairs(&agent.attributes));
    if agent.address.is_some() && !agent.has_limits {
        page.fact("Limits", "not enforced; the log of the agent has the reason");
    }
    for (role, amounts) in &agent.reserved_resources {
        page.fact("Reserved", format!("for {role}: {}", amounts.summary()));
    }
    let amounts =
        [("USED", &agent.used_resources), ("OFFERED", &agent.offered_resources), ("TOTAL", &agent.resources)];
    add_resources(&mut page, &amounts);
    add_tasks(&mut page, view, |task| task.slave_id == agent.id)?;
    let mut changes = history::audit_of(target, &[&agent.id, &agent.hostname]).await;
    // Masters and other agents may have joined with the same host name.
    changes.retain(|event| event.event != "join");
    page.history(history::of_agent(agent).chain(changes))?;
    Ok(page)
}

async fn framework(target: &Target, view: &ClusterView, framework: &Framework) -> Result<Page> {
    let mut page = Page::new(framework, view.now)?;
    page.fact("Framework", &framework.name);
    page.fact("Id", &framework.id);
    page.state(framework.condition.name(), "");
    page.fact("Roles", framework.roles.join(", "));
    page.fact("User", &framework.user);
    page.fact("Principal", framework.principal.as_deref().unwrap_or_default());
    page.fact("Host", framework.info.hostname());
    page.fact("Web UI", framework.info.webui_url());
    page.fact("Failover timeout", duration(framework.info.failover_timeout()));
    page.fact("Uses", framework.used_resources.summary());
    page.fact("Is offered", framework.offered_resources.summary());
    if !framework.condition.is_over() {
        let request = ExplainRequest { framework: framework.id.clone(), agent: None };
        match ask(target, async |mut client| client.explain(request.clone()).await).await {
            Ok(reply) => {
                let reasons: Vec<String> = reply.why.into_iter().map(|why| why.text).collect();
                page.lines("Why it gets no more offers", "why_no_offers", &reasons)?;
            }
            Err(error) => eprint(&format!("cannot explain its offers: {error:#}")),
        }
    }
    add_tasks(&mut page, view, |task| task.framework_id == framework.id)?;
    page.history(history::of_framework(framework).chain(history::audit_of(target, &[&framework.id]).await))?;
    Ok(page)
}

async fn task(target: &Target, view: &ClusterView, task: &Task) -> Result<Page> {
    let (access, mut measured) = (target.masters()?.access, [task.clone()]);
    let directory = async {
        let address = view.agent_address(task).ok()?;
        mesarch_client::resolve_ahead(&[address]).await;
        timeout(AGENT_WITHIN, sandbox::find(&access, address, task)).await.ok()?
    };
    let (directory, ()) = tokio::join!(directory, usage::add(&access, &mut measured, &view.agents));
    let [task] = &measured;
    let mut page = Page::new(task, view.now)?;
    page.fact("Task", &task.name);
    page.fact("Id", &task.id);
    let since = task.statuses.iter().find(|status| status.state == task.state);
    let since = since.map(|status| format!(" since {}", moment(status.timestamp, view.now)));
    page.state(&state_name(task.state), &since.unwrap_or_default());
    page.fact("Reason", task.reason.as_deref().unwrap_or_default());
    page.fact(
        "Framework",
        view.framework(&task.framework_id).map_or(task.framework_id.clone(), Framework::label),
    );
    page.fact("Agent", view.agent_of(task).map_or(format!("{} (removed)", task.host()), Agent::label));
    page.fact("Requests", task.resources.summary());
    if !task.statistics.is_null() {
        page.fact("Uses", format!("{} of CPU time, memory {}", usage::cpu_time(task), usage::memory(task)));
    }
    let range =
        |(begin, end): &(u64, u64)| if begin == end { begin.to_string() } else { format!("{begin}-{end}") };
    page.fact("Ports", task.ports.iter().map(range).collect::<Vec<_>>().join(", "));
    page.fact("Image", task.image.as_deref().unwrap_or_default());
    page.fact("Executor", &task.executor_id);
    page.fact("Labels", pairs(&task.labels));
    page.fact("Sandbox", directory.as_deref().unwrap_or_default());
    page.set("sandbox", directory)?;
    page.history(history::of_task(task))?;
    if task.has_failed() {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let excerpt =
                async { Sandbox::of_task(&access, view, task)?.excerpt(stream, OUTPUT_LINES).await };
            let excerpt = timeout(AGENT_WITHIN, excerpt).await.context("the agent does not answer").flatten();
            let Ok(excerpt) = excerpt.inspect_err(|error| eprint(&format!("without the output: {error:#}")))
            else {
                break;
            };
            let lines: Vec<String> = excerpt.lines().map(str::to_owned).collect();
            page.lines(&format!("End of {}", stream.name()), stream.name(), &lines)?;
        }
    }
    Ok(page)
}

async fn role(target: &Target, view: &ClusterView, name: &str) -> Result<Page> {
    let role = fetch::roles(target).await?.into_iter().find(|role| role.name == name);
    let role =
        role.with_context(|| format!("there is no role {name:?}; `mesarch get roles` lists the known ones"))?;
    let mut page = Page::new(&role, view.now)?;
    let quota = &role.quota;
    page.fact("Role", &role.name);
    page.fact("Weight", role.weight.to_string());
    let reached = quota.limit.0.iter().filter(|(name, limit)| quota.consumed.get(name) >= **limit);
    page.fact("At its limit", reached.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", "));
    let amounts = [
        ("USED", &role.allocated),
        ("OFFERED", &role.offered),
        ("RESERVED", &role.reserved),
        ("CONSUMED", &quota.consumed),
        ("GUARANTEE", &quota.guarantee),
        ("LIMIT", &quota.limit),
    ];
    add_resources(&mut page, &amounts);
    let frameworks = view.frameworks.iter().filter(|framework| role.frameworks.contains(&framework.id));
    let rows = frameworks.map(|it| {
        vec![it.short_id.clone(), it.name.clone(), it.condition.name().to_owned(), it.tasks.to_string()]
    });
    let columns =
        [("ID", Style::Exact), ("NAME", Style::Flexible), ("STATE", Style::State), ("TASKS", Style::Number)];
    page.table("Frameworks", &columns, &rows.collect::<Vec<_>>());
    let mut changes = history::audit_of(target, &[name]).await;
    // Users and secrets may have the same name.
    changes
        .retain(|event| ["update_quota", "update_weights", "set_priorities"].contains(&event.event.as_str()));
    page.history(changes)?;
    Ok(page)
}
