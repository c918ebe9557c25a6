//! The records that make up the agent's durable state, and the types they contain.
//!
//! The checkpoint stores them in the format of [`cbor`], whose rules for changes apply.

use std::sync::Arc;

use bytes::Bytes;

use mesarch_types::{
    AgentId, ContainerId, ExecutorId, FencingToken, FrameworkId, LaunchId, LogPosition, Millis, Reason,
    ResourceVersion, Resources, TaskKey, TaskState, UpdateUuid, WallMillis, cbor,
};
use minicbor::{Decode, Encode};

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
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Run {
    /// The executor's framework.
    #[n(0)]
    pub framework: FrameworkId,
    /// The executor id.
    #[n(1)]
    pub executor: ExecutorId,
    /// The container id, unique for each run.
    #[n(2)]
    pub container: ContainerId,
}

impl Run {
    /// The key of the executor.
    pub fn key(&self) -> ExecutorKey {
        ExecutorKey { framework: self.framework.clone(), executor: self.executor.clone() }
    }
}

/// Description of an executor.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExecutorSpec {
    /// The executor id. For the command executor, this is the task id.
    #[n(0)]
    pub id: ExecutorId,
    /// `mesos.v1.ExecutorInfo`. Equal bytes mean the same executor.
    #[cbor(n(1), with = "cbor")]
    pub info: Bytes,
    /// The built-in command executor. It runs one task and is not reported to the masters.
    #[n(2)]
    pub command: bool,
    /// Maximum time between SHUTDOWN and the end of the executor. Then the agent kills it.
    #[n(3)]
    pub shutdown_grace: Millis,
    /// The executor's own resources. Empty for the command executor.
    #[n(4)]
    pub resources: Resources,
    /// True if the executor and its tasks run in a preemptible role.
    #[n(5)]
    pub is_preemptible: bool,
}

/// The preemption of an executor run.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Preemption {
    /// The message of the last status of the run's tasks.
    #[cbor(n(0), with = "cbor")]
    pub message: Arc<str>,
    /// The start of the grace period, which a restart of the agent must not extend.
    #[n(1)]
    pub since: WallMillis,
}

/// A status update.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Update {
    /// Identifies the update in its acknowledgement.
    #[n(0)]
    pub uuid: UpdateUuid,
    /// The reported state.
    #[n(1)]
    pub state: TaskState,
    /// The time at which the agent received or created the update.
    #[n(2)]
    pub wall: WallMillis,
    /// The remaining fields of the status.
    #[n(3)]
    pub body: Body,
}

/// Content of an update beside its state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Body {
    /// An update from the executor: a complete `mesos.v1.TaskStatus`.
    #[n(0)]
    Executor(#[cbor(n(0), with = "cbor")] Bytes),
    /// An update that the agent created. The shell builds the `TaskStatus`.
    #[n(1)]
    Agent {
        /// The reason code.
        #[n(0)]
        reason: Option<Reason>,
        /// The message text.
        #[cbor(n(1), with = "cbor")]
        message: Arc<str>,
    },
}

/// A change of the durable state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Record {
    /// The cluster assigned this id to the agent. The agent must use the same id when it reconnects.
    #[n(0)]
    Identity(#[n(0)] AgentId),
    /// The highest accepted fence. With it, the agent refuses a stale leader also after a restart.
    #[n(1)]
    Fence(#[n(0)] FencingToken),
    /// Operations applied to the agent's resources. They stay valid while no leader is connected.
    #[n(2)]
    Resources(#[n(0)] ResourceFacts),
    /// A framework that has tasks or executors on this agent, as last received.
    #[n(3)]
    Framework(#[n(0)] FrameworkSpec),
    /// The framework was removed. After a restart, the agent continues to shut down its executors.
    #[n(4)]
    FrameworkEnding(#[n(0)] FrameworkId),
    /// The framework has no tasks or executors left.
    #[n(5)]
    FrameworkEnded(#[n(0)] FrameworkId),
    /// An executor run is about to start. After a restart, its process may or may not exist.
    #[n(6)]
    Executor(#[n(0)] Run, #[n(1)] ExecutorSpec),
    /// An executor run has ended.
    #[n(7)]
    ExecutorEnded(#[n(0)] Run),
    /// A launch was accepted. A launch that awaits room is stored again when it has found room.
    #[n(8)]
    Task(#[n(0)] TaskRecord),
    /// A task that waited for the end of an earlier run was assigned to this run.
    #[n(9)]
    Bound(#[n(0)] TaskKey, #[n(1)] ContainerId),
    /// An update was received or created.
    #[n(10)]
    Update(#[n(0)] TaskKey, #[n(1)] Update),
    /// The oldest unacknowledged update of a task was acknowledged. A terminal update ends the launch.
    #[n(11)]
    Acknowledged(#[n(0)] TaskKey, #[n(1)] UpdateUuid),
    /// An ended launch and its last acknowledged update (snapshots only).
    #[n(12)]
    Finished(#[n(0)] TaskKey, #[n(1)] UpdateUuid),
    /// All launches up to this one have ended (snapshots only).
    #[n(13)]
    Watermark(#[n(0)] LaunchId),
    /// An executor run must end to make room for regular work.
    #[n(14)]
    Preempted(#[n(0)] Run, #[n(1)] Preemption),
    /// The agent has followed an order that a leader sent after this entry. It exists from feature level 2
    /// on.
    #[n(15)]
    Obeyed(#[n(0)] LogPosition),
}

/// Content of [`Record::Task`]. A new launch has the state STAGING and no acknowledged update. Snapshots
/// contain later states.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskRecord {
    /// Identifies the launch.
    #[n(0)]
    pub key: TaskKey,
    /// `mesos.v1.TaskInfo`; empty if the task was killed before its launch arrived.
    #[cbor(n(1), with = "cbor")]
    pub info: Bytes,
    /// The task's executor.
    #[n(2)]
    pub executor: ExecutorSpec,
    /// The container of the executor run. `None` while the task waits for the end of an earlier run, or if it
    /// was never assigned to a run.
    #[n(3)]
    pub container: Option<ContainerId>,
    /// The newest known state.
    #[n(4)]
    pub state: TaskState,
    /// The last acknowledged update.
    #[n(5)]
    pub acknowledged: Option<UpdateUuid>,
    /// Uuids of recently received updates, oldest first.
    #[n(6)]
    pub recent: Vec<UpdateUuid>,
    /// The launch id of the first task in the task group; `None` if the task was launched alone.
    #[n(7)]
    pub group: Option<LaunchId>,
    /// The task's resources, without those of its executor.
    #[n(8)]
    pub resources: Resources,
    /// True if the task has not started because it does not fit beside preemptible work.
    #[n(9)]
    pub awaits_room: bool,
}

/// The result of all operations on the agent's resources (reservations and volumes), at one position of the
/// masters' log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResourceFacts {
    /// The log position.
    #[n(0)]
    pub version: ResourceVersion,
    /// The part of the agent's own resources that operations have converted.
    #[n(1)]
    pub taken: Resources,
    /// The resources that replace `taken`.
    #[n(2)]
    pub made: Resources,
    /// Destroyed volumes whose content may still exist. After a crash, the next start completes the removal.
    #[n(3)]
    pub gone: Resources,
}
