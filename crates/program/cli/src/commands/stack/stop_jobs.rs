//! `mesarch job stop`: stops the runs of one or more jobs.

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::framework;
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{Stack, StackService};
use mesarch_proto::stack::{StopRuns, change_request::Change};

use super::follower::{Follower, Goal, Wait};
use super::lookup::{self, author, is_ended_run, is_own_detached_run, job_label};
use crate::admin_request::Target;
use crate::commands::completion;
use crate::exit_status::usage;
use crate::process::print_line;

#[derive(clap::Args)]
pub(super) struct Arguments {
    /// STACK/JOB, or only JOB if that is unique. After `mesarch run`, the printed name or your own --name
    #[arg(value_name = "JOB", required_unless_present = "mine", add = completion::services(|service| service.is_job))]
    names: Vec<String>,
    /// All jobs that you have submitted with `mesarch run`
    #[arg(long, conflicts_with_all = ["names", "run"])]
    mine: bool,
    /// Number from `mesarch job history`, for a single job [default: all active runs]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    run: Option<u32>,
    #[command(flatten)]
    wait: Wait,
}

/// Finds all jobs first, so that a wrong name stops nothing.
pub(super) async fn stop(target: &Target, operator: &Operator, arguments: &Arguments) -> Result<()> {
    if arguments.run.is_some() && arguments.names.len() > 1 {
        return Err(usage("--run: needs a single job"));
    }

    let mut jobs = if arguments.mine { own_jobs(operator).await? } else { Vec::new() };
    for name in &arguments.names {
        jobs.push(lookup::job(operator, name).await?);
    }
    if jobs.is_empty() {
        return print_line("you have no active job");
    }

    let mut active = Vec::new();
    for (stack, job) in &jobs {
        let runs = active_runs(job, arguments.run)?;
        if runs.is_empty() {
            print_line(&format!("{}: nothing to stop", job_label(stack, &job.name)))?;
        } else {
            active.push((stack, job, runs));
        }
    }
    if active.is_empty() {
        return Ok(());
    }

    // Queued jobs go first, or they would start in the room that the running ones leave.
    active.sort_by_key(|(_, job, _)| job.ready > 0);
    target.announce_change()?;
    let mut replies = Vec::new();
    for (stack, job, _) in &active {
        let change =
            Change::StopRuns(StopRuns { job: job.name.clone(), run: Some(arguments.run.unwrap_or(0)) });
        let progress =
            || format!("stopped {} of {} jobs, but not {}", replies.len(), active.len(), stack.name);
        let reply = operator.change_stack(&stack.name, change).await;
        let reply = if active.len() > 1 { reply.with_context(progress)? } else { reply? };
        replies.push(reply);
    }

    for ((stack, job, runs), reply) in active.iter().zip(&replies) {
        let follower = Follower::new(operator, &stack.name, reply.index);
        arguments.wait.until(follower, reply, Goal::RunsEnded { job: &job.name, runs }).await?;
    }
    Ok(())
}

/// Returns the numbers of the runs that have not ended, or only the `chosen` one.
fn active_runs(job: &StackService, chosen: Option<u32>) -> Result<Vec<u32>> {
    let mut runs = job.runs.iter().filter(|run| chosen.is_none_or(|number| run.number == number)).peekable();
    ensure!(
        chosen.is_none() || runs.peek().is_some(),
        "{} has no such run; see `mesarch job history`",
        job.name
    );
    Ok(runs.filter(|run| run.end_time.is_none()).map(|run| run.number).collect())
}

async fn own_jobs(operator: &Operator) -> Result<Vec<(Stack, StackService)>> {
    // Without security, only the Unix user tells the jobs of different people apart.
    let unix_user = framework("").user;
    let is_own = |stack: &Stack| {
        is_own_detached_run(operator, stack) && (!author(stack).is_empty() || stack.user == unix_user)
    };

    let mut stacks = lookup::all_stacks(operator).await?;
    stacks.retain(|stack| is_own(stack) && !is_ended_run(stack));
    Ok(stacks
        .iter()
        .flat_map(|stack| stack.services.iter().map(|job| (stack.clone(), job.clone())))
        .collect())
}
