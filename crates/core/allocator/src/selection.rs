//! Selects the client (a framework in one of its roles) that gets the next offer of an agent.
//!
//! `pick_guaranteed` serves the roles with unmet guarantees, and `pick` serves all roles. Both take the first
//! client in the policy's order that can get a part of the agent's `remainder`: the free resources that this
//! plan has not offered yet.
//!
//! Ordering and checking clients is expensive, so `pick` first excludes clients with bit sets:
//!
//! - `blocked`: the clients that could get nothing from this agent. They are skipped until something changes.
//! - `exhausted`: the clients whose remaining quota limit is below the minimum offer.
//! - `no_headroom`: the unmet guarantees leave less than the minimum offer. This excludes all clients without
//!   a minimum of their own.
//!
//! Quota can change while the agent stays the same, so it never blocks a client. Instead, the agent is marked
//! `withheld_for_quota`, and is visited again when quota may allow more.
//!
//! An *idle* client declines resources and uses none. All others are *busy*.

use std::{cmp::Reverse, collections::BinaryHeap};

use mesarch_types::{Millis, Resource};

use crate::{
    allocation_cycle::{AgentRemainder, AllocationCycle},
    allocator::Allocator,
    bit_set::BitSet,
    eligibility::{EligibilityContext, OfferableResources},
    index::{AgentIx, ClientIx, NodeIx, QuotaIx, Slot},
    quota::QuotaBounds,
    resource_kinds::{FreeResources, ResourceTraits},
    role_tree::AgentRanking,
};

/// Maximum number of candidates to sort. With more candidates, the role tree is walked in order instead.
const SORTED_MAX: u32 = 16;

impl Allocator {
    /// Returns the first client in order among roles with unmet guarantees, with its resources. With a
    /// `group`, only its clients count.
    pub(crate) fn pick_guaranteed(
        &self,
        remainder: &AgentRemainder,
        group: Option<&BitSet>,
        cycle: &AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        let ranking = self.ranking_of(remainder.agent_ix, cycle.seed);
        // All roles with quota are top-level roles and therefore siblings, so their sort keys are comparable.
        let unmet = cycle
            .guaranteed
            .iter()
            .filter(|(quota, _)| self.quotas.has_unmet_guarantee_of(*quota))
            .map(|(quota, node)| (self.tree.sort_key_in(*node, &ranking), *node, *quota));

        let eligibility = self.eligibility(remainder.agent_ix, cycle.now);
        let blocked = &self.agents.slots[remainder.agent_ix].blocked;
        let serve = |node: NodeIx, quota: QuotaIx| {
            self.tree.first(node, &ranking, &mut |client: ClientIx| {
                let is_excluded = blocked.has(client.0) || self.gangs.clients.has(client.0);
                if is_excluded || group.is_some_and(|group| !group.has(client.0)) {
                    return None;
                }
                Some((
                    client,
                    eligibility.guaranteed_offerable_to(client, quota, &remainder.free_resources).ok()?,
                ))
            })
        };

        let (first, node, quota) = unmet.clone().min()?;
        if let Some(picked) = serve(node, quota) {
            return Some(picked);
        }

        // The first role rarely gets nothing, so the other roles are only sorted here.
        let mut others: BinaryHeap<_> = unmet.filter(|(key, ..)| *key > first).map(Reverse).collect();
        while let Some(Reverse((_, node, quota))) = others.pop() {
            if let Some(picked) = serve(node, quota) {
                return Some(picked);
            }
        }
        None
    }

    /// Roles with unmet guarantees in which at least one client wants offers.
    pub(crate) fn guaranteed_roles(&self) -> Vec<(QuotaIx, NodeIx)> {
        let mut roles = Vec::new();
        for (quota, role) in self.quotas.unmet() {
            if let Some(node) = self.tree.role_node(role.as_str())
                && self.tree.wanting(node) > 0
            {
                roles.push((quota, node));
            }
        }
        roles
    }

    /// Returns the first client in order that can get resources, with these resources. With a `group`, only
    /// its clients count.
    pub(crate) fn pick(
        &mut self,
        remainder: &AgentRemainder,
        group: Option<&BitSet>,
        cycle: &mut AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        self.update_candidates(remainder.agent_ix, &remainder.free_resources.traits, cycle);
        if let Some(group) = group {
            cycle.candidates.intersect(group);
        }
        self.pick_busy_first(remainder, cycle)
    }

    /// Like [`Self::pick_candidate`]. If a client has declined resources of the agent in this interval, idle
    /// clients come last.
    fn pick_busy_first(
        &mut self,
        remainder: &AgentRemainder,
        cycle: &mut AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        if self.agents.slots[remainder.agent_ix].declined.is_empty() {
            return self.pick_candidate(remainder, cycle);
        }

        let mut idle = cycle.candidates.clone();
        idle.intersect(&self.clients.idle);
        cycle.candidates.subtract(&idle);
        let busy = self.pick_candidate(remainder, cycle);
        if busy.is_some() || self.idle_rate_limit.available(cycle.now) == 0 {
            return busy;
        }

        cycle.candidates = idle;
        let picked = self.pick_candidate(remainder, cycle)?;
        self.idle_rate_limit.spend(1);
        Some(picked)
    }

    /// Returns the first candidate in order that can get resources.
    ///
    /// If the agent has not yet given anything in this plan, clients without a match are blocked, and are
    /// skipped until something changes.
    fn pick_candidate(
        &mut self,
        remainder: &AgentRemainder,
        cycle: &mut AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        let agent_ix = remainder.agent_ix;
        let free_resources = &remainder.free_resources;
        let count = cycle.candidates.count_to(SORTED_MAX + 1);
        if count == 0 {
            return None;
        }

        let eligibility = self.eligibility(agent_ix, cycle.now);
        let ranking = self.ranking_of(agent_ix, cycle.seed);
        let candidates = &cycle.candidates;
        let newly_blocked = &mut cycle.newly_blocked;
        let mut withheld = false;
        let mut serve = |client: ClientIx| {
            if !candidates.has(client.0) {
                return None;
            }
            match eligibility.offerable_to(client, free_resources) {
                Ok(offerable) => return Some((client, offerable)),
                // Quota can change without a change of the agent, so this client must not be blocked.
                Err(ineligible) if ineligible.withheld => withheld = true,
                Err(_) => newly_blocked.push(client),
            }
            None
        };

        let picked = if count <= SORTED_MAX {
            self.sorted(candidates, &ranking).into_iter().find_map(&mut serve)
        } else {
            self.first_of(free_resources, &ranking, &mut serve)
        };

        if withheld {
            self.agents.withheld_for_quota.set(agent_ix.0);
        }
        if remainder.is_untouched && !cycle.newly_blocked.is_empty() {
            self.agents.slots[agent_ix].block(cycle.newly_blocked.iter().copied(), &free_resources.resources);
        }
        cycle.newly_blocked.clear();
        picked
    }

    /// Collects the inputs for decisions about one agent.
    pub(crate) fn eligibility(&self, agent_ix: AgentIx, now: Millis) -> EligibilityContext<'_> {
        EligibilityContext {
            config: &self.config,
            clients: &self.clients,
            kinds: &self.kinds,
            quotas: &self.quotas,
            patterns: &self.patterns,
            agent: &self.agents.slots[agent_ix],
            now,
        }
    }

    /// Collects the clients that may get an offer, using bit sets only.
    fn update_candidates(&mut self, agent_ix: AgentIx, traits: &ResourceTraits, cycle: &mut AllocationCycle) {
        let candidates = &mut cycle.candidates;
        candidates.assign_difference(&self.clients.wanting, &self.agents.slots[agent_ix].blocked);
        candidates.subtract(&self.gangs.clients);
        if traits.all_revocable {
            candidates.intersect(&self.clients.accept_revocable);
        }
        if !traits.meets_min_offer {
            candidates.intersect(&self.clients.with_own_minimum);
        }

        // Exhausted quota only excludes a client if nothing is reserved, revocable or shared.
        if !traits.is_offerable_to_all || self.quotas.is_empty() {
            return;
        }
        let before = candidates.count();
        if cycle.no_headroom {
            candidates.intersect(&self.clients.with_own_minimum);
        } else {
            candidates.subtract(&cycle.exhausted);
        }
        if candidates.count() < before {
            self.agents.withheld_for_quota.set(agent_ix.0);
        }
    }

    /// Finds the clients that cannot get unreserved resources because of quota.
    pub(crate) fn update_exhausted(&self, cycle: &mut AllocationCycle) {
        if self.quotas.is_empty() {
            return;
        }

        self.update_no_headroom(cycle);
        for quota in self.quotas.all() {
            self.note_if_exhausted(quota, cycle);
        }
    }

    pub(crate) fn update_no_headroom(&self, cycle: &mut AllocationCycle) {
        let room = self.quotas.room(None);
        cycle.no_headroom = room.is_short_of(&self.kinds, &self.config.min_allocatable);
    }

    pub(crate) fn note_if_exhausted(&self, quota: QuotaIx, cycle: &mut AllocationCycle) {
        // Check only the limit, which can only shrink during a plan. Headroom can grow, when a guarantee is
        // met.
        let limit = QuotaBounds { headroom: Default::default(), ..self.quotas.room(Some(quota)) };
        if limit.is_short_of(&self.kinds, &self.config.min_allocatable) {
            let mut clients = self.quotas.clients(quota).clone();
            clients.subtract(&self.clients.with_own_minimum);
            cycle.exhausted.unite(&clients);
        }
    }

    fn sorted(&self, candidates: &BitSet, ranking: &AgentRanking<'_>) -> Vec<ClientIx> {
        let mut sorted: Vec<ClientIx> = candidates.ones().map(ClientIx::new).collect();
        let leaf = |client: &ClientIx| self.clients.get(*client).leaf;
        sorted.sort_unstable_by(|left, right| self.tree.compare(leaf(left), leaf(right), ranking));
        sorted
    }

    /// Returns the first client in order for which `serve` returns a result. If all resources are reserved,
    /// only the subtrees of the roles with reservations are searched.
    fn first_of<T>(
        &self,
        free_resources: &FreeResources,
        ranking: &AgentRanking<'_>,
        serve: &mut impl FnMut(ClientIx) -> Option<T>,
    ) -> Option<T> {
        let is_unreserved = |(resource, _): (&Resource, u32)| resource.reservations.is_empty();
        if free_resources.resources.iter_counted().any(is_unreserved) {
            return self.tree.first(self.tree.root(), ranking, serve);
        }

        let mut visited = Vec::new();
        for role in
            free_resources.resources.iter_counted().filter_map(|(resource, _)| resource.reserved_role())
        {
            if visited.contains(&role) {
                continue;
            }
            visited.push(role);

            if let Some(node) = self.tree.role_node(role.as_str())
                && let Some(found) = self.tree.first(node, ranking, serve)
            {
                return Some(found);
            }
        }
        None
    }
}
