//! Converts ids to messages.

use mesarch_proto::mesos::v1;
use mesarch_types::{AgentId, ExecutorId, FrameworkId};

/// Converts the id of an agent.
pub fn agent_id(id: &AgentId) -> v1::AgentId {
    v1::AgentId { value: id.to_string() }
}

/// Converts the id of an executor.
pub fn executor_id(id: &ExecutorId) -> v1::ExecutorId {
    v1::ExecutorId { value: id.to_string() }
}

/// Converts the id of a framework.
pub fn framework_id(id: &FrameworkId) -> v1::FrameworkId {
    v1::FrameworkId { value: id.to_string() }
}
