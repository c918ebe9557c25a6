//! A `mesarch run` that does not depend on this process: a stack with one job.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use mesarch_client::builders::framework;
use mesarch_client::operator::Operator;
use mesarch_client::v1::{TaskId, TaskStatus};
use mesarch_proto::cluster::{Kind, ListRequest, Stack, Task, stack_run};
use mesarch_proto::stack::{ChangeReply, Definition, Job, Service, StopRuns, Update, change_request::Change};
use mesarch_types::RUN_LABEL;
use rustix::process::Signal;
use tokio::time::timeout;

use super::{Arguments, Placement, outcome, task::Network};
use crate::commands::stack::follower::{Follower, UNKNOWN_STATE, check_active};
use crate::commands::stack::lookup::{self, is_ended_run, service_and_slot, service_of};
use crate::commands::stack::progress::Reasons;
use crate::commands::stack::run::{FollowOptions, follow_run};
use crate::duration::Span;
use crate::exit_status::{causes, status_of_signal};
use crate::messages::eprint;
use crate::model::has_ended;
use crate::process::print_line;

/// The name of the stack's only job.
const JOB: &str = "task";
/// The longest deadline that the masters accept.
const DEADLINE_MAX_MS: u64 = 366 * 86_400_000;
/// Maximum number of characters of the task's name in the name of the stack.
const NAME_CHARS_MAX: usize = 20;

/// Returns true if a stack is a detached run that has not ended, and whose tasks have this name.
pub(crate) fn is_active_run(stack: &Stack, task_name: &str) -> bool {
    let mut names = stack.services.iter().filter_map(|job| job.labels.get(RUN_LABEL));
    stack.is_run && !is_ended_run(stack) && names.any(|name| name == task_name)
}

/// Kills the tasks of a detached run, and launches no further ones.
pub(crate) async fn stop(operator: &Operator, stack: &str) -> Result<()> {
    let change = Change::StopRuns(StopRuns { job: JOB.to_owned(), run: Some(0) });
    operator
        .change_stack(stack, change)
        .await
        .map(drop)
        .with_context(|| format!("cannot stop the stack {stack}"))
}

/// Describes the stack of a run.
async fn definition(arguments: &Arguments, operator: &Operator) -> Result<Definition> {
    // Wrong flags are reported before any request.
    let mut builder = arguments.task.builder("")?;
    let placement = Placement::find(arguments).await?;
    if arguments.queue.gang && placement.needs_own_network {
        builder = arguments.task.builder_for_gang_of_team()?;
    }

    let deadline_ms =
        arguments.launch_timeout.map_or(DEADLINE_MAX_MS, |span| span.as_ms().min(DEADLINE_MAX_MS));

    let mut after = Vec::new();
    for name in &arguments.queue.after {
        let (stack, _) = lookup::job(operator, name).await.context("--after")?;
        after.push(stack.name);
    }

    let network = if arguments.queue.gang { Network::Host } else { Network::Bridge };
    let job = Service {
        name: JOB.to_owned(),
        task: Some(arguments.task.template(builder, network)),
        replicas: Some(arguments.tasks.into()),
        ports: arguments.task.port.iter().map(|port| port.of_stack()).collect(),
        // `--port` asks for a port of the agent.
        is_discoverable: !arguments.task.port.is_empty(),
        disable_check: true,
        // As in an attached run, `--volume` then binds the tasks to no agent.
        is_ephemeral: arguments.is_preemptible(),
        constraints: arguments.constraint.iter().map(|constraint| constraint.0.clone()).collect(),
        update: Some(Update { deadline_ms: Some(deadline_ms), ..Update::default() }),
        shutdown_delay_ms: Some(0),
        job: Some(Job {
            max_concurrent: arguments.queue.max_concurrent,
            max_attempts: arguments.queue.retries.map(|retries| u32::from(retries) + 1),
            timeout_ms: arguments.queue.time_limit.map(Span::as_ms),
            gang: arguments.queue.gang,
            ..Job::default()
        }),
        labels: [(RUN_LABEL.to_owned(), arguments.task.name().to_owned())].into(),
        ..Service::default()
    };

    let user = placement.user.unwrap_or_else(|| framework("").user);
    Ok(Definition {
        services: vec![job],
        role: placement.role,
        user,
        is_run: true,
        after,
        ..Definition::default()
    })
}

/// Stores the job, and follows it unless the user detaches. Returns the exit status.
pub(super) async fn submit(arguments: &Arguments) -> Result<u8> {
    let operator = arguments.target.operator()?;
    let definition = definition(arguments, &operator).await?;
    let name = stack_name(arguments.task.name());
    arguments.report(&format!(
        "running on the cluster at {}, as the job {name}",
        arguments.target.masters()?.label()
    ));

    let reply = operator.change_stack(&name, Change::Deploy(definition)).await?;
    for warning in &reply.warnings {
        eprint(&format!("warning: {warning}"));
    }

    let mut follower = Follower::new(&operator, &name, reply.index);
    if !arguments.detach {
        arguments.report(&format!("Ctrl-C leaves the job running; `mesarch job stop {name}` stops it"));
        let stack = follower.next_existing().await?;
        let options = FollowOptions { is_quiet: arguments.quiet, ..FollowOptions::default() };
        follow_run(&operator, &stack, JOB, &ChangeReply { run: 1, ..reply }, options).await?;
        return Ok(0);
    }

    print_line(&name)?;
    arguments
        .report(&format!("`mesarch job wait {name}` follows it; see also `job status`, `logs` and `stop`"));

    let Some(limit) = arguments.launch_timeout else { return Ok(0) };
    let Ok(started) = timeout(limit.0, wait_for_start(arguments, follower)).await else {
        if let Err(error) = stop(&operator, &name).await {
            eprint(&format!("{}; if tasks still run, `mesarch stack rm {name}` ends them", causes(&error)));
        }
        bail!("the tasks have not started within --launch-timeout");
    };
    report(arguments, &operator, &started?).await
}

fn stack_name(task_name: &str) -> String {
    let program = task_name.rsplit('/').next().unwrap_or_default();
    let name = program.chars().take(NAME_CHARS_MAX).collect::<String>().to_ascii_lowercase();
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let random = format!("{:08x}", uuid::Uuid::new_v4().as_fields().0);
    ["run"].into_iter().chain(words).chain([&*random]).collect::<Vec<_>>().join("-")
}

/// Returns the stack when its tasks have started.
async fn wait_for_start(arguments: &Arguments, mut follower: Follower<'_>) -> Result<Stack> {
    let mut reasons = Reasons::default();
    loop {
        let stack = follower.next_existing().await?;
        let job = service_of(&stack, JOB)?;
        let counts = job.runs.first().and_then(|run| run.tasks).unwrap_or_default();
        let have_all_started = job.ready + counts.finished() >= u32::from(arguments.tasks);
        let has_run_ended = job.runs.iter().any(|run| run.end_time.is_some());
        if have_all_started || has_run_ended {
            return Ok(stack);
        }

        check_active(&stack)?;
        for line in reasons.update(job, Instant::now()) {
            arguments.report(&line);
        }
    }
}

/// Prints the states and ports of the tasks. Returns the status of the first one that has already failed.
async fn report(arguments: &Arguments, operator: &Operator, stack: &Stack) -> Result<u8> {
    let request = ListRequest {
        kind: Kind::Task.into(),
        all: true,
        framework: Some(stack.framework_id.clone()),
        ..ListRequest::default()
    };
    let tasks = operator.list_all(&request).await?.tasks;
    let by_slot: BTreeMap<_, &Task> = tasks.iter().map(|task| (service_and_slot(task), task)).collect();

    let program = arguments.task.command.first().map(String::as_str);
    // A failed attempt may be followed by another one.
    let job = service_of(stack, JOB)?;
    let has_failures = job.runs.first().and_then(|run| run.tasks).is_some_and(|counts| counts.failed > 0);
    let mut exit_status = 0;
    for task in by_slot.into_values() {
        let status = TaskStatus {
            task_id: TaskId { value: task.id.clone() },
            state: task.state,
            message: Some(task.reason.clone()),
            ..TaskStatus::default()
        };
        let ports: Vec<u64> = task.ports.iter().flat_map(|range| range.begin..=range.end).collect();
        let line = outcome::describe(&status, &task.hostname, &ports);
        if outcome::needs_explanation(&status) {
            eprint(&line)
        } else {
            arguments.report(&line)
        }

        if has_ended(task) && exit_status == 0 && has_failures {
            exit_status = outcome::exit_status(&status, program, None);
        }
    }

    if exit_status != 0 {
        return Ok(exit_status);
    }
    match job.runs.first() {
        Some(run) if run.state() == stack_run::State::Stopped => Ok(status_of_signal(Signal::TERM)),
        Some(run) if run.state() == stack_run::State::Failed => bail!("the run has failed: {}", run.reason),
        Some(run) if run.state() == stack_run::State::Unknown => bail!("the run {UNKNOWN_STATE}"),
        _ => Ok(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_task_name_gives_a_dns_label() {
        for (task, expected) in [
            ("/bin/My_Job.sh", "run-my-job-sh-"),
            ("界-", "run-"),
            (&"x".repeat(99), "run-xxxxxxxxxxxxxxxxxxxx-"),
        ] {
            let name = stack_name(task);
            assert_eq!(&name[..name.len() - 8], expected);
        }
    }
}
