//! Support for preemptible work, which a second [`Allocator`] serves.
//!
//! The allocator of regular work knows only which agents have borrowers. Most frameworks take the first offer
//! that fits, so a client that begins to want offers gets the other agents first. Stacks compare agents
//! themselves.

use mesarch_types::{AgentId, AgentView, Millis, Role};

use super::Allocator;

/// Time for which a client that begins to want offers gets no agent with borrowers.
const SPARING_TIME: Millis = Millis(1000);

impl Allocator {
    /// Creates an empty allocator with the same configuration and settings, but without quotas.
    pub fn for_borrowers(&self) -> Self {
        let mut allocator = Self::new(self.accounting.config.clone());
        allocator.copy_settings(self);
        allocator
    }

    /// The data of an agent; `None` if it is unknown.
    pub fn agent_view(&self, id: &AgentId) -> Option<&AgentView> {
        self.accounting.agents.slots[self.accounting.agents.find(id)?].view.as_deref()
    }

    /// The role of each client.
    pub fn client_roles(&self) -> impl Iterator<Item = &Role> {
        self.accounting.clients.all().map(|client| &self.accounting.clients.get(client).role)
    }

    /// Records whether preemptible work runs on an agent.
    pub fn set_has_borrowers(&mut self, id: &AgentId, has_borrowers: bool) {
        let Some(agent_ix) = self.accounting.agents.find(id) else { return };
        let agent = &mut self.accounting.agents.slots[agent_ix];
        let had_borrowers = std::mem::replace(&mut agent.has_borrowers, has_borrowers);
        self.accounting.agents.with_borrowers.put(agent_ix.0, has_borrowers);

        if had_borrowers && !has_borrowers && !self.accounting.clients.sparing.is_empty() {
            agent.blocked.clear_all();
            self.accounting.agents.dirty.set(agent_ix.0);
        }
    }

    /// The earliest time at which [`Allocator::advance_sparing`] has work.
    pub fn next_sparing_wake(&self, now: Millis) -> Option<Millis> {
        self.accounting.clients.sparing.values().map(|until| until.unwrap_or(now)).min()
    }

    /// Starts and ends the time for which clients spare borrowers. Call this before each plan.
    pub fn advance_sparing(&mut self, now: Millis) {
        for (client, until) in std::mem::take(&mut self.accounting.clients.sparing) {
            let until = until.unwrap_or(now.saturating_add(SPARING_TIME));
            if now < until {
                self.accounting.clients.sparing.insert(client, Some(until));
            } else {
                self.accounting.clients.renewed.set(client.0);
            }
        }
    }
}
