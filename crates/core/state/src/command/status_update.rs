//! Status updates of tasks, and their acknowledgements.

use bytes::Bytes;
use mesarch_proto::{
    mesos::v1::TaskStatus,
    wire::{self, Value},
};
use mesarch_types::{AgentId, FrameworkId, LaunchId, Reason, Source, TaskId, TaskState, UpdateUuid, cbor};
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::json;

/// See [`Command::RecordUpdates`](super::Command::RecordUpdates).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct RecordUpdates {
    /// The agent that reports.
    #[n(0)]
    pub agent: AgentId,
    /// Status updates. Each one is checked independently.
    #[n(1)]
    pub updates: Vec<StatusUpdate>,
}

/// One status update of one task.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct StatusUpdate {
    /// Owner of the task.
    #[n(0)]
    pub framework: FrameworkId,
    /// Id of the task.
    #[n(1)]
    pub task: TaskId,
    /// Launch of the task that the update is about.
    #[n(2)]
    pub launch: LaunchId,
    /// Canonical encoding of the complete `mesos.v1.TaskStatus`, including its uuid. Empty if the status must
    /// wait at the agent (see [`State::must_wait`](crate::State::must_wait)). Only `latest` is then recorded.
    #[cbor(n(3), with = "cbor")]
    #[serde(serialize_with = "json::message::<TaskStatus, _>")]
    pub status: Bytes,
    /// State in this update.
    #[n(4)]
    pub state: TaskState,
    /// Newest state that the agent knows. May be newer than `state`.
    #[n(5)]
    pub latest: TaskState,
    /// Id of this update. Its acknowledgement carries the same id.
    #[n(6)]
    pub uuid: UpdateUuid,
    /// Component that created the update.
    #[n(7)]
    pub source: Source,
    /// Reason for the state, if there is one.
    #[n(8)]
    pub reason: Option<Reason>,
}

/// See [`Command::AcknowledgeUpdates`](super::Command::AcknowledgeUpdates).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct AcknowledgeUpdates {
    /// Acknowledgements. Each one is checked independently.
    #[n(0)]
    pub items: Vec<Acknowledgement>,
}

/// Acknowledgement of one status update by its framework.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct Acknowledgement {
    /// The framework that acknowledges.
    #[n(0)]
    pub framework: FrameworkId,
    /// Agent of the task, as named by the framework.
    #[n(1)]
    pub agent: AgentId,
    /// Id of the task.
    #[n(2)]
    pub task: TaskId,
    /// Id of the acknowledged update.
    #[n(3)]
    pub uuid: UpdateUuid,
}

/// See [`Command::AgentForgot`](super::Command::AgentForgot).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct AgentForgot {
    /// The agent that confirms.
    #[n(0)]
    pub agent: AgentId,
    /// Acknowledgements that the agent has stored. After the acknowledgement of a terminal update, the agent
    /// has forgotten the task.
    #[n(1)]
    pub acknowledged: Vec<(FrameworkId, TaskId, LaunchId, UpdateUuid)>,
    /// Removed frameworks that no longer run anything on the agent.
    #[n(2)]
    pub frameworks: Vec<FrameworkId>,
}

/// Field numbers of `mesos.v1.TaskStatus`.
const STATE: u32 = 2;
const REASON: u32 = 10;

impl StatusUpdate {
    /// Converts the states for a framework without the capability PARTITION_AWARE, which knows only the older
    /// ones.
    pub fn for_partition_unaware(mut self) -> Self {
        self.latest = self.latest.for_partition_unaware();
        if self.state != self.state.for_partition_unaware() {
            self.set_state(self.state.for_partition_unaware());
        }
        self
    }

    /// Replaces the state of the update.
    pub(crate) fn set_state(&mut self, state: TaskState) {
        self.state = state;
        self.edit(STATE, state as u64);
    }

    /// Replaces the reason of the update.
    pub(crate) fn set_reason(&mut self, reason: Reason) {
        self.reason = Some(reason);
        self.edit(REASON, reason as u64);
    }

    /// Edits the encoded message instead of decoding it: a later version may have added fields.
    fn edit(&mut self, field: u32, value: u64) {
        if let Some(status) = wire::with(&self.status, field, Value::Varint(value)) {
            self.status = status.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::TaskStatus;
    use mesarch_types::{LaunchId, Source, UpdateUuid};
    use prost::Message;

    use super::*;

    #[test]
    fn detailed_states_become_task_lost() {
        let update = |state: TaskState| StatusUpdate {
            framework: "f".into(),
            task: "t".into(),
            launch: LaunchId::default(),
            status: TaskStatus { state: state as i32, ..Default::default() }.encode_to_vec().into(),
            state,
            latest: state,
            uuid: UpdateUuid([1; 16]),
            source: Source::Agent,
            reason: None,
        };
        for (state, expect) in [
            (TaskState::Gone, TaskState::Lost),
            (TaskState::Dropped, TaskState::Lost),
            (TaskState::Failed, TaskState::Failed),
        ] {
            assert_eq!(update(state).for_partition_unaware(), update(expect));
        }
    }
}
