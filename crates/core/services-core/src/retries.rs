//! Keeps one broken agent from using up the attempts of a job's tasks.
//!
//! Such an agent always has room, because its tasks end at once. A retry prefers the agents that it has not
//! tried, but that preference loses in a full cluster. So once the tasks keep failing on an agent:
//!
//! - The whole run leaves it, if a task has succeeded.
//! - Before that, the fault may be that of the job. Only the retries of its failures avoid it, and only while
//!   a task runs elsewhere and so will make room.

use std::collections::BTreeSet;

use mesarch_types::AgentId;

use crate::{
    agents::{filter, resources::is_large_enough},
    context::{ServiceView, Target},
};

/// Returns the agents on which the next instance of a slot must not start. Other suitable agents remain.
pub(crate) fn avoided_agents<'a>(view: &ServiceView<'a>, target: Target<'a>) -> BTreeSet<&'a AgentId> {
    let Some(run) = view.service.active_runs().find(|run| run.number == target.id.run) else {
        return BTreeSet::new();
    };
    if run.tasks.is_gang || run.tasks.failing_agents().next().is_none() {
        return BTreeSet::new();
    }

    let mut suitable = filter::eligible(view, target, &filter::Planned::new()).unwrap_or_default();
    suitable.retain(|agent| is_large_enough(view, target, agent));
    let (mut broken, working): (BTreeSet<&AgentId>, BTreeSet<&AgentId>) =
        suitable.into_iter().map(|agent| &agent.id).partition(|agent| run.tasks.keep_failing_on(agent));

    if run.tasks.succeeded > 0 && !working.is_empty() {
        return broken;
    }

    let runs_elsewhere = view.in_service().any(|member| working.contains(&member.instance.agent));
    broken.retain(|agent| runs_elsewhere && target.slot.tried_agents().contains(agent));
    broken
}
