//! Keeps an agent that has just arrived for the services that wait.
//!
//! A stack asks only for agents that it has seen, and it looks at them twice a second. Without a delay, the
//! queue of another stack or any framework would get each new agent first, whatever the order says.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, Millis};

use super::Accounting;
use crate::index::AgentIx;

/// Time for which only owed slots are offered an agent that has arrived.
const ARRIVAL_DELAY: Millis = Millis::from_secs(2);

impl Accounting {
    pub(crate) fn take_arrivals(&mut self) -> Vec<AgentId> {
        let arrived = std::mem::take(&mut self.agents.arrived);
        arrived.ones().map(|number| self.agents.slots[AgentIx(number)].id.clone()).collect()
    }

    pub(crate) fn delay_offers(&mut self, agent: &AgentId, arrived_at: Millis) {
        if let Some(agent_ix) = self.agents.find(agent)
            && !on(Fault::OfferArrivalsAtOnce)
        {
            // If a delay could be extended, a service that keeps crashing would keep all new work away.
            self.agents.delayed.entry(agent_ix).or_insert(arrived_at.saturating_add(ARRIVAL_DELAY));
        }
    }

    /// Lets the next plan visit the agents whose delay is over.
    pub(crate) fn end_delays(&mut self, now: Millis) {
        for (agent_ix, _) in self.agents.delayed.extract_if(.., |_, until| *until <= now) {
            self.agents.dirty.set(agent_ix.0);
        }
    }

    /// Sets the free resources of the delayed agents aside for the rest of a plan.
    pub(crate) fn withhold_arrivals(&mut self) {
        for agent_ix in self.agents.delayed.keys() {
            self.set_aside.insert(*agent_ix, self.agents.slots[*agent_ix].free_resources());
        }
    }
}
