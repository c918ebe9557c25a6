//! Inputs of the agent's state machine.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::{
    AgentId, ExecutorId, FencingToken, FrameworkId, LaunchId, Millis, Reason, Resources, TaskId, TaskKey,
    TaskState, UpdateUuid, WallMillis, cbor,
};
use minicbor::{Decode, Encode};

use crate::{ExecutorKey, ExecutorSpec, ResourceFacts, Run};

/// The time of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time of the agent. Only differences are meaningful.
    pub mono: Millis,
    /// Wall-clock time, for the timestamps of updates that the agent creates.
    pub wall: WallMillis,
}

/// An event that the agent must handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A link to a master has opened and replaces all older links. The agent answers with
    /// [`ToMaster::Hello`](crate::ToMaster).
    LinkOpened {
        /// Number of the link. The shell assigns increasing numbers.
        link: u64,
    },
    /// The operator shuts the agent down, with all its tasks.
    Shutdown(Shutdown),
    /// A link has closed.
    LinkClosed {
        /// Number of the link. The event is ignored if a newer link exists.
        link: u64,
    },
    /// A message from the leader has arrived.
    Master {
        /// Number of the link. Messages on older links are ignored.
        link: u64,
        /// The fence of the leader that sent the message.
        fence: FencingToken,
        /// Index of the last log entry that the leader had applied; 0 if it does not say so.
        index: u64,
        /// The message.
        message: MasterMessage,
    },
    /// An executor run could not be started, because its sandbox, its files or its process failed.
    LaunchFailed {
        /// The executor run.
        run: Run,
        /// The error message for the framework.
        message: Arc<str>,
    },
    /// A launch was not sent to its executor, because the resources of its tasks are not usable or a task was
    /// killed before they were. Other tasks of the executor continue.
    LaunchAbandoned {
        /// The executor run.
        run: Run,
        /// The tasks of the launch.
        tasks: Vec<TaskId>,
        /// The error message for the framework.
        message: Arc<str>,
    },
    /// An executor has opened its event stream.
    ExecutorSubscribed {
        /// The executor run.
        run: Run,
        /// Tasks and updates that the executor repeats.
        resume: Resume,
    },
    /// The event stream of an executor has closed. The process may still run.
    ExecutorStreamClosed {
        /// The executor run.
        run: Run,
    },
    /// An executor reports a task state.
    ExecutorUpdate {
        /// The executor run.
        run: Run,
        /// The update.
        update: ExecutorUpdate,
    },
    /// An executor sends a message to its scheduler.
    ExecutorMessage {
        /// The sender.
        executor: ExecutorKey,
        /// Opaque content.
        data: Bytes,
    },
    /// An executor run uses more of a resource than it may. The run is killed if it is still running.
    LimitExceeded {
        /// The executor run.
        run: Run,
        /// Names the resource.
        reason: Reason,
        /// The limit and the use, as text.
        message: Arc<str>,
    },
    /// A previous agent process has stored an executor run but did not start its process. Nothing can start
    /// it any more, so its tasks get a new run.
    ExecutorNeverStarted {
        /// The executor run.
        run: Run,
    },
    /// An executor run has ended, because the machine has rebooted since its start.
    ExecutorEndedByReboot {
        /// The executor run.
        run: Run,
    },
    /// All processes in the session of an executor run have ended.
    ExecutorExited {
        /// The executor run.
        run: Run,
        /// Raw wait status, or −1 if unknown.
        status: i32,
    },
    /// The content of these destroyed volumes does not exist any more.
    VolumesWiped(Resources),
    /// The time returned by [`Agent::next_wake`](crate::Agent::next_wake) has been reached.
    Timer,
}

/// Tasks and updates that an executor lists when it subscribes again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resume {
    /// Tasks that the executor has received and for which no update is acknowledged.
    pub tasks: Vec<TaskId>,
    /// Updates that are not acknowledged, in order.
    pub updates: Vec<ExecutorUpdate>,
}

/// A status update from an executor. The shell has filled in the missing fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecutorUpdate {
    /// The task. The update applies to its newest launch.
    pub task: TaskId,
    /// Identifies the update. Chosen by the executor.
    pub uuid: UpdateUuid,
    /// The reported state.
    pub state: TaskState,
    /// The complete `mesos.v1.TaskStatus`.
    pub status: Bytes,
}

/// A message from the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MasterMessage {
    /// The leader has attached the agent under this id. Launches and updates can now be sent.
    Attached(AgentId),
    /// The digests differ, so the agent must send its inventory.
    InventoryRequest,
    /// The current set of operations on the agent's resources.
    Resources(ResourceFacts),
    /// Launches a task.
    RunTask(Box<RunTask>),
    /// Launches all tasks of a group, or none.
    RunTaskGroup(RunTaskGroup),
    /// Kills a task.
    KillTask {
        /// Identifies the launch.
        key: TaskKey,
        /// `mesos.v1.KillPolicy`; empty if there is none.
        policy: Bytes,
        /// The grace period in `policy`, if it has one.
        grace: Option<Millis>,
    },
    /// Ends a task and its executor to make room for regular work.
    PreemptTask {
        /// Identifies the launch.
        key: TaskKey,
        /// The message of the task's last status.
        message: Arc<str>,
    },
    /// Ends an executor and its tasks to make room for regular work.
    PreemptExecutor {
        /// The executor.
        executor: ExecutorKey,
        /// The message of the last status of its tasks.
        message: Arc<str>,
    },
    /// The masters have committed a framework's acknowledgement.
    Acknowledged {
        /// Identifies the launch.
        key: TaskKey,
        /// The acknowledged update.
        uuid: UpdateUuid,
    },
    /// Shuts an executor down.
    ShutdownExecutor(ExecutorKey),
    /// Ends all tasks and executors of a removed framework.
    ShutdownFramework(FrameworkId),
    /// Shuts the agent down, because the masters no longer accept it.
    Shutdown(Shutdown),
    /// A message from a scheduler to an executor. It is dropped if the executor is not subscribed.
    Message {
        /// The receiver.
        executor: ExecutorKey,
        /// Opaque content.
        data: Bytes,
    },
    /// The masters have stored the end of an executor, so the agent need not report it again.
    ExecutorExitNoted {
        /// The executor.
        executor: ExecutorKey,
        /// The value from the report. The confirmation does not apply to the end of a later run.
        newest: LaunchId,
    },
}

/// The facts about a framework that the agent needs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FrameworkSpec {
    /// The framework's id.
    #[n(0)]
    pub id: FrameworkId,
    /// `mesos.v1.FrameworkInfo`, including the id.
    #[cbor(n(1), with = "cbor")]
    pub info: Bytes,
    /// The framework's executors continue to run when the agent restarts.
    #[n(2)]
    pub checkpoint: bool,
}

/// A task to launch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunTask {
    /// Identifies the launch.
    pub key: TaskKey,
    /// `mesos.v1.TaskInfo`.
    pub info: Bytes,
    /// The task's framework.
    pub framework: FrameworkSpec,
    /// The task's executor.
    pub executor: ExecutorSpec,
    /// The task's resources, without those of its executor.
    pub resources: Resources,
    /// Resources of the task and its executor that exist only because of an operation (reservations and
    /// volumes), without allocation info.
    pub converted: Resources,
    /// The reason why this agent cannot run the task, for example a missing feature. The agent reports it in
    /// a TASK_FAILED.
    pub refused: Option<Arc<str>>,
    /// The reason why this agent cannot start any task at the moment, for example a full disk. The agent
    /// reports it in a TASK_DROPPED.
    pub unavailable: Option<Arc<str>>,
}

/// A task group: tasks that one executor runs together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunTaskGroup {
    /// The tasks that the masters still know, in launch order.
    pub tasks: Vec<RunTask>,
    /// Number of tasks at the launch. If fewer arrive, the group is not started.
    pub size: usize,
}

impl ExecutorKey {
    /// Creates the key of `executor` of `framework`.
    pub fn new(framework: &FrameworkId, executor: &ExecutorId) -> Self {
        Self { framework: framework.clone(), executor: executor.clone() }
    }
}

/// The cause for which an agent ends all tasks and exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shutdown {
    /// The reason, for the log.
    pub reason: Arc<str>,
    /// True if the masters never accept the agent again.
    pub is_gone: bool,
}

impl MasterMessage {
    /// Returns true if the message starts or stops work, or changes the agent's resources.
    pub(crate) fn is_order(&self) -> bool {
        match self {
            Self::Resources(_)
            | Self::RunTask(_)
            | Self::RunTaskGroup(_)
            | Self::KillTask { .. }
            | Self::PreemptTask { .. }
            | Self::PreemptExecutor { .. }
            | Self::ShutdownExecutor(_)
            | Self::ShutdownFramework(_) => true,
            // The leader also sends a shutdown on a link that it refuses.
            Self::Shutdown(_)
            | Self::Attached(_)
            | Self::InventoryRequest
            | Self::Acknowledged { .. }
            | Self::Message { .. }
            | Self::ExecutorExitNoted { .. } => false,
        }
    }
}
