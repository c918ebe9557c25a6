//! Removes frameworks, and explains why they get no offers.

use std::time::Duration;

use mesarch_leader_core::Why;
use mesarch_state::{Command, command::Teardown};
use mesarch_types::{AgentId, FrameworkId};
use tokio::sync::oneshot;

use super::{ApiError, Operator};
use crate::{leader::LeaderInput, security::authorization::check_may_explain};

/// Maximum time that a request waits for the leader's explanation.
const EXPLANATION_WAIT: Duration = Duration::from_secs(10);

impl Operator<'_> {
    /// Removes a framework and kills all its tasks.
    pub(crate) async fn teardown(&self, framework: FrameworkId) -> Result<(), ApiError> {
        self.commit(Command::Teardown(Teardown { framework })).await.map(drop)
    }

    /// Explains why a framework has no offer of an agent, or of any agent.
    pub(crate) async fn explain(
        &self,
        framework: FrameworkId,
        agent: Option<AgentId>,
    ) -> Result<Vec<Why>, ApiError> {
        check_may_explain(&self.context.caller)?;
        let _place = self.server.reads.try_acquire().map_err(|_| ApiError::TooManyReads)?;
        if self.server.newest().state.framework(&framework).is_none() {
            return Err(ApiError::NotFound(format!("framework: there is no {framework}")));
        }
        let (answer, why) = oneshot::channel();
        self.leader.send(LeaderInput::Explain { framework, agent, answer }).await;
        match tokio::time::timeout(EXPLANATION_WAIT, why).await {
            Ok(Ok(why)) => Ok(why),
            Ok(Err(_)) => Err(ApiError::Unavailable("this master does not lead any more".to_owned())),
            Err(_) => Err(ApiError::Late("the leader did not answer in time; try again".to_owned())),
        }
    }
}
