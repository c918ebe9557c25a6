//! Reads and formats the results of runs. The masters keep them longer than the history of ended tasks.

use std::collections::BTreeMap;

use anyhow::Result;
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{
    RunQuery, RunReport, RunTask, Stack, StackRun, StackService, run_task::State, stack_run,
    stack_slot::State as SlotState,
};
use mesarch_types::text::number_ranges;
use serde::Serialize;

use super::lookup::{author, job_label};
use super::pages::table;
use crate::format::{age, duration, now, or_dash, printable, size};
use crate::table::Style::{self, Exact, Number};

/// Number of tasks in each request.
const PAGE_TASKS: u32 = 1000;
pub(super) const DROPPED: &str = "the masters keep the results of tasks only until a later run has ended";

/// Asks for the tasks of a run in one state, or in all if it is unspecified. The newest run has the number 0.
pub(super) fn query(stack: &Stack, job: &str, run: u32, state: State) -> RunQuery {
    RunQuery {
        stack: stack.name.clone(),
        job: job.to_owned(),
        run,
        state: state.into(),
        limit: PAGE_TASKS,
        ..RunQuery::default()
    }
}

/// Returns a report with all its pages.
pub(super) async fn fetch(operator: &Operator, mut query: RunQuery) -> Result<RunReport> {
    let mut report = operator.run_report(&query).await?;
    // A newer run may start between two pages.
    query.run = report.run.as_ref().map_or(0, |run| run.number);

    while let Some(index) = report.next_index {
        query.first_index = index;
        let page = operator.run_report(&query).await?;
        report.tasks.extend(page.tasks);
        report.next_index = page.next_index;
    }
    Ok(report)
}

/// The newest run that was neither skipped nor missed.
pub(super) fn last_run(job: &StackService) -> Option<&StackRun> {
    job.runs.iter().rfind(|run| !matches!(run.state(), stack_run::State::Skipped | stack_run::State::Missed))
}

/// Formats the indexes of tasks as in `3, 7-9`.
pub(super) fn ranges<'a>(tasks: impl Iterator<Item = &'a RunTask>) -> String {
    number_ranges(tasks.map(|task| task.index)).join(", ")
}

/// Names the commands that deal with failed tasks.
pub(super) fn advice(job: &str) -> String {
    format!(
        "`mesarch job logs {job} --failed` prints their output, and `mesarch job run {job} --failed` repeats them"
    )
}

/// Returns a warning if a rerun repeats tasks that count as failed only because their results are unknown.
pub(super) fn rerun_warning(tasks: &[RunTask]) -> Option<String> {
    let indexes = ranges(tasks.iter().filter(|task| task.is_given_up));
    if indexes.is_empty() {
        return None;
    }
    Some(format!(
        "warning: a rerun repeats indexes that were given up on unreachable agents, and may have finished or \
         may still run there: {indexes}"
    ))
}

/// Describes a run, with one line for the tasks of each state and of each cause of failure.
pub(super) fn status(label: &str, job: &StackService, report: &RunReport) -> Vec<String> {
    let Some(run) = &report.run else { return vec![format!("{label} has no run yet")] };
    let counts = run.tasks.unwrap_or_default();
    let mut lines = vec![format!("{label}: run {} {} ({counts})", run.number, run.state())];
    if !run.reason.is_empty() {
        lines.push(run.reason.clone());
    }
    let waiting =
        job.slots.iter().filter(|slot| slot.run == run.number && slot.state() == SlotState::Waiting);
    // A slot without a place has the most useful reason.
    if run.end_time.is_none()
        && let Some(slot) = waiting.min_by_key(|slot| !slot.is_unplaceable)
    {
        lines.push(format!("index {} waits: {}", slot.slot, slot.reason));
    }

    let mut groups = BTreeMap::<(State, String), Vec<&RunTask>>::new();
    for task in &report.tasks {
        groups.entry((task.state(), cause(task))).or_default().push(task);
    }
    for ((state, cause), tasks) in groups {
        lines.push(format!("  {state}{cause}: {}", ranges(tasks.into_iter())));
    }

    let time = |seconds| if seconds < 60.0 { format!("{seconds:.1}s") } else { duration(seconds) };
    let memory = |bytes| size(bytes as u64);
    lines.extend(use_line("time", &report.tasks, |task| task.seconds, time));
    lines.extend(use_line("CPU time", &report.tasks, |task| task.cpu_seconds, time));
    lines.extend(use_line("peak memory", &report.tasks, |task| Some(task.peak_memory_bytes? as f64), memory));

    if report.has_dropped_results {
        lines.push(DROPPED.to_owned());
    } else if counts.failed > 0 {
        lines.push(advice(label));
    }
    lines
}

/// Describes one measure of the finished tasks; `None` if no task has it.
fn use_line(
    name: &str,
    tasks: &[RunTask],
    measure: impl Fn(&RunTask) -> Option<f64>,
    text: impl Fn(f64) -> String,
) -> Option<String> {
    let mut values: Vec<(f64, u32)> =
        tasks.iter().filter_map(|task| Some((measure(task)?, task.index))).collect();
    values.sort_by(|(left, _), (right, _)| left.total_cmp(right));
    let &(largest, index) = values.last()?;
    if tasks.len() == 1 {
        return Some(format!("{name}: {}", text(largest)));
    }

    let (median, _) = values[values.len() / 2];
    Some(format!("{name}: median {}, at most {} (index {index})", text(median), text(largest)))
}

fn cause(task: &RunTask) -> String {
    match (task.state(), task.exit_status) {
        (State::Failed, Some(status)) => format!(" with exit status {status}"),
        (State::Failed, None) => format!(" ({})", task.reason),
        _ => String::new(),
    }
}

/// A line of `mesarch job list`.
#[derive(Serialize)]
pub(super) struct JobRow {
    name: String,
    role: String,
    user: String,
    run: Option<StackRun>,
}

/// Returns each job with its last run, oldest first.
pub(super) fn job_rows(stacks: &[Stack]) -> Vec<JobRow> {
    let mut rows = Vec::new();
    for stack in stacks {
        for job in stack.services.iter().filter(|service| service.is_job) {
            rows.push(JobRow {
                name: job_label(stack, &job.name),
                role: stack.role.clone(),
                user: author(stack).to_owned(),
                run: last_run(job).cloned(),
            });
        }
    }

    let submitted = |row: &JobRow| row.run.as_ref().map_or(f64::MAX, |run| run.start_time);
    rows.sort_by(|left, right| submitted(left).total_cmp(&submitted(right)));
    rows
}

pub(super) fn job_table(rows: &[JobRow]) -> String {
    let columns = [
        ("JOB", Exact),
        ("ROLE", Exact),
        ("USER", Exact),
        ("STATE", Style::State),
        ("AGE", Number),
        ("TASKS", Exact),
    ];
    table(columns, rows.iter().map(job_cells))
}

fn job_cells(row: &JobRow) -> [String; 6] {
    let run = row.run.as_ref();
    [
        row.name.clone(),
        printable(&row.role),
        printable(&row.user),
        run.map(|run| run.state().to_string()).unwrap_or_default(),
        age(run.map(|run| run.start_time), now()),
        run.and_then(|run| run.tasks).unwrap_or_default().to_string(),
    ]
    .map(or_dash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rerun_warns_of_the_indexes_that_were_given_up() {
        let tasks = [0, 1, 2].map(|index| RunTask { index, is_given_up: index > 0, ..RunTask::default() });
        assert!(rerun_warning(&tasks).unwrap().ends_with("may still run there: 1-2"));
        assert_eq!(rerun_warning(&tasks[..1]), None);
    }

    #[test]
    fn failed_indexes_are_ranges_for_each_cause() {
        let failures = [(0, Some(3)), (4, None), (7, Some(3)), (8, Some(3))];
        let tasks = failures.map(|(index, exit_status)| RunTask {
            index,
            exit_status,
            state: State::Failed.into(),
            reason: "lost".into(),
            ..RunTask::default()
        });
        let report =
            RunReport { run: Some(StackRun::default()), tasks: tasks.into(), ..RunReport::default() };
        let lines = status("sweep", &StackService::default(), &report);
        assert_eq!(lines[1..], ["  failed (lost): 4", "  failed with exit status 3: 0, 7-8"]);
    }
}
