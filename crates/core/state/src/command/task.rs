//! Launches of tasks, and commands that end tasks and executors.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_proto::mesos::v1::{ExecutorInfo, KillPolicy, TaskInfo};
use mesarch_types::{AgentId, ExecutorId, FrameworkId, LaunchId, Resources, TaskId, cbor};
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::json;

/// Launch of one task by an ACCEPT.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct Launch {
    /// Agent that the framework names for the task (`TaskInfo.agent_id`). Status updates that reject the task
    /// name this agent. `None` stands for the agent of the offers.
    #[n(0)]
    pub agent: Option<AgentId>,
    /// For a task of a group: index of the group's first task in the ACCEPT. The launches of a group are
    /// consecutive.
    #[n(1)]
    pub group: Option<u32>,
    /// The validated task.
    #[n(2)]
    pub task: ValidatedTask,
}

/// Result of the validation of a task. The master validates tasks before it proposes the command.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
#[serde(untagged)]
pub enum ValidatedTask {
    /// The task is valid.
    #[n(0)]
    Valid(#[n(0)] TaskSpec),
    /// The task is invalid. The framework receives TASK_ERROR for it.
    #[n(1)]
    Invalid {
        /// Id of the task.
        #[n(0)]
        task: TaskId,
        /// Reason, as shown to the framework.
        #[cbor(n(1), with = "cbor")]
        message: Arc<str>,
    },
    /// The ACLs do not allow the task. The framework receives TASK_ERROR for it.
    #[n(2)]
    Unauthorized {
        /// Id of the task.
        #[n(0)]
        task: TaskId,
        /// Reason, as shown to the framework.
        #[cbor(n(1), with = "cbor")]
        message: Arc<str>,
    },
}

impl Launch {
    /// The task id that the framework chose.
    pub fn task_id(&self) -> &TaskId {
        match &self.task {
            ValidatedTask::Valid(spec) => &spec.id,
            ValidatedTask::Invalid { task, .. } | ValidatedTask::Unauthorized { task, .. } => task,
        }
    }
}

/// Description of a task.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct TaskSpec {
    /// Id of the task.
    #[n(0)]
    pub id: TaskId,
    /// Canonical encoding of `mesos.v1.TaskInfo`. An instance of a stack has its
    /// [instructions](mesarch_proto::instructions::Instructions::of_task) beside it.
    #[cbor(n(1), with = "cbor")]
    #[serde(serialize_with = "json::message::<TaskInfo, _>")]
    pub info: Bytes,
    /// Resources of the task without those of its executor, allocated to the role.
    #[n(2)]
    pub resources: Resources,
    /// Executor of the task. `None` selects the agent's built-in command executor, whose resources are not
    /// accounted.
    #[n(3)]
    pub executor: Option<ExecutorSpec>,
}

/// Description of an executor.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct ExecutorSpec {
    /// Id of the executor.
    #[n(0)]
    pub id: ExecutorId,
    /// Canonical encoding of `mesos.v1.ExecutorInfo`. Equal bytes mean the same executor.
    #[cbor(n(1), with = "cbor")]
    #[serde(serialize_with = "json::message::<ExecutorInfo, _>")]
    pub info: Bytes,
    /// Resources of the executor itself, used as long as it runs.
    #[n(2)]
    pub resources: Resources,
}

/// See [`Command::RequestKill`](super::Command::RequestKill).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct RequestKill {
    /// Owner of the task.
    #[n(0)]
    pub framework: FrameworkId,
    /// Id of the task.
    #[n(1)]
    pub task: TaskId,
    /// Agent of the task, if the framework names one. If it is wrong, the command has no effect.
    #[n(2)]
    pub agent: Option<AgentId>,
    /// Canonical encoding of `mesos.v1.KillPolicy`, if the framework sent one.
    #[cbor(n(3), with = "cbor")]
    #[serde(serialize_with = "json::optional_message::<KillPolicy, _>")]
    pub policy: Option<Bytes>,
}

/// See [`Command::KillTasks`](super::Command::KillTasks).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct KillTasks {
    /// Owner of the tasks.
    #[n(0)]
    pub framework: FrameworkId,
    /// The tasks. If a launch is named, another task with the same id is not killed.
    #[n(1)]
    pub tasks: Vec<(TaskId, Option<LaunchId>)>,
    /// Canonical encoding of `mesos.v1.KillPolicy`, if the operator has chosen a grace period.
    #[cbor(n(2), with = "cbor")]
    #[serde(serialize_with = "json::optional_message::<KillPolicy, _>")]
    pub policy: Option<Bytes>,
}

/// Identifies an executor: its framework, its agent and its id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct ExecutorKey {
    /// Owner of the executor.
    #[n(0)]
    pub framework: FrameworkId,
    /// Agent on which the executor runs.
    #[n(1)]
    pub agent: AgentId,
    /// Id of the executor.
    #[n(2)]
    pub executor: ExecutorId,
}

/// See [`Command::ExecutorExited`](super::Command::ExecutorExited).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct ExecutorExited {
    /// The executor that exited.
    #[n(0)]
    pub executor: ExecutorKey,
    /// The newest launch that the agent had received when the executor exited. Launches reach an agent in
    /// order, so a newer launch starts the executor again. In that case the executor stays in the state. If
    /// it is `None`, the exit always counts.
    #[n(1)]
    pub newest: Option<LaunchId>,
    /// Wait status of the executor's process; −1 if unknown.
    #[n(2)]
    pub status: i32,
}
