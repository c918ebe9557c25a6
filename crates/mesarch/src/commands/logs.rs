//! `mesarch logs`: prints the output of a task.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::try_join_all;
use mesarch_client::builders::is_terminal;
use mesarch_client::v1::TaskState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::commands::admin_request::Target;
use crate::commands::cluster_view::{ClusterView, Task, fetch::next_poll, state_name};
use crate::commands::task_output::{Copier, Sandbox, Start, Stream, is_broken_pipe};
use crate::commands::{command_logs, command_runtime, completion, eprint, is_stdout_closed};
use crate::duration::PastTime;
use crate::exit_status::usage;

const EXAMPLES: &str = "\
Examples:
  mesarch logs build                    by name, id, or the beginning of an id
  mesarch logs -f build                 print new output until the task ends
  mesarch logs --tail 20 --stderr build
  mesarch logs --since 10m web          also --since 2026-01-31T08:00:00Z

The task's standard output goes to the standard output, and its standard error to the standard error.
A name means the live task, or else the newest one. The output of an ended task is available until the agent deletes its
sandbox; `mesarch get tasks --all` lists such tasks.";

/// Minimum pause between two questions whether the task has ended.
const END_POLL: Duration = Duration::from_millis(500);

/// Prints the output of a live or ended task
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Name or id of the task, or a unique beginning of its id
    #[arg(add = completion::tasks())]
    task: String,
    /// Wait for more output until the task ends
    #[arg(long, short)]
    follow: bool,
    /// Print only the last N lines of each stream
    #[arg(long, short = 'n', value_name = "N")]
    tail: Option<u64>,
    /// Print only output since this time, or of this duration until now. Exact to a second
    #[arg(long, value_name = "TIME")]
    since: Option<PastTime>,
    /// Print only the standard output
    #[arg(long, conflicts_with = "stderr")]
    stdout: bool,
    /// Print only the standard error, to the standard output
    #[arg(long)]
    stderr: bool,
    /// Framework of the task, if several have a task with this name
    #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
    framework: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    match command_runtime()?.block_on(copy(&arguments)) {
        Err(error) if is_broken_pipe(&error) => Ok(ExitCode::SUCCESS),
        copied => copied.map(|()| ExitCode::SUCCESS),
    }
}

async fn copy(arguments: &Arguments) -> Result<()> {
    let target = &arguments.target;
    let view = ClusterView::fetch(target).await?;
    let task = view.task(&arguments.task, arguments.framework.as_deref())?;
    if task.id != arguments.task && task.has_ended() {
        eprint(&format!("task {} on {}: {}", task.short_id, task.host(), state_name(task.state)));
    }
    let sandbox = Sandbox::of_task(&target.masters()?.access, &view, task)?;
    let streams: &[_] = match (arguments.stdout, arguments.stderr) {
        (true, _) => &[(Stream::Stdout, Stream::Stdout)],
        (_, true) => &[(Stream::Stderr, Stream::Stdout)],
        _ => &[(Stream::Stdout, Stream::Stdout), (Stream::Stderr, Stream::Stderr)],
    };
    let (start, mut copiers) = (start(arguments, task)?, Vec::new());
    for (from, to) in streams {
        let mut copier = Copier::new(&sandbox, *from, *to, None);
        match copier.seek(start).await? {
            Some(end) => copier.copy_until(end).await?,
            None if task.has_ended() => bail!(
                "the agent has no output of the task; the task never started, or its sandbox was deleted. \
                 `mesarch describe task {}` shows its history",
                task.short_id
            ),
            None => {}
        }
        copiers.push(copier);
    }
    if arguments.follow && !task.has_ended() {
        follow(target, task, copiers).await?;
    }
    Ok(())
}

fn start(arguments: &Arguments, task: &Task) -> Result<Start> {
    if arguments.since.is_some() && !task.executor_id.is_empty() && !task.is_nested() {
        return Err(usage("--since: the task has a custom executor, whose output has no times; use --tail"));
    }
    let started = task.statuses.iter().find(|status| status.state != TaskState::TaskStarting);
    Ok(Start {
        tail: arguments.tail,
        since: arguments.since.map(|time| time.0 as u64),
        task_started: started.map_or(u64::MAX, |status| status.timestamp as u64),
    })
}

async fn follow(target: &Target, task: &Task, copiers: Vec<Copier>) -> Result<()> {
    let (end, has_ended) = watch::channel(false);
    let copied = try_join_all(copiers.into_iter().map(|copier| copier.follow(has_ended.clone())));
    let reader_left = async {
        while !is_stdout_closed() {
            sleep(END_POLL).await;
        }
    };
    let ended = async {
        wait_for_end(target, task).await;
        end.send_replace(true);
        std::future::pending().await
    };
    tokio::select! {
        copied = copied => copied.map(drop),
        () = reader_left => Ok(()),
        () = ended => Ok(()),
    }
}

/// Waits until the masters report the end of the task, or no longer know it. While they do not answer, the task may run.
async fn wait_for_end(target: &Target, task: &Task) {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs([("framework_id", &task.framework_id), ("task_id", &task.id)])
        .finish();
    let is_live = |listed: &serde_json::Value| {
        let mut statuses = listed["statuses"].as_array().into_iter().flatten();
        let container =
            statuses.find_map(|status| status["container_status"]["container_id"]["value"].as_str());
        // The framework may have used the id again.
        let is_same = task.container.as_ref().zip(container).is_none_or(|(own, listed)| own.value == listed);
        is_same && !listed["state"].as_str().and_then(TaskState::from_str_name).is_some_and(is_terminal)
    };
    loop {
        let began = Instant::now();
        if let Ok(masters) = target.masters()
            && let Ok(response) = masters.operator().get_json(&format!("/tasks?{query}")).await
            && response["tasks"].as_array().is_some_and(|tasks| !tasks.iter().any(is_live))
        {
            return;
        }
        sleep_until(next_poll(END_POLL, began)).await;
    }
}
