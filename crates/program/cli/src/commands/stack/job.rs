//! `mesarch job`: lists jobs, and starts, awaits, examines and stops their runs.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{
    Kind, ListRequest, RunQuery, RunReport, Stack, StackService, Task, run_task::State,
};
use mesarch_proto::stack::{Run, change_request::Change};
use mesarch_types::{Scalar, size::parse_megabytes, text::split_slot};
use tokio::time::timeout;

use super::follower::Wait;
use super::output::Copies;
use super::run::{FollowOptions, RunFlags, follow_run, warn_of_unread_input};
use super::service::run_once;
use super::{lookup, pages, results, stop_jobs, wait_for_run};
use crate::admin_request::{Output, Target};
use crate::commands::completion;
use crate::commands::logs::Selection;
use crate::duration::Span;
use crate::messages::eprint;
use crate::model::{self, has_ended, warn_if_stale};
use crate::process::{command_runtime, print, print_line};

const EXAMPLES: &str = "\
Examples:
  mesarch run -d --name sweep --tasks 100 sh -c 'simulate $MESARCH_TASK_INDEX'
  mesarch job list                          the jobs, with their tasks by state
  mesarch job wait sweep                    a progress bar, and then the exit status
  mesarch job status sweep                  which indexes have failed, and how?
  mesarch job logs sweep --failed           their output; `mesarch logs sweep.7` prints that of one index
  mesarch job run sweep --failed            repeat only those
  mesarch job run sweep --failed --mem 8G   with more memory
  mesarch job stop --mine                   stop all your jobs of `mesarch run`
  mesarch job run shop/report               run it now, and print its output
  mesarch job run shop/report -e DAY=monday
  mesarch job run shop/migrate -- status    another command does not count as a run of the job
  mesarch job history report                the stack is optional if only one has this job
  mesarch job stop shop/report              stop its active runs; the schedule stays
  mesarch service logs shop/report          the output of its runs

A job has runs, and a run has tasks with indexes from 0. `mesarch run --detach` stores a job, and so does
a service of a Compose file with `deploy.mode: replicated-job`, or with a schedule:
  report:
    command: bin/report
    x-mesarch: { schedule: \"30 2 * * *\", time_zone: Europe/Berlin }";

/// Lists, starts, awaits and stops batch jobs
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
    /// STACK/JOB, or only JOB if that is unique. After `mesarch run`, the printed name or your own --name
    #[arg(value_name = "JOB", add = completion::services(|service| service.is_job))]
    name: String,
}

#[derive(clap::Args)]
struct RunName {
    #[command(flatten)]
    job: JobName,
    /// Number from `mesarch job history` [default: the last run]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    run: Option<u32>,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Lists the jobs with the tasks of their last runs by state, oldest first
    #[command(alias = "ls")]
    List {
        /// Also the ended jobs of `mesarch run`
        #[arg(long, short)]
        all: bool,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Shows the indexes of a run by state and exit status, why they wait, and their time and memory
    Status {
        #[command(flatten)]
        run: RunName,
        /// Output format; JSON has an entry for each index
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Shows a progress bar until a run ends, and exits like `job run`. Ctrl-C ends only the waiting
    Wait {
        #[command(flatten)]
        run: RunName,
        /// Fail after this time. The run goes on [default: no limit]
        #[arg(long = "timeout", value_name = "TIME")]
        limit: Option<Span>,
    },
    /// Prints the output of a run's running and finished tasks, in the order of their indexes
    Logs {
        #[command(flatten)]
        run: RunName,
        /// Only the tasks that have failed
        #[arg(long)]
        failed: bool,
        #[command(flatten)]
        selection: Selection,
    },
    /// Starts a run, prints its output, and exits with its status, or with 125 if Mesarch failed. Ctrl-C ends
    /// only the waiting
    Run {
        #[command(flatten)]
        job: JobName,
        #[command(flatten)]
        wait: Wait,
        /// Run only the tasks that have not succeeded in the last run, with the variables of that run
        #[arg(long, conflicts_with_all = ["env", "command"])]
        failed: bool,
        /// Memory of each task from now on, such as 8G. Only for a job of `mesarch run`
        #[arg(long, value_name = "SIZE", value_parser = parse_megabytes, conflicts_with = "command")]
        mem: Option<Scalar>,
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
    /// Stops the runs of jobs, and waits until they have ended
    #[command(visible_alias = "cancel")]
    Stop(stop_jobs::Arguments),
}

impl Arguments {
    pub(crate) fn runs_program(&self) -> bool {
        matches!(self.action, Action::Run { .. } | Action::Wait { .. })
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    let operator = target.operator()?;
    match action {
        Action::List { all, output } => {
            let request = ListRequest { kind: Kind::Stack.into(), all, ..ListRequest::default() };
            let found = target.viewer()?.list_all(&request).await?;
            warn_if_stale(found.source.as_ref());
            pages::print_list(&results::job_rows(&found.stacks), output, results::job_table)
        }
        Action::Status { run, output } => print_status(&target.viewer()?, &run, output).await,
        Action::Wait { run, limit } => {
            let (stack, job) = run.job.find(&operator).await?;
            let waiting = wait_for_run::wait(&operator, &stack, &job.name, run.run);
            let result = timeout(limit.map_or(Duration::MAX, |span| span.0), waiting).await;
            result.ok().context("the run has not ended within --timeout, and goes on")?
        }
        Action::Logs { run, failed, selection } => {
            let state = if failed { State::Failed } else { State::Unspecified };
            print_logs(&target.viewer()?, &run, state, selection).await
        }
        Action::Run { job, wait, failed, mem, flags } => {
            let (stack, job) = job.find(&operator).await?;
            if !flags.command.is_empty() {
                return run_once(target, &format!("{}/{}", stack.name, job.name), flags, &wait).await;
            }

            target.announce_change()?;
            warn_of_unread_input();
            let request =
                Run { only_failed: failed, memory_mb: mem.map(Scalar::to_f64), ..flags.into_run(&job.name) };
            start_run(&operator, &stack, &job, request, &wait).await
        }
        Action::History { job, output } => {
            let (_, job) = job.find(&target.viewer()?).await?;
            pages::print_list(&job.runs, output, pages::runs)
        }
        Action::Stop(arguments) => stop_jobs::stop(target, &operator, &arguments).await,
    }
}

async fn start_run(
    operator: &Operator,
    stack: &Stack,
    job: &StackService,
    request: Run,
    wait: &Wait,
) -> Result<()> {
    let earlier = if request.only_failed {
        report(operator, stack, job, None, State::Unspecified).await?.tasks
    } else {
        Vec::new()
    };
    if let Some(warning) = results::rerun_warning(&earlier) {
        eprint(&warning);
    }

    let reply = operator.change_stack(&stack.name, Change::RunJob(request)).await?;
    if wait.detach {
        let label = lookup::job_label(stack, &job.name);
        return print_line(&format!(
            "{label}: started run {}; `mesarch job wait {label}` follows it",
            reply.run
        ));
    }

    let successes = earlier.into_iter().filter(|task| task.state() == State::Succeeded);
    let inherited = successes.filter_map(|task| task.instance).map(|task| task.id).collect();
    let options = FollowOptions { inherited, ..FollowOptions::default() };
    wait.limit(follow_run(operator, stack, &job.name, &reply, options)).await
}

/// Returns the run with this number, or else the last one, with its tasks in a state.
async fn report(
    operator: &Operator,
    stack: &Stack,
    job: &StackService,
    number: Option<u32>,
    state: State,
) -> Result<RunReport> {
    let last = results::last_run(job).map_or(0, |run| run.number);
    results::fetch(operator, results::query(stack, &job.name, number.unwrap_or(last), state)).await
}

async fn print_status(operator: &Operator, name: &RunName, output: Output) -> Result<()> {
    let (stack, job) = name.job.find(operator).await?;
    let report = report(operator, &stack, &job, name.run, State::Unspecified).await?;
    if matches!(output, Output::Json) {
        return print(&pages::json(report)?);
    }

    for line in results::status(&lookup::job_label(&stack, &job.name), &job, &report) {
        print_line(&line)?;
    }
    Ok(())
}

async fn print_logs(operator: &Operator, name: &RunName, state: State, selection: Selection) -> Result<()> {
    let (stack, job) = name.job.find(operator).await?;
    let report = report(operator, &stack, &job, name.run, state).await?;
    let earlier =
        format!("`mesarch service logs {}/{}` prints earlier and stopped attempts", stack.name, job.name);
    ensure!(!report.has_dropped_results, "{}; {earlier}", results::DROPPED);
    if report.tasks.iter().all(|task| task.instance.is_none()) {
        eprint(&format!("the run has no such task; {earlier}"));
    }

    let mut copies = Copies::new(operator, &stack, selection);
    copies.requires_output = true;
    copies.has_prefix = report.run.as_ref().and_then(|run| run.tasks).is_some_and(|counts| counts.total > 1);
    copies.copy_in_order(report.tasks.iter().filter_map(|task| task.instance.as_ref())).await;
    ensure!(copies.finish().await, "the output is incomplete");
    Ok(())
}

/// Finds `JOB.INDEX` in the job's last run. Returns `None` after an error, because the name may mean
/// something else.
pub(crate) async fn task_by_index(operator: &Operator, name: &str) -> Option<Task> {
    let (name, index) = split_slot(name, |_| false);
    let first_index = index?;
    let (stack, job) = lookup::job(operator, name).await.ok()?;

    let all = results::query(&stack, &job.name, results::last_run(&job)?.number, State::Unspecified);
    let mut report = operator.run_report(&RunQuery { first_index, limit: 1, ..all }).await.ok()?;
    let task = report.tasks.pop()?.instance?;
    if has_ended(&task) {
        return Some(task);
    }

    // Following a task needs more than the place of its sandbox.
    model::task(operator, &task.id, Some(&task.framework_id)).await.ok()
}

impl JobName {
    async fn find(&self, operator: &Operator) -> Result<(Stack, StackService)> {
        lookup::job(operator, &self.name).await
    }
}
