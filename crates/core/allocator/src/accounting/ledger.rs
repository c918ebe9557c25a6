//! Accounting of held resources. Only this module changes it.

use std::sync::Arc;

use mesarch_types::{Resource, Resources};

use super::Accounting;
use crate::{
    agent::Holder,
    index::{AgentIx, ClientIx, NodeIx},
    resource_kinds::ResourceTraits,
};

impl Holder {
    /// Removes `resources` and returns the removed part. Counts a mismatch if not all of them were held.
    fn recover_resources(&mut self, resources: &Resources, mismatches: &mut u64) -> Resources {
        let before = std::mem::take(&mut self.held);
        self.held = before.saturating_sub(resources);
        if before.contains(resources) {
            return resources.clone();
        }

        *mismatches += 1;
        before.saturating_sub(&self.held)
    }
}

impl Accounting {
    /// Records that a client holds `resources` on an agent. They must not be empty or contain a role
    /// allocation.
    ///
    /// `is_allocation` is true for a new allocation, and false if the resources replace others.
    pub(crate) fn hold(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        resources: &Resources,
        is_allocation: bool,
    ) {
        // Store the agent's own copy instead of the one from the log. Many agents share it, so it saves
        // memory and makes comparisons fast.
        let whole = self.agents.slots[agent_ix].whole(resources);
        let (resources, traits) = match &whole {
            Some(whole) => (&whole.resources, Some(whole.traits.clone())),
            None => (resources, None),
        };

        let mut buffer = std::mem::take(&mut self.scratch);
        if traits.is_none() {
            self.kinds.amounts(resources, &mut buffer, |resource| !resource.shared);
        }
        let amounts = traits.as_ref().map_or(&buffer, |traits| &traits.amounts);

        // Update shares and quota.
        let entry = self.clients.get_mut(client);
        if is_allocation {
            entry.unserved_since = self.round;
            self.tree.add_held(entry.leaf, amounts);
        } else {
            self.tree.replace_held(entry.leaf, amounts);
        }
        let quota = entry.quota;
        let is_offerable = self.is_offerable(agent_ix);
        self.quotas.book(&mut self.kinds, quota, resources, 1, is_offerable);
        self.inverse.mark_due(agent_ix);
        self.book_shared(client, agent_ix, resources, 1);

        // Update the agent last: `book_shared` must not see the new copies.
        let agent = &mut self.agents.slots[agent_ix];
        match agent.holders.iter_mut().find(|holder| holder.client == client) {
            Some(holder) => {
                holder.held += resources;
                holder.traits = None;
            }
            None => {
                agent.holders.push(Holder { client, held: resources.clone(), traits });
                self.clients.get_mut(client).holds_on += 1;
            }
        }
        agent.held_changed();
        agent.note_taken(client, resources);

        buffer.clear();
        self.scratch = buffer;
    }

    /// Removes the resources that the client holds on the agent from the accounting, and returns them.
    pub(crate) fn release(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        resources: &Resources,
    ) -> Resources {
        let agent = &mut self.agents.slots[agent_ix];
        let Some(position) = agent.holders.iter().position(|holder| holder.client == client) else {
            self.mismatches += 1;
            return Resources::default();
        };

        // The cached traits describe all held resources, so they do not apply to a part of them.
        let holder = &mut agent.holders[position];
        let known = holder.traits.take();
        let (released, known) = if holder.held == *resources {
            (std::mem::take(&mut holder.held), known)
        } else {
            (holder.recover_resources(resources, &mut self.mismatches), None)
        };
        if holder.held.is_empty() {
            agent.holders.swap_remove(position);
            self.clients.get_mut(client).holds_on -= 1;
        }
        agent.held_changed();

        self.unbook(client, agent_ix, &released, known);
        released
    }

    /// Subtracts `released` from shares and quota. `known` contains its properties; `None` if they must be
    /// computed.
    fn unbook(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        released: &Resources,
        known: Option<Arc<ResourceTraits>>,
    ) {
        let leaf = self.clients.get(client).leaf;
        match known {
            Some(known) => self.tree.subtract_held(leaf, &known.amounts),
            None => {
                let amounts = self.kinds.amounts_of(released, |resource| !resource.shared);
                self.book_shared(client, agent_ix, released, -1);
                self.tree.subtract_held(leaf, &amounts);
            }
        }

        let quota = self.clients.get(client).quota;
        let is_offerable = self.is_offerable(agent_ix);
        self.quotas.book(&mut self.kinds, quota, released, -1, is_offerable);
    }

    /// Adds or subtracts shared resources.
    ///
    /// A shared resource counts once per agent for each framework, role and ancestor that holds copies of it.
    /// Therefore only the first and the last copy change the sums. This must be called before a copy is added
    /// and after a copy was removed.
    fn book_shared(&mut self, client: ClientIx, agent_ix: AgentIx, resources: &Resources, sign: i64) {
        for (resource, _) in resources.iter_counted().filter(|(resource, _)| resource.shared) {
            let Some(amount) = resource.value.as_scalar() else {
                continue;
            };
            let amount = (self.kinds.number(&resource.name), sign * amount.0);

            let line: Vec<NodeIx> = self.tree.line(self.clients.get(client).leaf).collect();
            for node in line {
                if !self.subtree_holds_copy(node, agent_ix, resource) {
                    self.tree.add_at(node, &amount);
                }
            }
        }
    }

    /// Returns true if a client in the subtree of `node` holds a copy of a shared resource on the agent.
    fn subtree_holds_copy(&self, node: NodeIx, agent_ix: AgentIx, resource: &Resource) -> bool {
        let mut holders = self.agents.slots[agent_ix].holders.iter();
        holders.any(|holder| {
            holder.held.iter_counted().any(|(held, _)| held == resource)
                && self.tree.is_within(self.clients.get(holder.client).leaf, node)
        })
    }
}
