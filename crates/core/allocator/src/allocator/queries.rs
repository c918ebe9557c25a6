//! Queries on the allocator's accounting.

use mesarch_types::{AgentId, FrameworkId, Quantities, Resources, Role};

use super::{Allocator, Stats};
use crate::{
    Share,
    index::{ClientIx, NodeIx},
};

impl Allocator {
    /// The free resources of an agent; `None` if it is unknown.
    pub fn free(&self, agent: &AgentId) -> Option<Resources> {
        let agent = &self.accounting.agents.slots[self.accounting.agents.find(agent)?];
        if agent.view.is_some() { Some(agent.free_resources()) } else { None }
    }

    /// The resources that a framework holds in a role on an agent, offered or in use.
    pub fn held(&self, framework: &FrameworkId, role: &Role, agent: &AgentId) -> Resources {
        let Some((client, agent_ix)) = self.accounting.pair(framework, role, agent) else {
            return Resources::default();
        };
        let holder =
            self.accounting.agents.slots[agent_ix].holders.iter().find(|holder| holder.client == client);
        holder.map(|holder| holder.held.clone()).unwrap_or_default()
    }

    /// The dominant share of a role and its descendants, without weights.
    pub fn role_share(&self, role: &Role) -> Share {
        self.accounting.tree.role_node(role.as_str()).map_or(Share::NONE, |node| self.share_of(&[node]))
    }

    /// The dominant share of a framework over all its roles, without weights.
    pub fn framework_share(&self, framework: &FrameworkId) -> Share {
        let Some(framework_ix) = self.accounting.clients.framework(framework) else {
            return Share::NONE;
        };
        let clients = self.accounting.clients.of(framework_ix).into_iter();
        let leaves: Vec<NodeIx> = clients.map(|client| self.accounting.clients.get(client).leaf).collect();
        self.share_of(&leaves)
    }

    /// Returns true if a framework has the role or a descendant, or holds resources there.
    pub fn knows_role(&self, role: &Role) -> bool {
        self.accounting.tree.role_node(role.as_str()).is_some()
    }

    /// The consumption of a role with quota: resources reserved for its subtree, and unreserved,
    /// non-revocable resources that the subtree holds. `None` if the role has no quota.
    pub fn consumed(&self, role: &Role) -> Option<Quantities> {
        self.accounting.quotas.consumed(role, &self.accounting.kinds)
    }

    fn share_of(&self, nodes: &[NodeIx]) -> Share {
        let mut held: Vec<i64> = Vec::new();
        for node in nodes {
            let more = &self.accounting.tree.node(*node).held;
            held.resize(held.len().max(more.len()), 0);
            for (sum, amount) in held.iter_mut().zip(more) {
                *sum = sum.wrapping_add(*amount);
            }
        }

        self.accounting.kinds.usage(&held).dominant_share()
    }

    /// Returns the frameworks that come last, because they have answered no offer since one expired. Each
    /// occurs once for each of its roles.
    pub fn hoarding_ids(&self) -> impl Iterator<Item = &FrameworkId> {
        let clients = self
            .accounting
            .clients
            .hoarding
            .ones()
            .map(|client| self.accounting.clients.get(ClientIx(client)));
        clients.map(|client| &self.accounting.clients.frameworks[client.framework].id)
    }

    /// Returns statistics for metrics.
    pub fn stats(&self) -> Stats {
        Stats {
            agents: self.accounting.agents.slots.count(),
            frameworks: self.accounting.clients.frameworks.count(),
            agents_dirty: self.accounting.agents.dirty.count(),
            agents_waiting: self.accounting.agents.waiting.count(),
            clients_wanting: self.accounting.clients.wanting.count(),
            agents_held_back: self.accounting.agents.withheld_for_quota.count(),
            filters: self.accounting.filters.count,
            filters_evicted: self.accounting.filters.evicted,
            mismatches: self.accounting.mismatches,
        }
    }
}
