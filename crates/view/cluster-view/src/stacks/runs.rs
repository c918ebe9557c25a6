//! The tasks of a run: their numbers by state, and their results by index.

use std::collections::BTreeMap;

use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_proto::cluster::{self, RunCounts, RunQuery, RunReport, RunTask, run_task::State, task};
use mesarch_state::model::stack::{Instance, Run, RunState, Service, SlotId, Stack, TaskResult};
use mesarch_types::{AgentId, TaskId};

use crate::{AgentRow, QueryError, View, reports};

/// Maximum number of tasks in an answer.
const PAGE_TASKS_MAX: u32 = 1000;
/// The number that a shell adds to a signal for the exit status.
const SIGNAL_STATUS_BASE: i32 = 128;

/// The attempts whose results a run awaits, by index.
type Attempts<'a> = BTreeMap<u32, (&'a TaskId, &'a Instance)>;

impl View {
    /// Returns a run, and the requested page of its tasks. Looks at no other stack.
    pub fn run_report(&self, query: &RunQuery) -> Result<RunReport, QueryError> {
        if State::try_from(query.state).is_err() {
            return Err(QueryError::Invalid("state: is unknown".to_owned()));
        }

        let row = self.find_stack(&query.stack)?;
        let stack = &row.stack;
        let found = row.services.iter().find(|service| service.name == query.job && service.is_job());
        let job = &found.ok_or_else(|| QueryError::UnknownRun(format!("job {:?}", query.job)))?.record;
        let run = match job.runs.iter().rfind(|run| query.run == 0 || run.number == query.run) {
            Some(run) => run,
            None if query.run == 0 => return Ok(RunReport::default()),
            None => return Err(QueryError::UnknownRun(format!("run {} of {}", query.run, query.job))),
        };

        let mut report = RunReport {
            run: Some(row.run_message(job, run)),
            has_dropped_results: run.tasks.has_dropped_results(),
            ..RunReport::default()
        };
        if query.limit == 0 || report.has_dropped_results || !row.shows_instances {
            return Ok(report);
        }

        let attempts = attempts_of(job, run);
        let mut indexes = (query.first_index..run.tasks.total).filter(|index| {
            // The accessor would read a state of a newer version as `Unspecified`.
            query.state == State::Unspecified as i32 || query.state() == state_of(job, run, &attempts, *index)
        });
        for index in indexes.by_ref().take(query.limit.min(PAGE_TASKS_MAX) as usize) {
            let task = match run.tasks.results.get(&index) {
                Some(result) => self.finished_task(stack, result),
                None => self.unfinished_task(stack, job, SlotId::of_task(run.number, index), &attempts),
            };
            report.tasks.push(RunTask { index, state: state_of(job, run, &attempts, index).into(), ..task });
        }
        report.next_index = indexes.next();
        Ok(report)
    }

    fn finished_task(&self, stack: &Stack, result: &TaskResult) -> RunTask {
        let mut instance =
            self.locate_sandbox(stack, &result.task, &result.agent, result.container.as_deref());
        instance.set_state(if result.has_succeeded { task::State::Finished } else { task::State::Failed });
        let measured = result.usage.filter(|usage| usage.peak_memory_bytes > 0);
        RunTask {
            attempts: result.attempts,
            exit_status: exit_status(result),
            reason: result.message.clone(),
            is_given_up: result.is_given_up,
            instance: Some(instance),
            seconds: result.usage.map(|usage| usage.duration.0 as f64 / 1000.0),
            cpu_seconds: measured.map(|usage| usage.cpu_time.0 as f64 / 1000.0),
            peak_memory_bytes: measured.map(|usage| usage.peak_memory_bytes),
            ..RunTask::default()
        }
    }

    fn unfinished_task(
        &self,
        stack: &Stack,
        job: &Service,
        slot: SlotId,
        attempts: &Attempts<'_>,
    ) -> RunTask {
        let used = job.slots.get(&slot).map_or(0, |record| record.used_attempts());
        let Some(&(id, record)) = attempts.get(&slot.index()) else {
            return RunTask { attempts: used, ..RunTask::default() };
        };

        let live = self.state.task(&stack.framework, id);
        let container = live.and_then(reports::containers).map(|(container, _)| container);
        let mut instance = self.locate_sandbox(stack, id, &record.agent, container);
        instance.set_state(match live {
            None => task::State::Unreachable,
            Some(_) if record.has_run => task::State::Running,
            Some(_) => task::State::Starting,
        });
        RunTask { attempts: used.saturating_add(1), instance: Some(instance), ..RunTask::default() }
    }

    /// Returns the fields of a task with which a client reads its sandbox.
    fn locate_sandbox(
        &self,
        stack: &Stack,
        id: &TaskId,
        agent: &AgentId,
        container: Option<&str>,
    ) -> cluster::Task {
        let row = self.agent(agent.as_str());
        let key = row.and_then(|row| self.state.security().key_of(&row.agent));
        cluster::Task {
            id: id.to_string(),
            short_id: id.to_string(),
            framework_id: stack.framework.to_string(),
            framework_name: stack.name.to_string(),
            agent_id: agent.to_string(),
            hostname: self.state.host_of(agent).to_owned(),
            agent_key: key.into_iter().flatten().map(|byte| format!("{byte:02x}")).collect(),
            agent_address: row.filter(|row| !row.is_removed()).map(AgentRow::address),
            container_id: container.unwrap_or_default().to_owned(),
            ..cluster::Task::default()
        }
    }
}

/// Returns true if a run has launched nothing yet, or is back in the queue, for example after a preemption.
pub(crate) fn is_queued(job: &Service, run: &Run) -> bool {
    if run.is_queued() {
        return true;
    }

    let mut waits = job.slots.iter().filter(|(id, _)| id.run == run.number).filter_map(|(_, slot)| slot.wait);
    waits.any(|(reason, _)| reason.is_unplaceable()) && attempts_of(job, run).is_empty()
}

pub(crate) fn counts(job: &Service, run: &Run) -> RunCounts {
    let tasks = &run.tasks;
    let finished = RunCounts {
        total: tasks.total,
        succeeded: tasks.succeeded,
        failed: tasks.failed,
        ..RunCounts::default()
    };
    if run.state != RunState::Running {
        return RunCounts { stopped: tasks.unfinished(), ..finished };
    }

    let running = attempts_of(job, run).len() as u32;
    // A task of a gang that has succeeded gets its result only with the others.
    let complete =
        job.slots.iter().filter(|(id, slot)| id.run == run.number && slot.is_complete).count() as u32;
    let queued = tasks.unfinished().saturating_sub(running + complete);
    RunCounts { running, queued, succeeded: tasks.succeeded + complete, ..finished }
}

fn attempts_of<'a>(job: &'a Service, run: &Run) -> Attempts<'a> {
    let own = job
        .instances
        .iter()
        .filter(|(_, instance)| instance.slot.run == run.number && !instance.is_given_up());
    own.map(|(id, instance)| (instance.slot.index(), (id, &**instance))).collect()
}

fn state_of(job: &Service, run: &Run, attempts: &Attempts<'_>, index: u32) -> State {
    match run.tasks.results.get(&index) {
        Some(result) if result.has_succeeded => State::Succeeded,
        Some(_) => State::Failed,
        None if run.state != RunState::Running => State::Stopped,
        None if attempts.contains_key(&index) => State::Running,
        None if job.slots.get(&SlotId::of_task(run.number, index)).is_some_and(|slot| slot.is_complete) => {
            State::Succeeded
        }
        None => State::Queued,
    }
}

fn exit_status(result: &TaskResult) -> Option<i32> {
    if result.has_succeeded {
        return Some(0);
    }
    match result.message.parse::<CommandExit>().ok()? {
        CommandExit::Exited(status) => Some(status),
        CommandExit::Signalled(signal) => SIGNAL_STATUS_BASE.checked_add(signal),
    }
}
