//! The records that make up the agent's durable state, and the types they contain.

use std::sync::Arc;

use bytes::Bytes;

use mesarch_types::{
    AgentId, ContainerId, ExecutorId, FencingToken, FrameworkId, LaunchId, Millis, Reason, ResourceVersion,
    Resources, TaskKey, TaskState, UpdateUuid, WallMillis,
};

use crate::FrameworkSpec;

/// Identifies an executor, independent of its runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExecutorKey {
    /// The executor's framework.
    pub framework: FrameworkId,
    /// The executor id.
    pub executor: ExecutorId,
}

/// Identifies one run of an executor: one process with one sandbox.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Run {
    /// The executor's framework.
    pub framework: FrameworkId,
    /// The executor id.
    pub executor: ExecutorId,
    /// The container id, unique for each run.
    pub container: ContainerId,
}

impl Run {
    /// The key of the executor.
    pub fn key(&self) -> ExecutorKey {
        ExecutorKey { framework: self.framework.clone(), executor: self.executor.clone() }
    }
}

/// Description of an executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecutorSpec {
    /// The executor id. For the command executor, this is the task id.
    pub id: ExecutorId,
    /// `mesos.v1.ExecutorInfo`. Equal bytes mean the same executor.
    pub info: Bytes,
    /// The built-in command executor. It runs one task and is not reported to the masters.
    pub command: bool,
    /// Maximum time between SHUTDOWN and the end of the executor. Then the agent kills it.
    pub shutdown_grace: Millis,
}

/// A status update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// Identifies the update in its acknowledgement.
    pub uuid: UpdateUuid,
    /// The reported state.
    pub state: TaskState,
    /// The time at which the agent received or created the update.
    pub wall: WallMillis,
    /// The remaining fields of the status.
    pub body: Body,
}

/// Content of an update beside its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// An update from the executor: a complete `mesos.v1.TaskStatus`.
    Executor(Bytes),
    /// An update that the agent created. The shell builds the `TaskStatus`.
    Agent {
        /// The reason code.
        reason: Option<Reason>,
        /// The message text.
        message: Arc<str>,
    },
}

/// A change of the durable state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The cluster assigned this id to the agent. The agent must use the same id when it reconnects.
    Identity(AgentId),
    /// The highest accepted fence. With it, the agent refuses a stale leader also after a restart.
    Fence(FencingToken),
    /// Operations applied to the agent's resources. They stay valid while no leader is connected.
    Resources(ResourceFacts),
    /// A framework that has tasks or executors on this agent, as last received.
    Framework(FrameworkSpec),
    /// The framework was removed. After a restart, the agent continues to shut down its executors.
    FrameworkEnding(FrameworkId),
    /// The framework has no tasks or executors left.
    FrameworkEnded(FrameworkId),
    /// An executor run is about to start. After a restart, its process may or may not exist.
    Executor(Run, ExecutorSpec),
    /// An executor run has ended.
    ExecutorEnded(Run),
    /// A launch was accepted.
    Task(TaskRecord),
    /// A task that waited for the end of an earlier run was assigned to this run.
    Bound(TaskKey, ContainerId),
    /// An update was received or created.
    Update(TaskKey, Update),
    /// The oldest unacknowledged update of a task was acknowledged. A terminal update ends the launch.
    Acknowledged(TaskKey, UpdateUuid),
    /// An ended launch and its last acknowledged update (snapshots only).
    Finished(TaskKey, UpdateUuid),
    /// All launches up to this one have ended (snapshots only).
    Watermark(LaunchId),
}

/// Content of [`Record::Task`]. A new launch has the state STAGING and no acknowledged update. Snapshots contain later
/// states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskRecord {
    /// Identifies the launch.
    pub key: TaskKey,
    /// `mesos.v1.TaskInfo`; empty if the task was killed before its launch arrived.
    pub info: Bytes,
    /// The task's executor.
    pub executor: ExecutorSpec,
    /// The container of the executor run. `None` while the task waits for the end of an earlier run, or if it was never
    /// assigned to a run.
    pub container: Option<ContainerId>,
    /// The newest known state.
    pub state: TaskState,
    /// The last acknowledged update.
    pub acknowledged: Option<UpdateUuid>,
    /// Uuids of recently received updates, oldest first.
    pub recent: Vec<UpdateUuid>,
    /// The launch id of the first task in the task group; `None` if the task was launched alone.
    pub group: Option<LaunchId>,
}

/// The result of all operations on the agent's resources (reservations and volumes), at one position of the masters'
/// log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceFacts {
    /// The log position.
    pub version: ResourceVersion,
    /// The part of the agent's own resources that operations have converted.
    pub taken: Resources,
    /// The resources that replace `taken`.
    pub made: Resources,
    /// Destroyed volumes whose content may still exist. After a crash, the next start completes the removal.
    pub gone: Resources,
}
