//! The parts that `mesarch job run` and `service run` share.

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::time::Instant;

use anyhow::{Context, Result};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{Stack, StackRun, stack_run::State};
use mesarch_proto::stack::{ChangeReply, Run};

use super::follower::{Follower, check_active};
use super::lookup::service_of;
use super::output::{Copies, ended_since, is_live};
use super::progress::Reasons;
use crate::commands::logs::Selection;
use crate::exit_status::FailedRun;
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
            only_failed: false,
        }
    }
}

/// Warns about a redirected input, because a command such as `psql` succeeds with an empty one.
pub(super) fn warn_of_unread_input() {
    if std::fs::metadata("/dev/stdin").is_ok_and(|input| input.is_file() || input.file_type().is_fifo()) {
        eprint("warning: the command does not get your standard input; only `mesarch exec` passes it on");
    }
}

/// Copies the output of a run until it ends.
pub(super) async fn follow_run(
    operator: &Operator,
    stack: &Stack,
    name: &str,
    reply: &ChangeReply,
) -> Result<()> {
    let mut follower = Follower::new(operator, &stack.name, reply.index);
    let mut copies = Copies::new(operator, stack, Selection::default());
    let mut reasons = Reasons::default();
    let mut task_ids = BTreeSet::new();

    let run = loop {
        let stack = follower.next_existing().await?;
        let job = service_of(&stack, name)?;
        let run = job
            .runs
            .iter()
            .find(|run| run.number == reply.run)
            .context("the masters no longer have the run")?;

        let slots = || job.slots.iter().filter(|slot| slot.run == run.number);
        task_ids.extend(slots().map(|slot| &slot.task_id).chain([&run.task_id]).cloned());
        // Events name no run.
        if !job.runs.iter().any(|other| overlaps(run, other)) {
            task_ids.extend(ended_since(&stack, name, reply.first_event).map(str::to_owned));
        }
        task_ids.remove("");

        copies.has_prefix |= slots().count() > 1 || slots().count() == 0 && task_ids.len() > 1;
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
    let result = format!("{name}: run {} {}", run.number, run.state());
    if run.state() != State::Succeeded {
        return Err(FailedRun(format!("{result}: {}", run.reason)).into());
    }
    eprint(&result);
    Ok(())
}

fn overlaps(run: &StackRun, other: &StackRun) -> bool {
    other.number != run.number && other.end_time.is_none_or(|end| end > run.start_time)
}
