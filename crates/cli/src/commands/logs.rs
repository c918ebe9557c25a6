//! `mesarch logs`: prints the output of a task.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::try_join_all;
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{ErrorCode, Kind, NameRequest, Task, task::State};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::admin_request::Target;
use crate::commands::completion;
use crate::duration::PastTime;
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::model::{self, has_ended, named, newer_than};
use crate::process::{command_runtime, is_stdout_closed};
use crate::task_output::{Copier, Sandbox, Start, Stream, is_broken_pipe};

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
pub struct Arguments {
    /// Name or id of the task, or a unique beginning of its id
    #[arg(add = completion::tasks())]
    task: String,
    /// Wait for more output until the task ends
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    selection: Selection,
    /// Framework of the task, if several have a task with this name
    #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
    framework: Option<String>,
    #[command(flatten)]
    target: Target,
}

/// Flags that select a part of the output.
#[derive(clap::Args, Default)]
pub(super) struct Selection {
    /// Print only the last N lines of each stream
    #[arg(long, short = 'n', value_name = "N")]
    pub(super) tail: Option<u64>,
    /// Print only output since this time, or of this duration until now. Exact to a second
    #[arg(long, value_name = "TIME")]
    since: Option<PastTime>,
    /// Print only the standard output
    #[arg(long, conflicts_with = "stderr")]
    stdout: bool,
    /// Print only the standard error, to the standard output
    #[arg(long)]
    stderr: bool,
}

impl Selection {
    /// The streams of the task, each with the stream of this process to which it goes.
    pub(super) fn streams(&self) -> &'static [(Stream, Stream)] {
        match (self.stdout, self.stderr) {
            (true, _) => &[(Stream::Stdout, Stream::Stdout)],
            (_, true) => &[(Stream::Stderr, Stream::Stdout)],
            _ => &[(Stream::Stdout, Stream::Stdout), (Stream::Stderr, Stream::Stderr)],
        }
    }

    pub(super) fn start(&self, task: &Task) -> Result<Start> {
        if self.since.is_some() && !task.executor_id.is_empty() && task.nested_container_id.is_empty() {
            return Err(usage(
                "--since: the task has a custom executor, whose output has no times; use --tail",
            ));
        }
        let started = task.statuses.iter().find(|status| status.state() != State::Starting);
        Ok(Start {
            tail: self.tail,
            since: self.since.map(|time| time.0 as u64),
            task_started: started.map_or(u64::MAX, |status| status.time as u64),
        })
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    match command_runtime()?.block_on(copy(&arguments)) {
        Err(error) if is_broken_pipe(&error) => Ok(ExitCode::SUCCESS),
        copied => copied.map(|()| ExitCode::SUCCESS),
    }
}

async fn copy(arguments: &Arguments) -> Result<()> {
    let operator = arguments.target.viewer()?;
    let task = &model::task(&operator, &arguments.task, arguments.framework.as_deref()).await?;
    if task.id != arguments.task && has_ended(task) {
        eprint(&format!("task {} on {}: {}", task.short_id, task.host, task.state()));
    }
    let sandbox = Sandbox::of_task(operator.access(), task)?;
    let (start, mut copiers) = (arguments.selection.start(task)?, Vec::new());
    for (from, to) in arguments.selection.streams() {
        let mut copier = Copier::new(&sandbox, *from, *to, None);
        match copier.seek(start).await? {
            Some(end) => copier.copy_until(end).await?,
            None if has_ended(task) => bail!(
                "the agent has no output of the task; the task never started, or its sandbox was deleted. \
                 `mesarch describe task {}` shows its history",
                task.short_id
            ),
            None => {}
        }
        copiers.push(copier);
    }
    if arguments.follow && !has_ended(task) {
        follow(&arguments.target.operator()?, task, copiers).await?;
    }
    Ok(())
}

async fn follow(operator: &Operator, task: &Task, copiers: Vec<Copier>) -> Result<()> {
    let (end, has_ended) = watch::channel(false);
    let copied = try_join_all(copiers.into_iter().map(|copier| copier.follow(has_ended.clone())));
    let reader_left = async {
        while !is_stdout_closed() {
            sleep(END_POLL).await;
        }
    };
    let ended = async {
        wait_for_end(operator, task).await;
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
async fn wait_for_end(operator: &Operator, task: &Task) {
    let mut freshness = None;
    loop {
        match operator
            .resolve(&NameRequest { freshness, ..named(Kind::Task, &task.id, Some(&task.framework_id)) })
            .await
        {
            Ok(found) if found.tasks.iter().any(|now| now.launch == task.launch && !has_ended(now)) => {
                freshness = newer_than(found.source.as_ref());
            }
            Err(error) if error.code() != Some(ErrorCode::NotFound) => {}
            _ => return,
        }
        sleep(END_POLL).await;
    }
}
