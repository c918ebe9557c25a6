//! `mesarch stop`: kills tasks of `mesarch run`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use mesarch_client::CallError;
use mesarch_client::v1::{AgentId, TaskId, TaskState};
use tokio::time::{Instant, sleep, sleep_until};

use crate::commands::admin_request::Target;
use crate::commands::cluster_view::{
    ClusterView, Framework, FrameworkCondition, Task, fetch::next_poll, state_name,
};
use crate::commands::format::{first_few, printable};
use crate::commands::run::framework_name;
use crate::commands::{command_logs, command_runtime, completion, detached, eprint, print};
use crate::duration::Span;
use crate::exit_status::usage;

const EXAMPLES: &str = "\
Examples:
  mesarch stop web                       all tasks of the run with this name
  mesarch stop run-3f9a1c2e.0 run-3f9a1c2e.1
  mesarch stop --grace-period 30s web    wait longer between SIGTERM and SIGKILL

The command waits until the tasks have ended. It stops only tasks of `mesarch run`, because other frameworks would start
theirs again: stop those with their own tools, or remove the framework with `mesarch teardown`.";

/// Time to wait for the end of the next task, in addition to the grace period.
const END_WITHIN: Duration = Duration::from_secs(60);
/// Time after which the command says what it waits for.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(1);
/// Minimum pause between two polls of the tasks, and between two attempts to kill.
const PAUSE: Duration = Duration::from_millis(100);
/// Time for attempts to kill without progress. Other commands may take over the framework meanwhile.
const KILL_WITHIN: Duration = Duration::from_secs(30);

/// Stops tasks that `mesarch run` has started
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Names or ids of the tasks, or unique beginnings of their ids
    #[arg(required = true, value_name = "TASK", add = completion::tasks())]
    tasks: Vec<String>,
    /// Time between SIGTERM and SIGKILL [default: that of the agent]
    #[arg(long, value_name = "TIME")]
    grace_period: Option<Span>,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: &Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    command_runtime()?.block_on(stop(arguments))?;
    Ok(ExitCode::SUCCESS)
}

async fn stop(arguments: &Arguments) -> Result<()> {
    let (target, grace) = (&arguments.target, arguments.grace_period.map(|span| span.0));
    let view = ClusterView::fetch(target).await?;
    // All names are checked before the first task is killed.
    let mut runs = BTreeMap::<&str, Vec<&Task>>::new();
    let mut waiting = BTreeMap::<&str, &Framework>::new();
    for name in &arguments.tasks {
        if let Some(run) = waiting_run(target, &view, name)? {
            waiting.insert(&run.id, run);
            continue;
        }
        for task in select(target, &view, name)? {
            let tasks = runs.entry(&task.framework_id).or_default();
            if !tasks.iter().any(|known| known.id == task.id) {
                tasks.push(task);
            }
        }
    }
    target.announce_change()?;
    for task in runs.values().flatten().filter(|task| task.has_ended()) {
        eprint(&format!("{} had already ended", task.id));
    }
    for run in waiting.into_values() {
        detached::remove(target, run).await.context("cannot remove the run")?;
        print(&format!("{} removed\n", printable(&run.label())))?;
    }
    for (framework, tasks) in &runs {
        let live: Vec<&Task> = tasks.iter().copied().filter(|task| !task.has_ended()).collect();
        if !live.is_empty() {
            kill(target, view.framework(framework)?, &live, grace).await?;
        }
    }
    let mut tasks: Vec<&Task> = runs.values().flatten().copied().collect();
    // A connected run launches tasks until the first kill has interrupted it.
    let is_connected =
        |id: &&str| view.framework(id).is_ok_and(|it| it.condition == FrameworkCondition::Active);
    let later;
    if runs.keys().any(is_connected) {
        later =
            ClusterView::fetch(target).await.context("the kills are stored, but their result is unknown")?;
        for (framework, known) in &runs {
            let is_new = |task: &&Task| {
                let is_named = task.framework_id == *framework && arguments.tasks.contains(&task.name);
                is_named && !task.has_ended() && known.iter().all(|it| it.id != task.id)
            };
            let new: Vec<&Task> = later.tasks.iter().filter(is_new).collect();
            if !new.is_empty() {
                kill(target, view.framework(framework)?, &new, grace).await?;
            }
            tasks.extend(new);
        }
    }
    wait_for_ends(target, tasks, END_WITHIN + grace.unwrap_or_default()).await
}

/// Returns the unfinished run with this name that has no live task. Such a run waits for offers or for the reader of its output,
/// or the caller may not see its tasks.
fn waiting_run<'a>(target: &Target, view: &'a ClusterView, name: &str) -> Result<Option<&'a Framework>> {
    let is_own = |it: &Framework| it.is_run() && detached::other_owner(target, it).is_none();
    let is_live = |task: &&Task| !task.has_ended() && view.framework(&task.framework_id).is_ok_and(is_own);
    let has_live_tasks = view.tasks_named(name, None).is_ok_and(|tasks| tasks.iter().any(is_live));
    let name = framework_name(name);
    let is_named = |it: &&Framework| {
        let is_unfinished = match it.condition {
            FrameworkCondition::Active => true,
            FrameworkCondition::Detached => it.tasks > 0 || !has_live_tasks,
            _ => false,
        };
        is_own(it) && is_unfinished && it.name == name
    };
    let runs: Vec<&Framework> = view.frameworks.iter().filter(is_named).collect();
    match runs[..] {
        [run] if !has_live_tasks => Ok(Some(run)),
        [_, _, ..] if runs.iter().any(|run| run.tasks == 0) => Err(usage(format!(
            "{} runs have this name; name the id of a task, or choose one for `mesarch teardown`: {}",
            runs.len(),
            first_few(runs.iter().map(|run| &run.short_id))
        ))),
        _ => Ok(None),
    }
}

/// Returns the tasks that a name means: several only if they belong to one run.
fn select<'a>(target: &Target, view: &'a ClusterView, name: &str) -> Result<Vec<&'a Task>> {
    let mut tasks = view.tasks_named(name, None)?;
    // A prefix must not mean another task because the intended one has ended.
    if tasks.iter().all(|task| task.name == name || task.framework_id == tasks[0].framework_id) {
        tasks.retain(|task| !task.has_ended());
    }
    if tasks.is_empty() || tasks.iter().any(|task| task.framework_id != tasks[0].framework_id) {
        tasks = vec![view.task(name, None)?];
    }
    let framework = view.framework(&tasks[0].framework_id)?;
    if !framework.is_run() && !tasks[0].has_ended() {
        let web = framework.info.webui_url.as_ref().map(|url| format!(" ({url})")).unwrap_or_default();
        bail!(
            "the task {} belongs to the framework {}; stop it there{web}, or remove the framework with all its tasks: \
             `mesarch teardown {}`",
            tasks[0].short_id,
            framework.label(),
            framework.short_id
        );
    }
    if let Some(owner) = detached::other_owner(target, framework).filter(|_| !tasks[0].has_ended()) {
        bail!(
            "only {owner} can stop single tasks of this run; `mesarch teardown {}` ends all of them",
            framework.short_id
        );
    }
    Ok(tasks)
}

async fn kill(
    target: &Target,
    framework: &Framework,
    mut tasks: &[&Task],
    grace: Option<Duration>,
) -> Result<()> {
    let mut deadline = Instant::now() + KILL_WITHIN;
    loop {
        let killed = async {
            let scheduler = detached::resume(target, framework).await?;
            let kill = async |task: &&Task| {
                let (id, agent) =
                    (TaskId { value: task.id.clone() }, AgentId { value: task.slave_id.clone() });
                scheduler.calls().kill(&id, Some(&agent), grace).await
            };
            while !tasks.is_empty() {
                let (now, rest) = tasks.split_at(tasks.len().min(detached::KILLS_AT_ONCE));
                try_join_all(now.iter().map(kill)).await?;
                (tasks, deadline) = (rest, Instant::now() + KILL_WITHIN);
            }
            anyhow::Ok(())
        };
        match killed.await {
            Err(error) if is_replaced(&error) && Instant::now() < deadline => {
                // Commands that replace each other must not try again at the same time.
                sleep(PAUSE * (1 + uuid::Uuid::new_v4().as_fields().0 % 8)).await;
            }
            killed => return killed.context("cannot kill the task"),
        }
    }
}

/// Returns true if another command may have subscribed for the framework.
fn is_replaced(error: &anyhow::Error) -> bool {
    error.is::<CallError>() || error.downcast_ref().is_some_and(detached::is_takeover)
}

async fn wait_for_ends(target: &Target, mut waiting: Vec<&Task>, within: Duration) -> Result<()> {
    let (announce_at, mut deadline) = (Instant::now() + ANNOUNCE_AFTER, Instant::now() + within);
    let mut is_announced = false;
    loop {
        let began = Instant::now();
        let view =
            ClusterView::fetch(target).await.context("the kills are stored, but their result is unknown")?;
        let next = next_poll(PAUSE, began);
        let mut live = Vec::new();
        for task in waiting.iter().copied() {
            match view.tasks.iter().find(|it| (&it.id, &it.framework_id) == (&task.id, &task.framework_id)) {
                Some(now) if now.state == TaskState::TaskUnreachable => {
                    bail!(
                        "the agent of {} is unreachable; stop the task again when the agent is back",
                        task.id
                    )
                }
                Some(now) if !now.has_ended() => live.push(task),
                now => print(&format!(
                    "{} {}\n",
                    task.id,
                    now.map_or("ended".to_owned(), |it| state_name(it.state))
                ))?,
            }
        }
        let names = first_few(live.iter().map(|task| &task.id));
        if live.is_empty() {
            return Ok(());
        }
        if live.len() < waiting.len() {
            deadline = Instant::now() + within;
        }
        if Instant::now() >= deadline {
            bail!("the kill is stored, but {names} did not end within {}; check the agent", Span(within));
        }
        if !is_announced && Instant::now() >= announce_at {
            eprint(&format!("waiting for {names} to end"));
            is_announced = true;
        }
        waiting = live;
        sleep_until(next).await;
    }
}
