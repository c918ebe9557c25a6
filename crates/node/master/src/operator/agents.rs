//! Takes agents out of service and back.

use mesarch_state::{
    Command,
    command::{DeactivateAgent, DrainAgent, MarkAgentGone, ReactivateAgent},
    outcome::OperatorError,
};
use mesarch_types::AgentId;

use super::{ApiError, Operator};

impl Operator<'_> {
    /// Starts to drain an agent. Does not wait until the agent is drained.
    pub(crate) async fn drain_agent(&self, request: DrainAgent) -> Result<(), ApiError> {
        self.commit(Command::DrainAgent(request)).await.map(drop)
    }

    /// Stops offering the resources of an agent.
    pub(crate) async fn deactivate_agent(&self, agent: AgentId) -> Result<(), ApiError> {
        self.commit(Command::DeactivateAgent(DeactivateAgent { agent })).await.map(drop)
    }

    /// Resumes offering the resources of an agent.
    pub(crate) async fn reactivate_agent(&self, agent: AgentId) -> Result<(), ApiError> {
        self.commit(Command::ReactivateAgent(ReactivateAgent { agent })).await.map(drop)
    }

    /// Marks an agent as gone forever, with all its tasks. An unknown agent is not found, as in Mesos.
    pub(crate) async fn mark_agent_gone(&self, agent: AgentId) -> Result<(), ApiError> {
        match self.commit(Command::MarkAgentGone(MarkAgentGone { agent })).await {
            Err(error @ ApiError::FailedPrecondition(OperatorError::UnknownAgent(_))) => {
                Err(ApiError::NotFound(error.to_string()))
            }
            result => result.map(drop),
        }
    }
}
