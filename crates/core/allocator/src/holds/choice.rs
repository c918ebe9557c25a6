//! Chooses the places of a hold among the possible starts.

use mesarch_types::{AgentId, Millis, Quantities};

use super::forecast::Start;
use crate::room::excess;

/// Room for one task on a suitable agent.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) agent: AgentId,
    /// True if another hold has a place on the agent.
    pub(super) is_held: bool,
    pub(super) start: Start,
}

/// The places of a hold.
#[derive(Debug, Default)]
pub(super) struct Places {
    /// The agent of each task.
    pub(super) agents: Vec<AgentId>,
    /// The time until all of them have room.
    pub(super) after: Millis,
    /// The resources of the tasks that count in quota.
    counted: Quantities,
}

impl Places {
    /// Adds places until there are `tasks` of them, as far as the quota `bounds` allow. Agents without other
    /// holds come first, and then those that are free soonest.
    pub(super) fn extend(&mut self, mut candidates: Vec<Candidate>, tasks: usize, bounds: &Quantities) {
        candidates.sort_by_cached_key(|candidate| {
            (candidate.is_held, candidate.start.after, candidate.agent.clone())
        });

        for Candidate { agent, start, .. } in candidates {
            let counted = self.counted.saturating_add(&start.counted);
            if self.agents.len() < tasks && excess(&counted, bounds).is_empty() {
                self.agents.push(agent);
                self.after = self.after.max(start.after);
                self.counted = counted;
            }
        }
    }
}
