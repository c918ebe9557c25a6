//! Recently ended tasks and executors, for the operator API only. The history is bounded and kept in memory.
//!
//! The core forgets a task when its last update is acknowledged. This module processes the same records and
//! keeps the most recent ones. After a restart, the history contains what the checkpoint still holds.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use mesarch_agent_core::{Body, ExecutorKey, ExecutorSpec, FrameworkSpec, Record, Run, Update};
use mesarch_proto::mesos::v1::{ContainerStatus, TaskStatus};
use mesarch_types::{ContainerId, FrameworkId, Reason, TaskId, TaskKey, TaskState};
use prost::Message;

/// Maximum number of ended executor runs. The oldest are removed first.
pub(crate) const RUNS_MAX: usize = 1_000;
/// Maximum size of the descriptions of ended executors and their frameworks, in bytes.
const RUNS_BYTES_MAX: usize = 16 << 20;
/// Maximum number of completed tasks.
pub(crate) const TASKS_MAX: usize = 1_000;
/// Maximum size of the descriptions and statuses of completed tasks, in bytes.
const TASKS_BYTES_MAX: usize = 16 << 20;
/// Maximum number of statuses per task. The newest are kept, and only the last of several in the same state.
const STATUSES_MAX: usize = 8;
/// Maximum size of the statuses of a task, in bytes. The newest one is always kept.
const STATUSES_BYTES_MAX: usize = 1 << 20;

/// A task with its recent statuses.
#[derive(Clone, Debug)]
pub(crate) struct TaskHistoryEntry {
    /// `mesos.v1.TaskInfo`.
    pub(crate) info: Bytes,
    pub(crate) executor: mesarch_types::ExecutorId,
    pub(crate) container: Option<ContainerId>,
    pub(crate) state: TaskState,
    /// Recent statuses, oldest first.
    pub(crate) statuses: VecDeque<Update>,
    /// The task is killed because the agent is drained. The masters report the same reason to the framework.
    drained: bool,
}

/// An executor run with the descriptions of its executor and framework.
#[derive(Clone, Debug)]
pub(crate) struct CompletedExecutor {
    pub(crate) run: Run,
    pub(crate) spec: ExecutorSpec,
    pub(crate) framework: Arc<FrameworkSpec>,
}

/// The history, built from the agent's records.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    frameworks: BTreeMap<FrameworkId, Arc<FrameworkSpec>>,
    runs: BTreeMap<ExecutorKey, CompletedExecutor>,
    live: BTreeMap<TaskKey, TaskHistoryEntry>,
    ended: VecDeque<CompletedExecutor>,
    ended_bytes: usize,
    completed: VecDeque<(TaskKey, TaskHistoryEntry)>,
    completed_bytes: usize,
    counts: Counts,
}

/// Counters since the start of the agent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    /// Number of ended tasks by final state.
    pub(crate) tasks: BTreeMap<TaskState, u64>,
    /// Number of ended executor runs.
    pub(crate) runs: u64,
    /// Number of updates from executors and from the agent itself.
    pub(crate) updates: u64,
}

impl History {
    /// Builds the history from the stored records of a previous agent process. The counters start at zero.
    pub(crate) fn of(records: &[Record]) -> Self {
        let mut history = Self::default();
        for record in records {
            history.apply(record);
        }
        Self { counts: Counts::default(), ..history }
    }

    /// Applies one record.
    /// All running executors, and the ended ones that are remembered.
    pub(crate) fn all_runs(&self) -> impl Iterator<Item = &CompletedExecutor> {
        self.runs.values().chain(&self.ended)
    }

    /// Removes the executors and tasks that a reader may not see. Only for a copy, because the sizes are not
    /// updated.
    pub(crate) fn retain(
        &mut self,
        keeps_executor: impl Fn(&FrameworkSpec, &ExecutorSpec) -> bool,
        keeps_task: impl Fn(&FrameworkSpec, &Bytes) -> bool,
    ) {
        let of_runs = self.all_runs().map(|known| (known.run.framework.clone(), known.framework.clone()));
        let frameworks: BTreeMap<_, _> = of_runs.chain(self.frameworks.clone()).collect();
        let keeps = |key: &TaskKey, task: &TaskHistoryEntry| {
            frameworks.get(&key.framework).is_some_and(|it| keeps_task(it, &task.info))
        };
        self.live.retain(|key, task| keeps(key, task));
        self.completed.retain(|(key, task)| keeps(key, task));
        self.runs.retain(|_, known| keeps_executor(&known.framework, &known.spec));
        self.ended.retain(|known| keeps_executor(&known.framework, &known.spec));
    }

    pub(crate) fn apply(&mut self, record: &Record) {
        match record {
            Record::Framework(spec) => {
                self.frameworks.insert(spec.id.clone(), Arc::new(spec.clone()));
            }
            Record::FrameworkEnded(id) => self.end_framework(id),
            Record::Executor(run, spec) => self.begin_run(run, spec),
            Record::ExecutorEnded(run) => {
                self.counts.runs += 1;
                if let Some(over) = self.runs.remove(&run.key()) {
                    self.push_ended(over);
                }
                self.prune(&run.framework);
            }
            Record::Task(task) => {
                let entry = TaskHistoryEntry {
                    info: task.info.clone(),
                    executor: task.executor.id.clone(),
                    container: task.container.clone(),
                    state: task.state,
                    statuses: VecDeque::new(),
                    drained: false,
                };
                self.live.insert(task.key.clone(), entry);
            }
            Record::Bound(key, container) => {
                if let Some(task) = self.live.get_mut(key) {
                    task.container = Some(container.clone());
                }
            }
            Record::Update(key, update) => {
                self.counts.updates += 1;
                if let Some(task) = self.live.get_mut(key) {
                    if update.state.is_terminal() && !task.state.is_terminal() {
                        *self.counts.tasks.entry(update.state).or_default() += 1;
                    }
                    task.take(update);
                }
            }
            Record::Acknowledged(key, uuid) => {
                let last =
                    |task: &TaskHistoryEntry| task.statuses.back().is_some_and(|last| last.uuid == *uuid);
                if self.live.get(key).is_some_and(|task| task.state.is_terminal() && last(task)) {
                    self.complete(key);
                    self.prune(&key.framework);
                }
            }
            Record::Identity(_)
            | Record::Fence(_)
            | Record::Obeyed(_)
            | Record::Resources(_)
            | Record::FrameworkEnding(_)
            | Record::Preempted(..)
            | Record::Finished(..)
            | Record::Watermark(_) => {}
        }
    }

    /// Marks a task that is killed because the agent is drained.
    pub(crate) fn drained(&mut self, key: &TaskKey) {
        if let Some(task) = self.live.get_mut(key) {
            task.drained = true;
        }
    }

    /// Tasks of one framework whose terminal update is not acknowledged yet, in key order.
    pub(crate) fn live_of<'a>(
        &'a self,
        framework: &'a FrameworkId,
    ) -> impl Iterator<Item = (&'a TaskKey, &'a TaskHistoryEntry)> {
        self.live.range(first_of(framework)..).take_while(move |(key, _)| key.framework == *framework)
    }

    /// Tasks of all frameworks whose terminal update is not acknowledged yet, in key order.
    pub(crate) fn live(&self) -> impl Iterator<Item = (&TaskKey, &TaskHistoryEntry)> {
        self.live.iter()
    }

    /// Counters since the start of the agent.
    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Completed tasks, oldest first.
    pub(crate) fn completed(&self) -> impl Iterator<Item = &(TaskKey, TaskHistoryEntry)> {
        self.completed.iter()
    }

    /// Ended executor runs, oldest first.
    pub(crate) fn ended(&self) -> impl Iterator<Item = &CompletedExecutor> {
        self.ended.iter()
    }

    fn begin_run(&mut self, run: &Run, spec: &ExecutorSpec) {
        // The record of the framework always precedes this one. Without the framework's description, the run
        // cannot be shown.
        if let Some(framework) = self.frameworks.get(&run.framework).cloned() {
            self.runs
                .insert(run.key(), CompletedExecutor { run: run.clone(), spec: spec.clone(), framework });
        }
    }

    /// Completes the remaining tasks and runs of a removed framework. No updates are sent for them.
    fn end_framework(&mut self, id: &FrameworkId) {
        let tasks: Vec<TaskKey> = self.live_of(id).map(|(key, _)| key.clone()).collect();
        for key in &tasks {
            if let Some(task) = self.live.get_mut(key).filter(|task| !task.state.is_terminal()) {
                task.state = TaskState::Killed;
                *self.counts.tasks.entry(TaskState::Killed).or_default() += 1;
            }
            self.complete(key);
        }
        let runs: Vec<ExecutorKey> = self.runs.keys().filter(|key| key.framework == *id).cloned().collect();
        for over in runs.iter().filter_map(|key| self.runs.remove(key)).collect::<Vec<_>>() {
            self.push_ended(over);
        }
        self.frameworks.remove(id);
    }

    fn push_ended(&mut self, over: CompletedExecutor) {
        self.ended_bytes += over.bytes();
        self.ended.push_back(over);
        while self.ended.len() > RUNS_MAX || self.ended_bytes > RUNS_BYTES_MAX {
            let Some(oldest) = self.ended.pop_front() else { return };
            self.ended_bytes -= oldest.bytes();
        }
    }

    fn complete(&mut self, key: &TaskKey) {
        let Some(task) = self.live.remove(key) else { return };
        self.completed_bytes += task.bytes();
        self.completed.push_back((key.clone(), task));
        while self.completed.len() > TASKS_MAX || self.completed_bytes > TASKS_BYTES_MAX {
            let Some((_, oldest)) = self.completed.pop_front() else { return };
            self.completed_bytes -= oldest.bytes();
        }
    }

    /// Removes a framework without tasks and executors. Its record is repeated before its next launch.
    fn prune(&mut self, id: &FrameworkId) {
        let executor = ExecutorKey { framework: id.clone(), executor: mesarch_types::ExecutorId::from("") };
        let runs = self.runs.range(executor..).next().is_some_and(|(key, _)| key.framework == *id);
        if !runs && self.live_of(id).next().is_none() {
            self.frameworks.remove(id);
        }
    }
}

impl CompletedExecutor {
    /// Several runs can share the description of their framework. It counts for each of them.
    fn bytes(&self) -> usize {
        self.spec.info.len() + self.framework.info.len()
    }
}

impl TaskHistoryEntry {
    /// The last status of the container that the executor has sent.
    pub(crate) fn container_status(&self) -> Option<ContainerStatus> {
        self.statuses.iter().rev().find_map(|update| match &update.body {
            Body::Executor(status) => TaskStatus::decode(status.clone()).ok()?.container_status,
            Body::Agent { .. } => None,
        })
    }

    fn take(&mut self, update: &Update) {
        self.state = update.state;
        self.statuses.pop_back_if(|last| last.state == update.state);
        let is_drained = self.drained && matches!(update.state, TaskState::Killing | TaskState::Killed);
        self.statuses.push_back(if is_drained { of_drain(update) } else { update.clone() });
        while self.statuses.len() > STATUSES_MAX
            || self.statuses.len() > 1 && self.status_bytes() > STATUSES_BYTES_MAX
        {
            self.statuses.pop_front();
        }
    }

    fn bytes(&self) -> usize {
        self.info.len() + self.status_bytes()
    }

    fn status_bytes(&self) -> usize {
        let body = |update: &Update| match &update.body {
            Body::Executor(status) => status.len(),
            Body::Agent { message, .. } => message.len(),
        };
        self.statuses.iter().map(body).sum()
    }
}

/// Replaces the reason of an update, because an executor does not know that the agent is drained.
fn of_drain(update: &Update) -> Update {
    let reason = Reason::AgentDraining;
    let body = match &update.body {
        Body::Agent { message, .. } => Body::Agent { reason: Some(reason), message: message.clone() },
        Body::Executor(status) => Body::Executor(match TaskStatus::decode(status.clone()) {
            Ok(known) => TaskStatus { reason: Some(reason as i32), ..known }.encode_to_vec().into(),
            Err(_) => status.clone(),
        }),
    };
    Update { body, ..update.clone() }
}

fn first_of(framework: &FrameworkId) -> TaskKey {
    TaskKey { framework: framework.clone(), task: TaskId::from(""), launch: Default::default() }
}

#[cfg(test)]
mod tests;
