//! `mesarch job`: starts, lists and stops the runs of a job.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{Stack, StackRun, StackService};
use mesarch_proto::stack::{StopRuns, change_request::Change};

use super::change::Request;
use super::follower::{Goal, Wait};
use super::run::{RunFlags, follow_run, warn_of_unread_input};
use super::service::run_once;
use super::{lookup, pages};
use crate::admin_request::{Output, Target};
use crate::commands::completion;
use crate::exit_status::usage;
use crate::process::{command_runtime, print_line};

const EXAMPLES: &str = "\
Examples:
  mesarch job run shop/report               run it now, and print its output
  mesarch job run shop/report -e DAY=monday
  mesarch job run shop/migrate -- status    another command does not count as a run of the job
  mesarch job history report                the stack is optional if only one has this job
  mesarch job stop shop/report              stop its active runs; the schedule stays
  mesarch service logs shop/report          the output of its runs

A job is a service of a Compose file with `deploy.mode: replicated-job`, or with a schedule:
  report:
    command: bin/report
    x-mesarch: { schedule: \"30 2 * * *\", time_zone: Europe/Berlin }";

/// Starts, lists and stops the runs of a job of a stack
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args)]
struct JobName {
    /// STACK/JOB, or only JOB if that is unique
    #[arg(value_name = "JOB", add = completion::services(|service| service.is_job))]
    name: String,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Starts a run, prints its output, and exits with its status, or with 125 if Mesarch failed. Ctrl-C ends
    /// only the waiting
    Run {
        #[command(flatten)]
        job: JobName,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        flags: RunFlags,
    },
    /// Lists the newest runs, also skipped and missed ones
    History {
        #[command(flatten)]
        job: JobName,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Stops runs, and waits until they have ended
    Stop {
        #[command(flatten)]
        job: JobName,
        /// Number from `mesarch job history` [default: all active runs]
        run: Option<u32>,
        #[command(flatten)]
        wait: Wait,
    },
}

impl Arguments {
    pub(crate) fn runs_program(&self) -> bool {
        matches!(self.action, Action::Run { .. })
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    let operator = target.operator()?;
    match action {
        Action::Run { job, wait, flags } => {
            let (stack, job) = job.find(&operator).await?;
            if !flags.command.is_empty() {
                return run_once(target, &format!("{}/{}", stack.name, job.name), flags, &wait).await;
            }

            target.announce_change()?;
            warn_of_unread_input();
            let reply = operator.change_stack(&stack.name, Change::RunJob(flags.into_run(&job.name))).await?;
            if wait.detach {
                return print_line(&format!("{}: started run {}", job.name, reply.run));
            }
            wait.limit(follow_run(&operator, &stack, &job.name, &reply)).await
        }
        Action::History { job, output } => {
            let (_, job) = job.find(&target.viewer()?).await?;
            pages::print_list(&job.runs, output, pages::runs)
        }
        Action::Stop { job, run: number, wait } => {
            let (stack, job) = job.find(&operator).await?;
            let chosen: Vec<&StackRun> =
                job.runs.iter().filter(|run| number.is_none_or(|number| run.number == number)).collect();
            ensure!(
                number.is_none() || !chosen.is_empty(),
                "{} has no such run; see `mesarch job history`",
                job.name
            );

            let runs: Vec<u32> =
                chosen.iter().filter(|run| run.end_time.is_none()).map(|run| run.number).collect();
            if runs.is_empty() {
                return print_line(&format!("{}: nothing to stop", job.name));
            }

            target.announce_change()?;
            let change = Change::StopRuns(StopRuns { job: job.name.clone(), run: Some(number.unwrap_or(0)) });
            Request::new(stack.name, change)
                .commit(target, &wait, Goal::RunsEnded { job: &job.name, runs: &runs })
                .await
        }
    }
}

impl JobName {
    async fn find(&self, operator: &Operator) -> Result<(Stack, StackService)> {
        let (stack, job) = lookup::service(operator, &self.name).await?;
        if !job.is_job {
            return Err(usage(format!(
                "{} is a service, not a job; see `mesarch service --help`",
                self.name
            )));
        }
        Ok((stack, job))
    }
}
