//! The present conditions of this agent. The probes write them, and the link reports them to the leader.

use std::sync::Arc;

use mesarch_telemetry::names;
use mesarch_types::{AgentCondition, AgentConditions};
use parking_lot::Mutex;

/// The results of all probes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedConditions(Arc<Mutex<AgentConditions>>);

impl SharedConditions {
    pub(crate) fn get(&self) -> AgentConditions {
        *self.0.lock()
    }

    /// Records the result of a probe, and logs a change. `cause` is `None` if the condition does not apply.
    pub(crate) fn set(&self, condition: AgentCondition, cause: Option<&str>) {
        let applies = cause.is_some();
        let name = condition.name();
        metrics::gauge!(names::AGENT_CONDITION, "condition" => name).set(f64::from(u8::from(applies)));
        let mut conditions = self.0.lock();
        if conditions.contains(condition) == applies {
            return;
        }
        conditions.set(condition, applies);
        match cause {
            None => tracing::info!(condition = name, "a condition of the agent has ended"),
            Some(cause) if condition == AgentCondition::NoEngine => {
                tracing::info!(cause, "the agent has no Docker Engine, and gets no containers of stacks")
            }
            Some(_) if condition == AgentCondition::RemapsUsers => {
                tracing::info!("the Docker Engine remaps users, so teams can run ordinary images")
            }
            Some(cause) => tracing::warn!(condition = name, cause, "the agent has a bad condition"),
        }
    }
}
