//! The state of an agent that survives a restart. It is rebuilt by applying the stored records in order.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mesarch_types::{
    AgentId, ContainerId, ExecutorId, FencingToken, FrameworkId, LaunchId, LogPosition, Resources, TaskId,
    TaskKey, TaskState, UpdateUuid,
};

use crate::{
    ExecutorKey, ExecutorSpec, FrameworkSpec, Preemption, Record, ResourceFacts, Run, TaskRecord, Update,
};

/// Maximum number of ended launches that are remembered one by one. The watermark covers the older ones.
pub const FINISHED_MAX: usize = 4096;

/// Maximum number of unacknowledged updates per task. At the limit, a new update replaces the last one, so
/// the framework receives the oldest and the newest states.
pub const UPDATES_MAX: usize = 256;

/// Number of update uuids remembered per task, to recognise updates that an executor repeats.
pub const RECENT_UPDATES_MAX: usize = 64;

/// The durable state of an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableState {
    /// The id that the cluster assigned to the agent.
    pub agent: Option<AgentId>,
    /// The highest fence that the agent has accepted.
    pub fence: Option<FencingToken>,
    /// The newest log entry that the agent has obeyed; the default if it has recorded none.
    pub obeyed: LogPosition,
    /// Operations applied to the agent's resources, as last received from the leader.
    pub resources: ResourceFacts,
    /// Frameworks that have tasks or executors on this agent.
    pub frameworks: BTreeMap<FrameworkId, FrameworkFacts>,
    /// Executor runs that may have a process.
    pub runs: BTreeMap<ExecutorKey, RunFacts>,
    /// Tasks without an acknowledged terminal update.
    pub tasks: BTreeMap<TaskKey, TaskFacts>,
    /// Ended launches, each with its last acknowledged update; at most [`FINISHED_MAX`].
    pub finished: BTreeMap<LaunchId, (FrameworkId, TaskId, UpdateUuid)>,
    /// Launches up to this one have ended if they are neither in `tasks` nor in `finished`.
    pub watermark: LaunchId,
    /// The newest launch that the agent has ever accepted. It can be derived from the other fields.
    pub newest: LaunchId,
}

/// A framework, as last received from the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameworkFacts {
    /// The framework as described by its newest launch.
    pub spec: FrameworkSpec,
    /// The framework was removed, and its executors are being shut down.
    pub ending: bool,
}

/// An executor run that may have a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunFacts {
    /// Identifies the run.
    pub container: ContainerId,
    /// The executor.
    pub spec: ExecutorSpec,
    /// Set if the run is a victim.
    pub preemption: Option<Preemption>,
}

/// A task whose terminal update is not acknowledged yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFacts {
    /// `mesos.v1.TaskInfo`; empty if the task was killed before its launch arrived.
    pub info: Bytes,
    /// The task's executor.
    pub executor: ExecutorSpec,
    /// The container of the executor run, if the task has one.
    pub container: Option<ContainerId>,
    /// The newest known state.
    pub state: TaskState,
    /// The last acknowledged update.
    pub acknowledged: Option<UpdateUuid>,
    /// Unacknowledged updates, oldest first, at most [`UPDATES_MAX`]. Only the first one is sent.
    pub updates: VecDeque<Update>,
    /// Uuids of recently received updates, oldest first; at most [`RECENT_UPDATES_MAX`].
    pub recent: VecDeque<UpdateUuid>,
    /// The launch id of the first task in the task group; `None` if the task was launched alone.
    pub group: Option<LaunchId>,
    /// The task's resources, without those of its executor.
    pub resources: Resources,
    /// True if the task has not started because it does not fit beside preemptible work.
    pub awaits_room: bool,
}

impl DurableState {
    /// Applies one record. A record that refers to something unknown has no effect.
    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::Identity(agent) => self.agent = Some(agent.clone()),
            Record::Fence(fence) => self.fence = Some(*fence),
            Record::Obeyed(position) => self.obeyed = *position,
            Record::Resources(facts) => self.resources = facts.clone(),
            Record::Framework(spec) => self.put_framework(spec),
            Record::FrameworkEnding(id) => {
                if let Some(framework) = self.frameworks.get_mut(id) {
                    framework.ending = true;
                }
            }
            Record::FrameworkEnded(id) => self.end_framework(id),
            Record::Executor(run, spec) => {
                let facts =
                    RunFacts { container: run.container.clone(), spec: spec.clone(), preemption: None };
                self.runs.insert(run.key(), facts);
            }
            Record::Preempted(run, preemption) => {
                if let Some(facts) = self.runs.get_mut(&run.key()) {
                    facts.preemption = Some(preemption.clone());
                }
            }
            Record::ExecutorEnded(run) => self.end_run(run),
            Record::Task(task) => self.put_task(task),
            Record::Bound(key, container) => {
                if let Some(task) = self.tasks.get_mut(key) {
                    task.container = Some(container.clone());
                }
            }
            Record::Update(key, update) => self.push_update(key, update),
            Record::Acknowledged(key, uuid) => self.acknowledge(key, *uuid),
            Record::Finished(key, uuid) => self.finish(key, *uuid),
            Record::Watermark(launch) => {
                self.watermark = self.watermark.max(*launch);
                self.newest = self.newest.max(*launch);
            }
        }
    }

    /// Returns records that rebuild this state when they are applied in order.
    pub fn snapshot(&self) -> Vec<Record> {
        let mut records = Vec::new();
        records.extend(self.agent.iter().cloned().map(Record::Identity));
        records.extend(self.fence.map(Record::Fence));
        if self.obeyed != LogPosition::default() {
            records.push(Record::Obeyed(self.obeyed));
        }
        let received = self.resources != ResourceFacts::default();
        records.extend(received.then(|| Record::Resources(self.resources.clone())));
        for (id, framework) in &self.frameworks {
            records.push(Record::Framework(framework.spec.clone()));
            records.extend(framework.ending.then(|| Record::FrameworkEnding(id.clone())));
        }
        for (key, run) in &self.runs {
            records.push(Record::Executor(key.run(&run.container), run.spec.clone()));
            if let Some(preemption) = &run.preemption {
                records.push(Record::Preempted(key.run(&run.container), preemption.clone()));
            }
        }
        for (key, task) in &self.tasks {
            records.extend(task.snapshot(key));
        }
        for (launch, (framework, task, uuid)) in &self.finished {
            let key = TaskKey { framework: framework.clone(), task: task.clone(), launch: *launch };
            records.push(Record::Finished(key, *uuid));
        }
        records.push(Record::Watermark(self.watermark));
        records
    }

    /// Launches of a task that have not ended, oldest first.
    pub fn lives(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> impl DoubleEndedIterator<Item = (&TaskKey, &TaskFacts)> + Clone {
        let life = |launch| TaskKey { framework: framework.clone(), task: task.clone(), launch };
        let last = LaunchId { index: u64::MAX, position: u32::MAX };
        self.tasks.range(life(LaunchId::default())..=life(last))
    }

    /// The newest launch of a task that has not ended.
    pub fn newest_life(&self, framework: &FrameworkId, task: &TaskId) -> Option<TaskKey> {
        self.lives(framework, task).next_back().map(|(key, _)| key.clone())
    }

    /// Tasks of one executor run, in key order.
    pub fn tasks_of<'a>(&'a self, run: &'a Run) -> impl Iterator<Item = (&'a TaskKey, &'a TaskFacts)> {
        self.tasks_of_framework(&run.framework)
            .filter(move |(_, task)| task.container.as_ref() == Some(&run.container))
    }

    /// Tasks of one framework, in key order.
    pub fn tasks_of_framework<'a>(
        &'a self,
        framework: &'a FrameworkId,
    ) -> impl Iterator<Item = (&'a TaskKey, &'a TaskFacts)> {
        let first =
            TaskKey { framework: framework.clone(), task: TaskId::from(""), launch: LaunchId::default() };
        self.tasks.range(first..).take_while(move |(key, _)| key.framework == *framework)
    }

    /// All tasks of the task's group in launch order, or the task alone if it has no group.
    pub fn together(&self, key: &TaskKey) -> Vec<TaskKey> {
        let Some(group) = self.tasks.get(key).and_then(|task| task.group) else {
            return vec![key.clone()];
        };
        let tasks = self.tasks_of_framework(&key.framework).filter(|(_, task)| task.group == Some(group));
        let mut keys: Vec<TaskKey> = tasks.map(|(key, _)| key.clone()).collect();
        keys.sort_by_key(|key| key.launch);
        keys
    }

    /// Executor runs of one framework, in key order.
    pub fn runs_of_framework<'a>(&'a self, framework: &'a FrameworkId) -> impl Iterator<Item = Run> + 'a {
        let first = ExecutorKey { framework: framework.clone(), executor: ExecutorId::from("") };
        let of_framework = move |(key, _): &(&ExecutorKey, &RunFacts)| key.framework == *framework;
        self.runs.range(first..).take_while(of_framework).map(|(key, run)| key.run(&run.container))
    }

    fn put_framework(&mut self, spec: &FrameworkSpec) {
        let ending = self.frameworks.get(&spec.id).is_some_and(|known| known.ending);
        self.frameworks.insert(spec.id.clone(), FrameworkFacts { spec: spec.clone(), ending });
    }

    fn put_task(&mut self, task: &TaskRecord) {
        let facts = TaskFacts {
            info: task.info.clone(),
            executor: task.executor.clone(),
            container: task.container.clone(),
            state: task.state,
            acknowledged: task.acknowledged,
            updates: VecDeque::new(),
            recent: task.recent.iter().copied().collect(),
            group: task.group,
            resources: task.resources.clone(),
            awaits_room: task.awaits_room,
        };
        self.newest = self.newest.max(task.key.launch);
        self.tasks.insert(task.key.clone(), facts);
    }

    fn push_update(&mut self, key: &TaskKey, update: &Update) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        task.state = update.state;
        // The first update has been sent already and is never replaced. A terminal update is never replaced
        // either, because no update follows it.
        if task.updates.len() >= UPDATES_MAX {
            task.updates.pop_back();
        }
        task.updates.push_back(update.clone());
        if task.recent.contains(&update.uuid) {
            return;
        }
        task.recent.push_back(update.uuid);
        // A snapshot also lists the uuids of pending updates in `recent`, so those must stay.
        while task.recent.len() > RECENT_UPDATES_MAX + task.updates.len() {
            task.recent.pop_front();
        }
    }

    fn acknowledge(&mut self, key: &TaskKey, uuid: UpdateUuid) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let Some(update) = task.updates.pop_front_if(|head| head.uuid == uuid) else {
            return;
        };
        task.acknowledged = Some(uuid);
        if update.state.is_terminal() {
            self.tasks.remove(key);
            self.finish(key, uuid);
            self.prune_framework(&key.framework);
        }
    }

    fn finish(&mut self, key: &TaskKey, uuid: UpdateUuid) {
        self.newest = self.newest.max(key.launch);
        self.finished.insert(key.launch, (key.framework.clone(), key.task.clone(), uuid));
        while self.finished.len() > FINISHED_MAX {
            if let Some((launch, _)) = self.finished.pop_first() {
                self.watermark = self.watermark.max(launch);
            }
        }
    }

    fn end_run(&mut self, run: &Run) {
        let key = run.key();
        if self.runs.get(&key).is_some_and(|known| known.container == run.container) {
            self.runs.remove(&key);
            self.prune_framework(&run.framework);
        }
    }

    fn end_framework(&mut self, id: &FrameworkId) {
        let over: Vec<TaskKey> = self.tasks_of_framework(id).map(|(key, _)| key.clone()).collect();
        for key in over {
            let last = self.tasks.remove(&key).and_then(|task| task.acknowledged);
            self.finish(&key, last.unwrap_or(UpdateUuid([0; 16])));
        }
        self.runs.retain(|key, _| key.framework != *id);
        self.frameworks.remove(id);
    }

    /// Removes a framework that has no tasks and no executors left. A removed framework stays until the
    /// masters know that it is gone from this agent.
    fn prune_framework(&mut self, id: &FrameworkId) {
        let idle = self.runs_of_framework(id).next().is_none()
            && self.tasks_of_framework(id).next().is_none()
            && self.frameworks.get(id).is_some_and(|framework| !framework.ending);
        if idle {
            self.frameworks.remove(id);
        }
    }
}

impl TaskFacts {
    pub(crate) fn record(&self, key: &TaskKey) -> TaskRecord {
        TaskRecord {
            key: key.clone(),
            info: self.info.clone(),
            executor: self.executor.clone(),
            container: self.container.clone(),
            state: self.state,
            acknowledged: self.acknowledged,
            recent: self.recent.iter().copied().collect(),
            group: self.group,
            resources: self.resources.clone(),
            awaits_room: self.awaits_room,
        }
    }

    fn snapshot(&self, key: &TaskKey) -> Vec<Record> {
        let mut records = vec![Record::Task(self.record(key))];
        records.extend(self.updates.iter().map(|update| Record::Update(key.clone(), update.clone())));
        records
    }
}

impl ExecutorKey {
    /// Returns the run of this executor in `container`.
    pub fn run(&self, container: &ContainerId) -> Run {
        Run {
            framework: self.framework.clone(),
            executor: self.executor.clone(),
            container: container.clone(),
        }
    }
}
