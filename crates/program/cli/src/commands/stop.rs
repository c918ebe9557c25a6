//! `mesarch stop`: kills tasks.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{
    Framework, KillTasksRequest, Kind, ListRequest, Stack, Task, TaskLaunch, framework,
    stack_service::Rollout, task,
};
use mesarch_types::text::first_few;
use tokio::time::{Instant, sleep};

use crate::admin_request::Target;
use crate::commands::completion;
use crate::commands::run::{detached, framework_name};
use crate::commands::stack::lookup::{
    is_caller, is_instance_of, is_own_detached_run, live_stacks, service_and_slot, service_of,
};
use crate::confirmation::Confirmation;
use crate::duration::Span;
use crate::exit_status::usage;
use crate::format::{count, printable};
use crate::messages::eprint;
use crate::model::{self, framework_label, has_ended, named, newer_than};
use crate::process::{command_runtime, print, print_line};

const EXAMPLES: &str = "\
Examples:
  mesarch stop web                       all tasks of the run with this name
  mesarch stop run-3f9a1c2e.0 run-3f9a1c2e.1
  mesarch stop --grace-period 30s web    wait longer between SIGTERM and SIGKILL

The command waits until the tasks have ended. You can stop the tasks of your own frameworks, and of those that you may tear
down. It asks first, unless the tasks are of your own `mesarch run`. Most other frameworks start a stopped task again.
So do stacks: use `mesarch service stop`, `mesarch job stop` or `mesarch stack rm`.
`mesarch describe task` shows who has stopped a task.";

/// Time to wait for the end of the next task, in addition to the grace period.
const END_WITHIN: Duration = Duration::from_secs(60);
/// Time after which the command says what it waits for.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(1);
/// Minimum pause between two polls of the tasks.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of tasks in one request.
const KILLS_MAX: usize = 1000;

/// Stops tasks, and waits until they have ended
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Names or ids of the tasks, or unique beginnings of their ids
    #[arg(required = true, value_name = "TASK", add = completion::tasks())]
    tasks: Vec<String>,
    /// Time between SIGTERM and SIGKILL [default: that of the agent]
    #[arg(long, value_name = "TIME")]
    grace_period: Option<Span>,
    /// Framework of the tasks, if several have a task with this name
    #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
    framework: Option<String>,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(stop(arguments))?;
    Ok(ExitCode::SUCCESS)
}

/// The objects that the names mean, by the id of their framework.
#[derive(Default)]
struct Selection {
    /// Sorted by id.
    tasks: BTreeMap<String, BTreeMap<String, Task>>,
    /// Attached runs without a live task.
    waiting: BTreeMap<String, Framework>,
    /// The names of the stacks of detached runs that end as a whole.
    detached: BTreeMap<String, String>,
}

async fn stop(arguments: &Arguments) -> Result<()> {
    let operator = &arguments.target.operator()?;
    let stacks = live_stacks(&arguments.target).await;
    // All names are checked before the first task is killed.
    let selection = resolve(operator, arguments, &stacks).await?;
    confirm(operator, arguments, &stacks, &selection).await?;

    for run in selection.waiting.values() {
        operator.remove_framework(&run.id).await.context("cannot remove the run")?;
        print_line(&format!("{} removed", framework_label(run)))?;
    }
    for (framework, tasks) in &selection.tasks {
        // Stopping a run kills its tasks too, but with their own grace period.
        if arguments.grace_period.is_some() || !selection.detached.contains_key(framework) {
            let tasks: Vec<Task> = tasks.values().cloned().collect();
            kill(operator, &tasks, arguments.grace_period).await?;
        }
    }
    for (framework, stack) in &selection.detached {
        detached::stop(operator, stack).await?;
        if !selection.tasks.contains_key(framework) {
            print_line(&format!("{stack} stopped"))?;
        }
    }

    for tasks in selection.tasks.into_values() {
        wait_for_ends(operator, arguments, tasks.into_values().collect()).await?;
    }
    Ok(())
}

async fn resolve(operator: &Operator, arguments: &Arguments, stacks: &[Stack]) -> Result<Selection> {
    let mut selection = Selection::default();
    for name in &arguments.tasks {
        let found = operator.resolve(&named(Kind::Task, name, arguments.framework.as_deref())).await?.tasks;
        let runs: Vec<&Stack> = stacks.iter().filter(|stack| detached::is_active_run(stack, name)).collect();
        if arguments.framework.is_none()
            && let Some(run) = waiting_run(operator, name, &found, &runs).await?
        {
            if run.is_stack {
                selection.detached.insert(run.id, run.name);
            } else {
                selection.waiting.insert(run.id.clone(), run);
            }
            continue;
        }

        for task in select(operator, name, arguments.framework.as_deref(), found).await? {
            if let Some(run) =
                runs.iter().find(|run| run.framework_id == task.framework_id && !has_ended(&task))
            {
                selection.detached.insert(run.framework_id.clone(), run.name.clone());
            }
            selection.tasks.entry(task.framework_id.clone()).or_default().insert(task.id.clone(), task);
        }
    }
    Ok(selection)
}

/// Asks, unless all live tasks are of the caller's own runs.
async fn confirm(
    operator: &Operator,
    arguments: &Arguments,
    stacks: &[Stack],
    selection: &Selection,
) -> Result<()> {
    let mut foreign = Vec::new();
    for (id, tasks) in &selection.tasks {
        let live: Vec<&Task> = tasks.values().filter(|task| !has_ended(task)).collect();
        let Some(first) = live.first() else { continue };
        let tasks = count(live.len(), "task");
        match stacks.iter().find(|stack| stack.framework_id == *id) {
            Some(stack) if is_own_detached_run(operator, stack) => {}
            Some(stack) => {
                if let Some(hint) = restart_hint(stack, first) {
                    eprint(&hint);
                }
                foreign.push(format!("{tasks} of the stack {}", stack.name));
            }
            None => {
                let framework = model::framework(operator, id).await?;
                if !is_own_run(operator, &framework) {
                    foreign.push(format!("{tasks} of the framework {}", framework_label(&framework)));
                }
            }
        }
    }

    if foreign.is_empty() {
        return arguments.target.announce_change();
    }
    arguments.confirmation.ask(&arguments.target, &format!("kills {}", foreign.join(", and ")))
}

fn restart_hint(stack: &Stack, task: &Task) -> Option<String> {
    let (name, _) = service_and_slot(task)?;
    let service = service_of(stack, name).ok()?;
    if stack.is_run || service.rollout() == Rollout::Removing {
        return None;
    }

    let name = format!("{}/{}", stack.name, service.name);
    Some(if service.is_job {
        format!(
            "a killed instance is a failed attempt, which the job may repeat; `mesarch job stop {name}` ends the run"
        )
    } else {
        format!("the stack restarts a killed instance; `mesarch service stop {name}` stops the service")
    })
}

fn is_own_run(operator: &Operator, framework: &Framework) -> bool {
    framework.is_run && is_caller(operator, framework.principal.as_deref())
}

/// Returns the caller's unfinished run with this name that has no live task. Such a run waits for offers or
/// for the reader of its output, or the caller may not see its tasks. `tasks` and `detached` are those that
/// the name can mean.
async fn waiting_run(
    operator: &Operator,
    name: &str,
    tasks: &[Task],
    detached: &[&Stack],
) -> Result<Option<Framework>> {
    let name = framework_name(name);
    let mut runs = operator.resolve(&named(Kind::Framework, &name, None)).await?.frameworks;
    runs.retain(|run| is_own_run(operator, run) && run.state() == framework::State::Active);
    for stack in detached.iter().filter(|stack| is_own_detached_run(operator, stack)) {
        runs.push(model::framework(operator, &stack.framework_id).await?);
    }

    let is_of_run = |task: &Task| {
        task.framework_name == name || detached.iter().any(|stack| stack.framework_id == task.framework_id)
    };
    let is_live = |task: &Task| {
        !has_ended(task) && (!is_of_run(task) || runs.iter().any(|run| run.id == task.framework_id))
    };
    match &runs[..] {
        [_] if !tasks.iter().any(is_live) => Ok(runs.pop()),
        [_, _, ..] if runs.iter().any(|run| run.tasks == 0) => Err(usage(format!(
            "{} runs have this name; name the id of a task, or use one of {}",
            runs.len(),
            first_few(runs.iter().map(removal_command))
        ))),
        _ => Ok(None),
    }
}

fn removal_command(run: &Framework) -> String {
    if run.is_stack {
        format!("`mesarch stack rm {}`", run.name)
    } else {
        format!("`mesarch teardown {}`", run.short_id)
    }
}

/// Returns the tasks that a name means: several only if they or their service have this name, and they belong
/// to one framework.
async fn select(
    operator: &Operator,
    name: &str,
    framework: Option<&str>,
    mut tasks: Vec<Task>,
) -> Result<Vec<Task>> {
    tasks.retain(|task| !has_ended(task));
    let is_meant = |task: &Task| {
        (task.name == name || task.id == name || is_instance_of(task, name))
            && task.framework_id == tasks[0].framework_id
    };
    if tasks.is_empty() || !tasks.iter().all(is_meant) {
        return Ok(vec![model::task(operator, name, framework).await?]);
    }
    Ok(tasks)
}

/// Kills tasks of one framework.
async fn kill(operator: &Operator, tasks: &[Task], grace_period: Option<Span>) -> Result<()> {
    let (ended, live): (Vec<&Task>, Vec<&Task>) = tasks.iter().partition(|task| has_ended(task));
    for task in &ended {
        eprint(&format!("{} had already ended", task.id));
    }

    for chunk in live.chunks(KILLS_MAX) {
        let request = KillTasksRequest {
            framework: chunk[0].framework_id.clone(),
            tasks: chunk
                .iter()
                .map(|task| TaskLaunch { id: task.id.clone(), launch: task.launch.clone() })
                .collect(),
            grace_period_ms: grace_period.map(Span::as_ms),
        };
        operator.kill_tasks(&request).await.context("cannot kill the task")?;
    }
    Ok(())
}

/// Waits for tasks of one framework, and prints how each has ended.
async fn wait_for_ends(operator: &Operator, arguments: &Arguments, mut waiting: Vec<Task>) -> Result<()> {
    let within = END_WITHIN + arguments.grace_period.map_or(Duration::ZERO, |span| span.0);
    let mut announce_at = Some(Instant::now() + ANNOUNCE_AFTER);
    let mut deadline = Instant::now() + within;

    let framework = model::framework(operator, &waiting[0].framework_id).await?;
    let mut request = ListRequest {
        kind: Kind::Task.into(),
        all: true,
        framework: Some(framework.id),
        ..ListRequest::default()
    };
    if let [task] = &waiting[..]
        && !framework.is_run
    {
        request.search.clone_from(&task.id);
    }

    loop {
        let found =
            operator.list_all(&request).await.context("the kills are stored, but their result is unknown")?;
        let by_launch: BTreeMap<&str, &Task> = found.tasks.iter().map(|task| (&*task.launch, task)).collect();

        // A connected run launches tasks until the first one is killed.
        let may_launch_more = framework.is_run && !framework.is_stack;
        let is_new = |task: &&Task| {
            let must_stop = may_launch_more && arguments.tasks.contains(&task.name) && !has_ended(task);
            must_stop && waiting.iter().all(|known| known.launch != task.launch)
        };
        let mut live: Vec<Task> = found.tasks.iter().filter(is_new).cloned().collect();
        kill(operator, &live, arguments.grace_period).await?;

        for task in waiting {
            match by_launch.get(&*task.launch) {
                Some(current) if current.state() == task::State::Unreachable => {
                    bail!(
                        "the agent of {} is unreachable; stop the task again when the agent is back",
                        task.id
                    )
                }
                Some(current) if !has_ended(current) => live.push(task),
                current => {
                    print(&format!(
                        "{} {}\n",
                        printable(&task.id),
                        current.map_or("ended", |current| current.state().into())
                    ))?;
                    deadline = Instant::now() + within;
                }
            }
        }

        let names = first_few(live.iter().map(|task| &task.id));
        if live.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!("the kill is stored, but {names} did not end within {}; check the agent", Span(within));
        }
        if announce_at.is_some_and(|at| Instant::now() >= at) {
            announce_at = None;
            eprint(&format!("waiting for {names} to end"));
        }

        waiting = live;
        request.freshness = newer_than(found.source.as_ref());
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_is_being_removed_restarts_nothing() {
        let task = Task { id: "_web.1.x".into(), ..Default::default() };
        for (rollout, restarts) in [(Rollout::Done, true), (Rollout::Removing, false)] {
            let web = mesarch_proto::cluster::StackService {
                name: "web".into(),
                rollout: rollout.into(),
                ..Default::default()
            };
            assert_eq!(
                restart_hint(&Stack { services: vec![web], ..Default::default() }, &task).is_some(),
                restarts
            );
        }
    }
}
