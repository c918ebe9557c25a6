//! Keeps one broken agent from using up the attempts of a job's tasks.
//!
//! Such an agent always has room, because its tasks end at once. A mere preference for other agents would
//! therefore lose in a full cluster. A task avoids an agent instead, as long as that cannot block it:
//!
//! - A run leaves an agent on which its tasks keep failing while they succeed elsewhere.
//! - A retry waits for an agent that it has not tried, if a task of its job runs there and so will make room.

use std::collections::BTreeSet;

use mesarch_state::model::Agent;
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
    let tried = target.slot.tried_agents();
    if run.tasks.is_gang || (tried.is_empty() && !run.tasks.keep_failing_somewhere()) {
        return BTreeSet::new();
    }

    let mut suitable = filter::eligible(view, target, &filter::Planned::new()).unwrap_or_default();
    suitable.retain(|agent| is_large_enough(view, target, agent));
    let (broken, working): (Vec<&Agent>, Vec<&Agent>) =
        suitable.into_iter().partition(|agent| run.tasks.keep_failing_on(&agent.id));
    if working.is_empty() {
        return BTreeSet::new();
    }

    let (known, untried): (Vec<&Agent>, Vec<&Agent>) =
        working.into_iter().partition(|agent| tried.contains(&agent.id));
    let busy: BTreeSet<_> = view.in_service().map(|member| &member.instance.agent).collect();
    let mut avoided: BTreeSet<_> = broken.iter().map(|agent| &agent.id).collect();
    if untried.iter().any(|agent| busy.contains(&agent.id)) {
        avoided.extend(known.iter().map(|agent| &agent.id));
    }
    avoided
}
