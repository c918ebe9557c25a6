//! Takes agents out of service and back.

use mesarch_state::{
    Command,
    command::{DeactivateAgent, DrainAgent, MarkAgentGone, ReactivateAgent},
    model::stack::AbandonedWriter,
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
    /// `allow` names the shared data that does not wait for the end of its writer there.
    pub(crate) async fn mark_agent_gone(&self, agent: AgentId, allow: &[String]) -> Result<(), ApiError> {
        // Only the names that free data reach the log. There are none before feature level 2.
        let writers = self.server.newest().state.writers_on(&agent, self.server.clock.now());
        let names = writers.iter().map(AbandonedWriter::consent_name);
        let allow = names.filter(|name| allow.contains(name)).collect();

        match self.commit(Command::MarkAgentGone(MarkAgentGone { agent, allow })).await {
            Err(error @ ApiError::FailedPrecondition(OperatorError::UnknownAgent(_))) => {
                Err(ApiError::NotFound(error.to_string()))
            }
            result => result.map(drop),
        }
    }
}
