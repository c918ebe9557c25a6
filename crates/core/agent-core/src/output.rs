//! Outputs of the agent's state machine. The shell performs them in order, each after the records before it
//! are on disk.

use bytes::Bytes;
use mesarch_types::{
    FrameworkId, LaunchId, ResourceVersion, Resources, TaskId, TaskKey, TaskState, UpdateUuid,
};

use crate::{ExecutorKey, ExecutorSpec, Hello, Inventory, Record, Run, Update};

/// An action for the shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Append a record to the checkpoint and sync it before any later output is performed.
    Persist(Record),
    /// Create and remove volumes on disk as the stored resources require.
    ///
    /// The output is repeated after every restart. Volumes that exist already keep their content.
    Volumes {
        /// Resources that must exist. Only the volumes among them matter here.
        made: Resources,
        /// Volumes to remove, including their content.
        gone: Resources,
    },
    /// Create a sandbox and start the executor's process.
    StartExecutor(Box<StartExecutor>),
    /// Write to the executor's event stream, if it has one.
    ToExecutor(Run, ExecutorEvent),
    /// Send SIGKILL to the whole session of the run. The shell reports its end as
    /// [`Input::ExecutorExited`](crate::Input).
    KillExecutor(Run),
    /// Send a message on the newest link.
    ToMaster(ToMaster),
    /// Close a link.
    CloseLink {
        /// Number of the link.
        link: u64,
        /// The reason, for the log.
        why: LinkRefusal,
    },
}

/// The data needed to start an executor run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartExecutor {
    /// The new run.
    pub run: Run,
    /// The executor to start.
    pub executor: ExecutorSpec,
    /// `mesos.v1.FrameworkInfo`, including the id.
    pub framework_info: Bytes,
    /// The executor continues to run when the agent restarts.
    pub checkpoint: bool,
}

/// An event for an executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecutorEvent {
    /// The first event of a stream.
    Subscribed,
    /// Launches a task: `mesos.v1.TaskInfo`.
    Launch(Bytes),
    /// Launches a task group: one `mesos.v1.TaskInfo` per task.
    LaunchGroup(Vec<Bytes>),
    /// Kills a task. The bytes are a `mesos.v1.KillPolicy`, empty if there is none.
    Kill(TaskId, Bytes),
    /// The agent has stored the update, so the executor may forget it.
    Acknowledged(TaskId, UpdateUuid),
    /// A message from the scheduler.
    Message(Bytes),
    /// Asks the executor to end all tasks and exit.
    Shutdown,
}

/// A message to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToMaster {
    /// The first message of a link: Register if the agent has no id yet, otherwise Attach.
    Hello(Box<Hello>),
    /// The answer to an inventory request.
    Inventory(Inventory),
    /// The agent has stored the resource changes of this version and has updated its volumes.
    ResourcesStored(ResourceVersion),
    /// The oldest unacknowledged update of a task.
    Update {
        /// Identifies the launch.
        key: TaskKey,
        /// The update.
        update: Update,
        /// The newest known state.
        latest: TaskState,
        /// The executor run of the task, for the container status.
        run: Option<Run>,
    },
    /// The agent has stored an acknowledgement.
    Forgot {
        /// Identifies the launch.
        key: TaskKey,
        /// The acknowledged update.
        uuid: UpdateUuid,
    },
    /// The agent has no tasks or executors of this framework left.
    ForgotFramework(FrameworkId),
    /// A framework's executor has ended, or its launches were rejected, and no run of it exists or is
    /// planned. The agent repeats the message until the masters confirm it.
    ExecutorExited {
        /// The executor.
        executor: ExecutorKey,
        /// The newest launch, of any framework, that the agent had accepted at that time. Later launches
        /// start another run.
        newest: LaunchId,
        /// Raw wait status, or −1 if unknown.
        status: i32,
    },
    /// A message to a scheduler.
    Message {
        /// The executor that sent the message.
        executor: ExecutorKey,
        /// Opaque content.
        data: Bytes,
    },
}

/// Reason for closing a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkRefusal {
    /// The agent has already accepted a newer leader.
    #[error("the leader's fence is lower than the highest accepted one")]
    StaleLeader,
    /// The masters belong to another cluster than the one that assigned the agent's id.
    #[error("the masters belong to another cluster")]
    OtherCluster,
    /// The leader uses another id for the agent than the stored one.
    #[error("the leader assigned an agent id that differs from the stored one")]
    OtherAgent,
    /// Tasks of the link's inventory have ended without updates.
    #[error("tasks of an interrupted shutdown have ended, which the next link reports")]
    OutdatedInventory,
}
