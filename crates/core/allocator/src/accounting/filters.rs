//! Adds and ends offer filters.

use mesarch_types::{Millis, RefuseFilter};

use super::Accounting;
use crate::{
    agent::Filter,
    index::{AgentIx, ClientIx},
};

impl Accounting {
    /// Adds a filter. Call [`Self::revisit_for_renewed`] first. Otherwise the next plan would clear the
    /// client's new blocked state.
    pub(crate) fn add_filter(&mut self, client: ClientIx, agent_ix: AgentIx, refusal: RefuseFilter) {
        let generation = self.clients.get(client).generation;
        let agent = &mut self.agents.slots[agent_ix];
        agent.learn_renewals(&self.clients);
        let free = agent.free(&mut self.kinds, &self.config.min_allocatable).resources;
        if !free.is_empty() && refusal.refused.contains(&free) {
            // The client can be blocked here at low cost. A new leader that loads a million filters then need
            // not evaluate them in its first plan.
            agent.check_blocked(&free);
            agent.block([client], &free);
        }

        self.filters.insert(agent_ix, agent, Filter { client, generation, refusal });
        while self.filters.count > self.config.filters_max {
            let Some((until, agent, client)) = self.filters.ends.first().copied() else {
                return;
            };
            self.filters.evicted += 1;
            self.end_filters(until, agent, client);
        }
    }

    /// Removes the filters that have expired by `now`. The next plan visits their agents.
    pub(crate) fn end_old_filters(&mut self, now: Millis) {
        while let Some((until, agent, client)) = self.filters.ends.first().copied()
            && until <= now
        {
            self.end_filters(until, agent, client);
        }
    }

    fn end_filters(&mut self, until: Millis, agent_ix: AgentIx, client: ClientIx) {
        let agent = &mut self.agents.slots[agent_ix];
        self.filters.retain(agent_ix, agent, client, |filter| filter.refusal.until != until);
        agent.blocked.clear(client.0);

        if self.agents.may_have_free.has(agent_ix.0)
            && agent.is_active()
            && self.clients.wanting.has(client.0)
        {
            self.agents.dirty.set(agent_ix.0);
        }
    }
}
