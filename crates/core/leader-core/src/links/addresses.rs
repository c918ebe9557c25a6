//! Detects reinstalled agents: a new agent registers at the address of an earlier one.
//!
//! If the earlier agent has no link, it is marked unreachable at once, without the time that other agents
//! have for their return. An agent with a link stays, because two machines may have the same host name. If a
//! work directory was only missing for a while, for example because a disk was not mounted, the earlier agent
//! can still attach with its tasks.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_state::{State, model::Agent};
use mesarch_types::AgentId;

/// The newest agent at each host name and port. Empty until an agent registers in this term.
#[derive(Clone, Debug, Default)]
pub(super) struct Addresses(BTreeMap<(Arc<str>, u16), AgentId>);

impl Addresses {
    /// Records a known agent, which may have been unreachable or at another address.
    pub(super) fn attached(&mut self, agent: &Agent) {
        if !self.0.is_empty() {
            self.0.insert(address(agent), agent.id.clone());
        }
    }

    /// Records a new agent. Returns the earlier agent at the same address.
    pub(super) fn registered(&mut self, state: &State, agent: &Agent) -> Option<AgentId> {
        if self.0.is_empty() {
            let others = state.agents().filter(|other| other.id != agent.id);
            self.0 = others.map(|other| (address(other), other.id.clone())).collect();
        }

        let earlier = self.0.insert(address(agent), agent.id.clone())?;
        // The earlier agent may have moved to another address.
        let is_here = state.agent(&earlier).is_some_and(|earlier| address(earlier) == address(agent));
        if is_here && earlier != agent.id { Some(earlier) } else { None }
    }
}

fn address(agent: &Agent) -> (Arc<str>, u16) {
    (agent.spec.hostname.clone(), agent.spec.port)
}
