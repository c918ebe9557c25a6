//! The parts that `mesarch run`, `job run` and `service run` share.

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::time::Instant;

use anyhow::{Context, Result};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{RunQuery, Stack, StackRun, StackService, Task, run_task, stack_run::State};
use mesarch_proto::stack::{ChangeReply, Run};
use mesarch_types::text::service_of_one_off;

use super::follower::{Follower, check_active};
use super::lookup::{job_label, service_of};
use super::output::{Copies, ended_since, is_live};
use super::progress::Reasons;
use super::results;
use crate::commands::logs::Selection;
use crate::exit_status::{FailedRun, causes};
use crate::messages::eprint;

/// The command and the variables of one run.
#[derive(clap::Args)]
pub(super) struct RunFlags {
    /// Set a variable, or pass on one of this shell with only its NAME; may be repeated
    #[arg(long, short, value_name = "NAME[=VALUE]", value_parser = parse_variable)]
    env: Vec<(String, String)>,
    /// Replaces the `command` of the file; its `entrypoint` stays
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub(super) command: Vec<String>,
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    if let Some((name, value)) = text.split_once('=') {
        return Ok((name.to_owned(), value.to_owned()));
    }
    let value = std::env::var(text).map_err(|_| format!("the variable is not set; write {text}=VALUE"))?;
    Ok((text.to_owned(), value))
}

impl RunFlags {
    pub(super) fn into_run(self, service: &str) -> Run {
        Run {
            service: service.to_owned(),
            command: self.command,
            variables: self.env.into_iter().collect(),
            ..Run::default()
        }
    }
}

/// Warns about a redirected input, because a command such as `psql` succeeds with an empty one.
pub(super) fn warn_of_unread_input() {
    if std::fs::metadata("/dev/stdin").is_ok_and(|input| input.is_file() || input.file_type().is_fifo()) {
        eprint("warning: the command does not get your standard input; only `mesarch exec` passes it on");
    }
}

/// The parts that [`follow_run`] leaves out.
#[derive(Default)]
pub(crate) struct FollowOptions {
    /// Omits the message about a success.
    pub(crate) is_quiet: bool,
    /// Ids of the tasks whose successes a rerun inherits. Their output is not repeated.
    pub(crate) inherited: BTreeSet<String>,
}

/// Copies the output of a run until it ends.
pub(crate) async fn follow_run(
    operator: &Operator,
    stack: &Stack,
    name: &str,
    reply: &ChangeReply,
    options: FollowOptions,
) -> Result<()> {
    let mut follower = Follower::new(operator, &stack.name, reply.index);
    let mut copies = Copies::new(operator, stack, Selection::default());
    let mut reasons = Reasons::default();
    let mut finished = FinishedTasks::default();
    let mut task_ids = BTreeSet::new();

    let run = loop {
        let stack = follower.next_existing().await?;
        let job = service_of(&stack, name)?;
        // The scheduler starts the first run of a new stack.
        if job.runs.is_empty() {
            check_active(&stack)?;
            continue;
        }
        let run = run_of(job, reply.run)?;

        match finished.fetch_new(operator, &stack, job, run).await {
            Ok(tasks) => {
                let own = tasks.into_iter().filter(|task| !options.inherited.contains(&task.id));
                copies.located = own.map(|task| (task.id.clone(), task)).collect();
            }
            Err(error) if run.end_time.is_some() => {
                eprint(&format!("warning: the output may be incomplete: {}", causes(&error)));
            }
            // The next round asks again.
            Err(_) => {}
        }

        let slots = || job.slots.iter().filter(|slot| slot.run == run.number);
        task_ids.extend(slots().map(|slot| &slot.task_id).chain([&run.task_id]).cloned());
        task_ids.extend(copies.located.keys().cloned());
        // Only events have the attempts before the last one, but they name no run.
        if !job.runs.iter().any(|other| overlaps(run, other)) {
            task_ids.extend(ended_since(&stack, name, reply.first_event).map(str::to_owned));
        }
        task_ids.remove("");

        copies.has_prefix = run.tasks.is_some_and(|counts| counts.total > 1);
        let live = slots().filter(|slot| is_live(slot)).map(|slot| (&*slot.task_id, true));
        copies.update(&task_ids.iter().map(|id| (id.as_str(), false)).chain(live).collect()).await;
        if run.end_time.is_some() {
            break run.clone();
        }

        check_active(&stack)?;
        for line in reasons.update(job, Instant::now()) {
            eprint(&line);
        }
    };

    // A user may be allowed to run a job but not to read its output.
    copies.finish().await;
    if options.is_quiet && run.state() == State::Succeeded {
        return Ok(());
    }
    report_end(operator, stack, name, &run).await
}

pub(super) fn run_of(job: &StackService, number: u32) -> Result<&StackRun> {
    job.runs.iter().find(|run| run.number == number).context("the masters no longer have the run")
}

/// Says how a run has ended. Fails with the status of its first failed task unless it has succeeded.
pub(super) async fn report_end(operator: &Operator, stack: &Stack, job: &str, run: &StackRun) -> Result<()> {
    let subject = if stack.is_run { stack.name.as_str() } else { job };
    // Another command does not count as a run of its job.
    let result = if service_of_one_off(job).is_some() {
        format!("{}/{job}: the command {}", stack.name, run.state())
    } else {
        format!("{subject}: run {} {}", run.number, run.state())
    };
    if run.state() == State::Succeeded {
        eprint(&result);
        return Ok(());
    }

    if run.tasks.is_some_and(|counts| counts.total > 1 && counts.failed > 0) {
        let query = results::query(stack, job, run.number, run_task::State::Failed);
        // An error must not replace the status of the run.
        if let Ok(report) = results::fetch(operator, query).await
            && !report.tasks.is_empty()
        {
            eprint(&format!("failed indexes: {}", results::ranges(report.tasks.iter())));
            eprint(&results::advice(&job_label(stack, job)));
        }
    }
    Err(FailedRun(format!("{result}: {}", run.reason)).into())
}

/// The indexes of a run whose results are known. A short task can get and lose its slot between two polls.
#[derive(Default)]
struct FinishedTasks(BTreeSet<u32>);

impl FinishedTasks {
    /// Returns the last instances of the tasks that have finished since the last call.
    async fn fetch_new(
        &mut self,
        operator: &Operator,
        stack: &Stack,
        job: &StackService,
        run: &StackRun,
    ) -> Result<Vec<Task>> {
        let counts = run.tasks.unwrap_or_default();
        if counts.finished() as usize <= self.0.len() {
            return Ok(Vec::new());
        }

        // One slow task must not make each call fetch all later results again.
        let slots = job.slots.iter().filter(|slot| slot.run == run.number && run.end_time.is_none());
        let active: BTreeSet<u32> = slots.map(|slot| slot.slot).collect();
        let first_unknown =
            (0..counts.total).find(|index| !self.0.contains(index) && !active.contains(index));
        let first_index = first_unknown.unwrap_or(counts.total);

        let mut tasks = Vec::new();
        for state in [run_task::State::Succeeded, run_task::State::Failed] {
            let query = RunQuery { first_index, ..results::query(stack, &job.name, run.number, state) };
            tasks.extend(results::fetch(operator, query).await?.tasks);
        }
        tasks.retain(|task| self.0.insert(task.index));
        Ok(tasks.into_iter().filter_map(|task| task.instance).collect())
    }
}

fn overlaps(run: &StackRun, other: &StackRun) -> bool {
    other.number != run.number && other.end_time.is_none_or(|end| end > run.start_time)
}
