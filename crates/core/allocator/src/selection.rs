//! Selects the client that gets the next offer of an agent. Bit sets narrow down the candidates before the order is
//! evaluated.

use std::{cmp::Reverse, collections::BinaryHeap};

use mesarch_types::{Millis, Resource, Role};

use crate::{
    allocation_cycle::{AgentRemainder, AllocationCycle},
    allocator::Allocator,
    bit_set::BitSet,
    eligibility::{EligibilityContext, OfferableResources},
    index::{AgentIx, ClientIx, NodeIx, QuotaIx, Slot},
    quota::Headroom,
    resource_kinds::{FreeResources, ResourceTraits},
    role_tree::AgentRanking,
};

/// Maximum number of candidates to sort. With more candidates, the role tree is walked in order instead.
const SORTED_MAX: u32 = 16;

impl Allocator {
    /// Returns the first client in order among roles with unmet guarantees, with its resources. With a `group`, only its
    /// clients count.
    pub(crate) fn pick_guaranteed(
        &self,
        remainder: &AgentRemainder,
        group: Option<&BitSet>,
        run: &AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        let ranking = self.ranking_of(remainder.slot, run.draw);
        // All roles with quota are top-level roles and therefore siblings, so their sort keys are comparable.
        let place = |(quota, node): &(QuotaIx, NodeIx)| (self.tree.place_in(*node, &ranking), *node, *quota);
        let has_unmet_guarantee =
            |(quota, _): &&(QuotaIx, NodeIx)| self.quotas.has_unmet_guarantee_of(*quota);
        let unmet = || run.guaranteed.iter().filter(has_unmet_guarantee).map(place);
        let case = self.case(remainder.slot, run.now);
        let blocked = &self.agents.slots[remainder.slot].blocked;
        let serve = |node: NodeIx, quota: QuotaIx| {
            self.tree.first(node, &ranking, &mut |client: ClientIx| {
                if blocked.has(client.0) || group.is_some_and(|group| !group.has(client.0)) {
                    return None;
                }
                Some((client, case.guaranteed_chunk(client, quota, &remainder.stock).ok()?))
            })
        };
        let (first, node, quota) = unmet().min()?;
        serve(node, quota).or_else(|| {
            // This case is rare, so the other roles are only sorted here.
            let mut others: BinaryHeap<_> = unmet().filter(|other| other.0 > first).map(Reverse).collect();
            std::iter::from_fn(|| others.pop()).find_map(|Reverse((_, node, quota))| serve(node, quota))
        })
    }

    /// Roles with unmet guarantees in which at least one client wants offers.
    pub(crate) fn guaranteed_roles(&self) -> Vec<(QuotaIx, NodeIx)> {
        let wanting = |(quota, role): (QuotaIx, &Role)| {
            let node = self.tree.role_node(role.as_str())?;
            (self.tree.wanting(node) > 0).then_some((quota, node))
        };
        self.quotas.unmet().filter_map(wanting).collect()
    }

    /// Returns the first client in order that can get resources, with these resources. With a `group`, only its clients
    /// count.
    pub(crate) fn pick(
        &mut self,
        remainder: &AgentRemainder,
        group: Option<&BitSet>,
        run: &mut AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        self.find_candidates(remainder.slot, &remainder.stock.facts, run);
        if let Some(group) = group {
            run.candidates.intersect(group);
        }
        self.pick_busy_first(remainder, run)
    }

    /// Like [`Self::pick_candidate`]. If a client has declined resources of the agent in this interval, idle clients come
    /// last.
    fn pick_busy_first(
        &mut self,
        remainder: &AgentRemainder,
        run: &mut AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        if self.agents.slots[remainder.slot].declined.is_empty() {
            return self.pick_candidate(remainder, run);
        }
        let mut idle = run.candidates.clone();
        idle.intersect(&self.clients.idle);
        run.candidates.subtract(&idle);
        let busy = self.pick_candidate(remainder, run);
        if busy.is_some() || self.idle_rate_limit.available(run.now) == 0 {
            return busy;
        }
        run.candidates = idle;
        let picked = self.pick_candidate(remainder, run)?;
        self.idle_rate_limit.spend(1);
        Some(picked)
    }

    /// Returns the first candidate in order that can get resources.
    ///
    /// If the agent has not yet given anything in this plan, clients without a match are blocked, and are skipped until
    /// something changes.
    fn pick_candidate(
        &mut self,
        remainder: &AgentRemainder,
        run: &mut AllocationCycle,
    ) -> Option<(ClientIx, OfferableResources)> {
        let slot = remainder.slot;
        let stock = &remainder.stock;
        let count = run.candidates.count_to(SORTED_MAX + 1);
        if count == 0 {
            return None;
        }
        let case = self.case(slot, run.now);
        let ranking = self.ranking_of(slot, run.draw);
        let candidates = &run.candidates;
        let newly_blocked = &mut run.newly_blocked;
        let mut withheld = false;
        let mut serve = |client: ClientIx| {
            if !candidates.has(client.0) {
                return None;
            }
            match case.chunk(client, stock) {
                Ok(chunk) => return Some((client, chunk)),
                Err(no) if no.withheld => withheld = true,
                Err(_) => newly_blocked.push(client),
            }
            None
        };
        let picked = if count <= SORTED_MAX {
            self.sorted(candidates, &ranking).into_iter().find_map(&mut serve)
        } else {
            self.first_of(stock, &ranking, &mut serve)
        };
        if withheld {
            self.agents.held_back.set(slot.0);
        }
        if remainder.whole && !run.newly_blocked.is_empty() {
            self.agents.slots[slot].block(run.newly_blocked.iter().copied(), &stock.resources);
        }
        run.newly_blocked.clear();
        picked
    }

    /// Collects the inputs for decisions about one agent.
    pub(crate) fn case(&self, slot: AgentIx, now: Millis) -> EligibilityContext<'_> {
        EligibilityContext {
            config: &self.config,
            clients: &self.clients,
            kinds: &self.kinds,
            quotas: &self.quotas,
            patterns: &self.patterns,
            agent: &self.agents.slots[slot],
            now,
        }
    }

    /// Collects the clients that may get an offer, using bit sets only.
    fn find_candidates(&mut self, slot: AgentIx, facts: &ResourceTraits, run: &mut AllocationCycle) {
        let out = &mut run.candidates;
        out.assign_difference(&self.clients.wanting, &self.agents.slots[slot].blocked);
        if facts.all_revocable {
            out.intersect(&self.clients.take_revocable);
        }
        if !facts.enough {
            out.intersect(&self.clients.own_least);
        }
        if !facts.plain || self.quotas.is_empty() {
            return;
        }
        let before = out.count();
        if run.no_headroom {
            out.intersect(&self.clients.own_least);
        } else {
            out.subtract(&run.exhausted);
        }
        if out.count() < before {
            self.agents.held_back.set(slot.0);
        }
    }

    /// Finds the clients that cannot get unreserved resources because of quota.
    pub(crate) fn find_exhausted(&self, run: &mut AllocationCycle) {
        if self.quotas.is_empty() {
            return;
        }
        self.find_no_headroom(run);
        self.quotas.all().for_each(|quota| self.note_if_exhausted(quota, run));
    }

    pub(crate) fn find_no_headroom(&self, run: &mut AllocationCycle) {
        let room = self.quotas.room(None);
        run.no_headroom = room.is_short_of(&self.kinds, &self.config.min_allocatable);
    }

    pub(crate) fn note_if_exhausted(&self, quota: QuotaIx, run: &mut AllocationCycle) {
        // Headroom can grow during a plan, when a guarantee is met. The remaining limit can only shrink.
        let limit = Headroom { headroom: Default::default(), ..self.quotas.room(Some(quota)) };
        if limit.is_short_of(&self.kinds, &self.config.min_allocatable) {
            let mut clients = self.quotas.clients(quota).clone();
            clients.subtract(&self.clients.own_least);
            run.exhausted.unite(&clients);
        }
    }

    fn sorted(&self, candidates: &BitSet, ranking: &AgentRanking<'_>) -> Vec<ClientIx> {
        let mut sorted: Vec<ClientIx> = candidates.ones().map(ClientIx::new).collect();
        let leaf = |client: &ClientIx| self.clients.get(*client).leaf;
        sorted.sort_unstable_by(|left, right| self.tree.compare(leaf(left), leaf(right), ranking));
        sorted
    }

    /// Returns the first client in order for which `serve` returns a result. If all resources are reserved, only the
    /// subtrees of the roles with reservations are searched.
    fn first_of<T>(
        &self,
        stock: &FreeResources,
        ranking: &AgentRanking<'_>,
        serve: &mut impl FnMut(ClientIx) -> Option<T>,
    ) -> Option<T> {
        let is_open = |(resource, _): (&Resource, u32)| resource.reservations.is_empty();
        if stock.resources.iter_counted().any(is_open) {
            return self.tree.first(self.tree.root(), ranking, serve);
        }
        let mut visited = Vec::new();
        let mut roles = stock.resources.iter_counted().filter_map(|(resource, _)| resource.reserved_role());
        roles.find_map(|role| {
            if visited.contains(&role) {
                return None;
            }
            visited.push(role);
            self.tree.first(self.tree.role_node(role.as_str())?, ranking, serve)
        })
    }
}
