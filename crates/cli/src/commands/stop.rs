//! `mesarch stop`: kills tasks.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{
    Framework, KillTasksRequest, Kind, ListRequest, Task, TaskLaunch, framework, task,
};
use tokio::time::{Instant, sleep};

use crate::admin_request::Target;
use crate::commands::completion;
use crate::commands::run::framework_name;
use crate::confirmation::Confirmation;
use crate::duration::Span;
use crate::exit_status::usage;
use crate::format::{count, first_few, printable};
use crate::messages::eprint;
use crate::model::{self, framework_label, has_ended, named, newer_than};
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch stop web                       all tasks of the run with this name
  mesarch stop run-3f9a1c2e.0 run-3f9a1c2e.1
  mesarch stop --grace-period 30s web    wait longer between SIGTERM and SIGKILL

The command waits until the tasks have ended. You can stop the tasks of your own frameworks, and of those that you may tear
down. It asks first, unless the tasks are of your own `mesarch run`. Most other frameworks start a stopped task again.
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

async fn stop(arguments: &Arguments) -> Result<()> {
    let (target, operator) = (&arguments.target, &arguments.target.operator()?);
    // All names are checked before the first task is killed. The tasks are sorted by framework and id.
    let (mut tasks, mut waiting) = (BTreeMap::<String, BTreeMap<String, Task>>::new(), BTreeMap::new());
    for name in &arguments.tasks {
        let found = operator.resolve(&named(Kind::Task, name, arguments.framework.as_deref())).await?.tasks;
        if arguments.framework.is_none()
            && let Some(run) = waiting_run(operator, name, &found).await?
        {
            waiting.insert(run.id.clone(), run);
            continue;
        }
        for task in select(operator, name, arguments.framework.as_deref(), found).await? {
            tasks.entry(task.framework_id.clone()).or_default().insert(task.id.clone(), task);
        }
    }
    let mut foreign = Vec::new();
    for (id, tasks) in &tasks {
        let (framework, live) =
            (model::framework(operator, id).await?, tasks.values().filter(|task| !has_ended(task)).count());
        if live > 0 && !is_own_run(operator, &framework) {
            foreign.push(format!("{} of the framework {}", count(live, "task"), framework_label(&framework)));
        }
    }
    if foreign.is_empty() {
        target.announce_change()?;
    } else {
        arguments.confirmation.ask(target, &format!("kills {}", foreign.join(", and ")))?;
    }
    for run in waiting.values() {
        operator.remove_framework(&run.id).await.context("cannot remove the run")?;
        print(&format!("{} removed\n", printable(&framework_label(run))))?;
    }
    let tasks: Vec<Vec<Task>> = tasks.into_values().map(|tasks| tasks.into_values().collect()).collect();
    for of_framework in &tasks {
        kill(operator, of_framework, arguments.grace_period).await?;
    }
    for of_framework in tasks {
        wait_for_ends(operator, arguments, of_framework).await?;
    }
    Ok(())
}

fn is_own_run(operator: &Operator, framework: &Framework) -> bool {
    let caller = operator.access().credential().map(|credential| credential.user());
    framework.is_run
        && framework.principal.as_deref().zip(caller).is_none_or(|(owner, caller)| owner == caller)
}

/// Returns the caller's unfinished run with this name that has no live task. Such a run waits for offers or for the reader of
/// its output, or the caller may not see its tasks. `tasks` are those that the name can mean.
async fn waiting_run(operator: &Operator, name: &str, tasks: &[Task]) -> Result<Option<Framework>> {
    let name = framework_name(name);
    let mut runs = operator.resolve(&named(Kind::Framework, &name, None)).await?.frameworks;
    runs.retain(|run| {
        is_own_run(operator, run)
            && matches!(run.state(), framework::State::Active | framework::State::Detached)
    });
    let is_live = |task: &Task| {
        !has_ended(task)
            && (task.framework_name != name || runs.iter().any(|run| run.id == task.framework_id))
    };
    match &runs[..] {
        [_] if !tasks.iter().any(is_live) => Ok(runs.pop()),
        [_, _, ..] if runs.iter().any(|run| run.tasks == 0) => Err(usage(format!(
            "{} runs have this name; name the id of a task, or choose one for `mesarch teardown`: {}",
            runs.len(),
            first_few(runs.iter().map(|run| &run.short_id))
        ))),
        _ => Ok(None),
    }
}

/// Returns the tasks that a name means: several only if they have this name and belong to one framework.
async fn select(
    operator: &Operator,
    name: &str,
    framework: Option<&str>,
    mut tasks: Vec<Task>,
) -> Result<Vec<Task>> {
    tasks.retain(|task| !has_ended(task));
    let is_meant =
        |task: &Task| (task.name == name || task.id == name) && task.framework_id == tasks[0].framework_id;
    if tasks.is_empty() || !tasks.iter().all(is_meant) {
        return Ok(vec![model::task(operator, name, framework).await?]);
    }
    Ok(tasks)
}

/// Kills tasks of one framework.
async fn kill(operator: &Operator, tasks: &[Task], grace_period: Option<Span>) -> Result<()> {
    let (ended, live): (Vec<&Task>, Vec<&Task>) = tasks.iter().partition(|task| has_ended(task));
    ended.iter().for_each(|task| eprint(&format!("{} had already ended", task.id)));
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
    let (mut announce_at, mut deadline) = (Some(Instant::now() + ANNOUNCE_AFTER), Instant::now() + within);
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
        let is_new = |task: &&Task| {
            framework.is_run
                && arguments.tasks.contains(&task.name)
                && !has_ended(task)
                && waiting.iter().all(|known| known.launch != task.launch)
        };
        let mut live: Vec<Task> = found.tasks.iter().filter(is_new).cloned().collect();
        kill(operator, &live, arguments.grace_period).await?;
        for task in waiting {
            match by_launch.get(&*task.launch) {
                Some(now) if now.state() == task::State::Unreachable => {
                    bail!(
                        "the agent of {} is unreachable; stop the task again when the agent is back",
                        task.id
                    )
                }
                Some(now) if !has_ended(now) => live.push(task),
                now => {
                    print(&format!(
                        "{} {}\n",
                        printable(&task.id),
                        now.map_or("ended", |now| now.state().into())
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
        if announce_at.take_if(|at| Instant::now() >= *at).is_some() {
            eprint(&format!("waiting for {names} to end"));
        }
        (waiting, request.freshness) = (live, newer_than(found.source.as_ref()));
        sleep(PAUSE).await;
    }
}
