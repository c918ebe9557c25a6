//! Adds, changes and removes agents.

use std::sync::Arc;

use mesarch_types::{AgentCapability, AgentView};

use super::Accounting;
use crate::{
    Config,
    agent::HotFields,
    index::{AgentIx, ClientIx},
};

impl Accounting {
    /// Removes an agent that is not known and of which nothing is held any more.
    pub(crate) fn remove_if_unreferenced(&mut self, agent_ix: AgentIx) {
        let agent = &mut self.agents.slots[agent_ix];
        if agent.view.is_none() && agent.holders.is_empty() {
            self.filters.forget_all(agent_ix, agent);
            self.agents.forget(agent_ix);
            self.inverse.forget(agent_ix);
        }
    }

    /// Adds an agent or replaces its data.
    pub(crate) fn replace_agent(&mut self, view: AgentView) {
        let agent_ix = self.agents.find_or_new(&view.id);
        let agent = &mut self.agents.slots[agent_ix];
        agent.version = view.version;
        if agent.view.as_deref().is_some_and(|old| only_version_differs(old, &view)) {
            agent.view = Some(Arc::new(view));
            return;
        }

        // The new data may change the agent's free resources, and whether they count for quota.
        let was_offerable = self.is_offerable(agent_ix);
        self.count_free(agent_ix, -1);
        self.replace_view(agent_ix, view);
        self.count_free(agent_ix, 1);

        if !was_offerable && self.is_offerable(agent_ix) {
            self.agents.arrived.set(agent_ix.0);
        }
    }

    fn replace_view(&mut self, agent_ix: AgentIx, view: AgentView) {
        let agent = &mut self.agents.slots[agent_ix];
        agent.hot = hot_fields_of(&view, &self.config);
        let old = agent.view.replace(Arc::new(view));
        let Some(new) = &agent.view else { return };

        let old = old.as_deref();
        let same_outage =
            old.map_or(new.unavailability.is_none(), |old| old.unavailability == new.unavailability);
        let same_total = old.is_some_and(|old| old.total == new.total);
        let same_attributes = old.is_none_or(|old| old.attributes == new.attributes);

        if !same_total {
            self.kinds.subtract_total(&agent.cold.total_amounts);
            self.quotas.book_reservations(&mut self.kinds, agent.total(), -1);
            self.quotas.book_reservations(&mut self.kinds, &new.total, 1);
            let amounts = self.kinds.amounts_of(&new.total, |_| true);
            self.kinds.add_total(&amounts);
            agent.cold.total_amounts = amounts;
            let total = self.kinds.shared_stock(new.total.clone(), &self.config.min_allocatable);
            agent.replace_total(total);
            // Every share depends on the cluster's total.
            self.tree.mark_all_stale();
        }

        agent.blocked.clear_all();
        self.agents.may_have_free.set(agent_ix.0);
        self.agents.dirty.put(agent_ix.0, agent.is_active());
        if !same_attributes {
            self.filters.forget_all(agent_ix, agent);
        }

        if !same_outage {
            self.inverse.unavailability_changed(agent_ix, agent);
        } else if agent.is_active() {
            self.inverse.mark_due(agent_ix);
        }
    }

    /// Removes an agent and releases all resources held on it. Returns the clients that were removed with it.
    #[must_use]
    pub(crate) fn drop_agent(&mut self, agent_ix: AgentIx) -> Vec<ClientIx> {
        self.reclaimed.remove(&agent_ix);

        let mut removed = Vec::new();
        for holder in self.agents.slots[agent_ix].holders.clone() {
            self.release(holder.client, agent_ix, &holder.held);
            if self.release_if_idle(holder.client) {
                removed.push(holder.client);
            }
        }

        self.filters.forget_all(agent_ix, &mut self.agents.slots[agent_ix]);
        self.count_free(agent_ix, -1);
        if let Some(agent) = self.agents.forget(agent_ix) {
            self.kinds.subtract_total(&agent.cold.total_amounts);
            self.quotas.book_reservations(&mut self.kinds, agent.total(), -1);
            self.inverse.forget(agent_ix);
            self.tree.mark_all_stale();
        }
        removed
    }

    /// Adds (`sign` 1) or subtracts (−1) the free resources of an agent, unless it must not be offered.
    /// Guarantees can only be met from agents that may be offered.
    fn count_free(&mut self, agent_ix: AgentIx, sign: i64) {
        if !self.quotas.is_empty() && self.is_offerable(agent_ix) {
            self.quotas.count_free(&mut self.kinds, &self.agents.slots[agent_ix], sign);
        }
    }
}

fn hot_fields_of(view: &AgentView, config: &Config) -> HotFields {
    HotFields {
        active: view.active,
        gpus: view.total.iter_counted().any(|(resource, _)| &*resource.name == "gpus"),
        // If the masters have no region, no agent counts as remote.
        is_remote: config.region.is_some() && view.region.is_some() && view.region != config.region,
        multi_role: view.capabilities.has(AgentCapability::MultiRole),
        hierarchical_role: view.capabilities.has(AgentCapability::HierarchicalRole),
    }
}

fn only_version_differs(old: &AgentView, new: &AgentView) -> bool {
    AgentView { version: new.version, ..old.clone() } == *new
}
