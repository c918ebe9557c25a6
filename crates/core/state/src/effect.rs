//! Effects: work for the leader after an entry is applied. Followers ignore them.
//!
//! An effect only names its entities. The leader looks them up in the newest state and skips effects that no
//! longer apply. Effects may be carried out twice. If a leader dies before it has carried out an effect,
//! [`open_work`](crate::open_work) lists the effect again for the next leader. The few effects that may be
//! lost say so in their documentation.
//!
//! A promised event that a client could miss stays in the state until it is *delivered*: its connection has
//! taken the event out of its queue and asked for the next one, and this is committed. Until then, RESCIND,
//! FAILURE and updates without uuid are sent again on the next stream, so they may arrive twice after a
//! failover. Data in the buffers of a broken connection is lost. Updates with a uuid are repeated until they
//! are acknowledged; for the others, the scheduler has to reconcile.

use mesarch_types::{
    AgentId, Epoch, FrameworkId, LaunchId, OfferId, OperationId, StreamId, TaskId, UpdateUuid,
};

use crate::command::{ExecutorKey, OutboxPosition};

/// Message of the ERROR event on a stream that a newer subscription has replaced. Clients compare this text.
pub const FAILED_OVER: &str = "Framework failed over";

/// One task for the leader.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Effect {
    /// Sends an outstanding offer to its framework.
    SendOffer {
        /// Recipient of the offer.
        framework: FrameworkId,
        /// Id of the offer.
        offer: OfferId,
    },
    /// Sends an outstanding inverse offer to its framework.
    SendInverseOffer {
        /// Recipient of the inverse offer.
        framework: FrameworkId,
        /// Agent that the framework is asked to leave.
        agent: AgentId,
    },
    /// Sends a task's unacknowledged update to its framework.
    SendUpdate {
        /// Owner of the task.
        framework: FrameworkId,
        /// Id of the task.
        task: TaskId,
        /// Id of the update.
        uuid: UpdateUuid,
    },
    /// Sends an item of a framework's outbox: an update without uuid, a RESCIND or a FAILURE.
    SendOutbox {
        /// Owner of the outbox.
        framework: FrameworkId,
        /// Position of the item.
        position: OutboxPosition,
    },
    /// Sends the final status of an operation to its framework.
    SendOperation {
        /// Owner of the operation.
        framework: FrameworkId,
        /// Id of the operation.
        operation: OperationId,
        /// Id of the status. Distinguishes operations that use the same id one after the other.
        uuid: UpdateUuid,
    },
    /// Closes a stream that has been replaced or whose framework was removed. May be lost, because the stream
    /// ends with its leader.
    CloseStream {
        /// Owner of the stream.
        framework: FrameworkId,
        /// Id of the stream.
        stream: StreamId,
        /// Log position of the subscription.
        epoch: Epoch,
        /// Message of the final ERROR event; `None` closes the stream without one.
        error: Option<&'static str>,
    },
    /// Sends an agent its converted resources. The agent stores them before anything that depends on them.
    /// The message contains the newest version at the time of sending.
    SendResources {
        /// Recipient of the message.
        agent: AgentId,
    },
    /// Sends a task in state STAGING to its agent.
    RunTask {
        /// Agent that runs the task.
        agent: AgentId,
        /// Owner of the task.
        framework: FrameworkId,
        /// Id of the task.
        task: TaskId,
        /// Launch of the task.
        launch: LaunchId,
    },
    /// Sends the tasks of a group to their agent in one message.
    RunTaskGroup {
        /// Agent that runs the group.
        agent: AgentId,
        /// Launch of the group's first task, which identifies the group.
        launch: LaunchId,
    },
    /// Asks the agent to kill a task. May be lost only for a launch that is not in the task table. The agent
    /// reports such a launch again in its next update or inventory.
    KillTask {
        /// Agent that runs the task.
        agent: AgentId,
        /// Owner of the task.
        framework: FrameworkId,
        /// Id of the task.
        task: TaskId,
        /// Launch of the task.
        launch: LaunchId,
    },
    /// Sends the acknowledgement of an update to the agent. May be lost only if it answers a repeated or
    /// unknown update. The agent repeats such an update until it receives the acknowledgement.
    SendAcknowledgement {
        /// Agent that sent the update.
        agent: AgentId,
        /// Owner of the task.
        framework: FrameworkId,
        /// Id of the task.
        task: TaskId,
        /// Launch of the task.
        launch: LaunchId,
        /// Id of the acknowledged update.
        uuid: UpdateUuid,
    },
    /// Asks the agent to shut down an executor.
    ShutdownExecutor(ExecutorKey),
    /// Asks the agent to shut down everything of a removed framework.
    ShutdownFramework {
        /// Agent that runs the framework's tasks.
        agent: AgentId,
        /// The removed framework.
        framework: FrameworkId,
    },
}

impl Effect {
    /// The agent that receives the message; `None` if a framework receives it.
    pub fn agent(&self) -> Option<&AgentId> {
        match self {
            Self::SendResources { agent }
            | Self::RunTask { agent, .. }
            | Self::RunTaskGroup { agent, .. }
            | Self::KillTask { agent, .. }
            | Self::SendAcknowledgement { agent, .. }
            | Self::ShutdownFramework { agent, .. } => Some(agent),
            Self::ShutdownExecutor(key) => Some(&key.agent),
            Self::SendOffer { .. }
            | Self::SendInverseOffer { .. }
            | Self::SendUpdate { .. }
            | Self::SendOutbox { .. }
            | Self::SendOperation { .. }
            | Self::CloseStream { .. } => None,
        }
    }
}
