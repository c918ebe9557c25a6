//! Cache of the copies of volumes that each agent has reported on its present link.
//!
//! An attached agent gets a new copy only where the masters place it, so one report for each link is enough.
//! The cache only selects the agents to ask. A conflict always rests on a new report, because the copy may
//! have been deleted.

use std::collections::BTreeMap;

use mesarch_state::{State, command::Link};
use mesarch_types::{AgentId, data::VolumeId};

/// Maximum size of the cached ids of one agent, in bytes. An agent with more is asked each time.
const REPORT_BYTES_MAX: usize = 16 << 10;

/// The last report of each agent.
#[derive(Default)]
pub(crate) struct ReportedCopies(BTreeMap<AgentId, (Link, Vec<VolumeId>)>);

impl ReportedCopies {
    pub(crate) fn insert(&mut self, agent: AgentId, link: Link, ids: Vec<VolumeId>) {
        let bytes: usize = ids.iter().map(|id| size_of::<VolumeId>() + id.as_str().len()).sum();
        if bytes <= REPORT_BYTES_MAX {
            self.0.insert(agent, (link, ids));
        }
    }

    pub(crate) fn contains(&self, agent: &AgentId) -> bool {
        self.0.contains_key(agent)
    }

    /// Drops the reports from earlier links, and those that suggest a conflict.
    pub(crate) fn expire(&mut self, state: &State) {
        self.0.retain(|agent, (link, ids)| {
            let is_current = state.agent(agent).is_some_and(|present| present.link == *link);
            let mut volumes = ids.iter().filter_map(|id| state.volume(id));
            is_current && !volumes.any(|volume| volume.conflicts_with(agent))
        });
    }
}
