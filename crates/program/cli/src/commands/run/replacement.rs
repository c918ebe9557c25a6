//! Notices that the machine of an unreachable task was installed again. Its agent then never returns, and the
//! masters send no further update.

use std::time::Duration;

use mesarch_client::v1::AgentId;
use mesarch_proto::cluster::{Kind, agent::State};
use tokio::time::sleep;

use crate::admin_request::Target;
use crate::model::named;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns an unreachable agent as soon as a newer one has its address, or `None` when it is back.
pub(super) async fn wait(target: Target, agent: AgentId) -> Option<AgentId> {
    loop {
        match state_of(&target, &agent).await {
            Some(State::Replaced) => return Some(agent),
            Some(State::Active) => return None,
            // A failed request proves nothing about the agent.
            Some(_) | None => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn state_of(target: &Target, agent: &AgentId) -> Option<State> {
    let operator = target.masters().ok()?.operator();
    let found = operator.find(&named(Kind::Agent, &agent.value, None)).await.ok()?;
    Some(found.agents.first()?.state())
}
