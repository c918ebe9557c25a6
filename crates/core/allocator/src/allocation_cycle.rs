//! Plans offers from the free resources: first for quota guarantees, then for all roles.

use mesarch_types::{AgentId, FrameworkId, Millis, Resources, Role};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    hash::mix,
    index::{AgentIx, ClientIx, NodeIx, QuotaIx},
    quota::counts,
    resource_kinds::{Amount, FreeResources},
    role_tree::{AgentRanking, RankContext},
};

/// An offer to propose. `apply` rejects it if a version or the free resources have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedOffer {
    /// The framework that receives the offer.
    pub framework: FrameworkId,
    /// The framework's role.
    pub role: Role,
    /// The agent that provides the resources.
    pub agent: AgentId,
    /// The resources, without role allocation.
    pub resources: Resources,
    /// Version of the framework on which the plan is based.
    pub framework_version: u64,
    /// Version of the agent on which the plan is based.
    pub agent_version: u64,
}

/// Number of agents that a plan visits for each allowed offer, and the minimum for the whole plan. This
/// bounds the work of plans with few allowed offers.
const VISITS_PER_OFFER: usize = 4;
const VISITS_MIN: usize = 1024;

/// Number of agents that are loaded into the CPU cache together. Agents are visited in a random-looking
/// order, so that a plan over a large cluster would otherwise mostly wait for memory.
const PREFETCH_AGENTS: usize = 16;

/// Working data of one plan.
#[derive(Debug, Default)]
pub(crate) struct AllocationCycle {
    pub(crate) now: Millis,
    pub(crate) offers_max: usize,
    pub(crate) plans: Vec<PlannedOffer>,
    /// Temporary allocations, which update shares and quota after each offer. They are undone at the end of
    /// the plan.
    pub(crate) booked: Vec<TentativeAllocation>,
    /// The amounts of all entries of `booked`, in the same order.
    pub(crate) amounts: Vec<Amount>,
    /// Reusable buffer for the clients that may get the next offer.
    pub(crate) candidates: BitSet,
    /// Reusable buffer for the candidates that could get nothing from the current agent.
    pub(crate) newly_blocked: Vec<ClientIx>,
    /// Roles whose guarantees were unmet at the start of the plan. Some may be met by now.
    pub(crate) guaranteed: Vec<(QuotaIx, NodeIx)>,
    /// Clients whose remaining limit is below the minimum offer.
    pub(crate) exhausted: BitSet,
    /// True if the headroom is below the minimum offer, so that no client can get unreserved resources.
    pub(crate) no_headroom: bool,
    /// Seed of this plan, for policies with random choices.
    pub(crate) seed: u64,
}

/// A temporary allocation: the part of the cycle's `amounts` up to `end`. The amounts from `countable` on
/// count for quota, the others for the shares of `leaf`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TentativeAllocation {
    leaf: NodeIx,
    quota: Option<QuotaIx>,
    countable: usize,
    end: usize,
}

/// The remaining resources of an agent during a plan.
#[derive(Debug)]
pub(crate) struct AgentRemainder {
    pub(crate) agent_ix: AgentIx,
    pub(crate) free_resources: FreeResources,
    /// True if `free_resources` still contains all free resources of the agent.
    pub(crate) is_untouched: bool,
    /// Clients that got an offer of this agent, with the index of their offer in the plan.
    pub(crate) given: Vec<(ClientIx, usize)>,
}

impl AllocationCycle {
    /// Creates a cycle that only determines the next client, for [`Allocator::explain`].
    pub(crate) fn for_explanation(now: Millis, seed: u64, guaranteed: Vec<(QuotaIx, NodeIx)>) -> Self {
        Self { now, seed, guaranteed, ..Self::default() }
    }

    /// Reserves memory for about one offer per agent.
    fn reserve(&mut self, agents: usize) {
        let offers = agents.min(self.offers_max);
        self.plans.reserve(offers);
        self.booked.reserve(offers);
        self.amounts.reserve(4 * offers);
    }
}

impl Allocator {
    /// Makes a plan; see [`Allocator::plan`].
    pub(crate) fn run(&mut self, now: Millis, offers_max: usize) -> Vec<PlannedOffer> {
        self.advance_interval(now);
        self.end_delays(now);
        self.revisit_for_renewed();

        let offers_max = offers_max.min(self.rate_limit.available(now));
        let mut cycle = AllocationCycle {
            now,
            offers_max,
            seed: mix(self.config.seed ^ mix(self.sequence)),
            ..AllocationCycle::default()
        };

        if offers_max > 0 && (self.gangs.is_due || !self.agents.dirty.is_empty()) {
            self.sequence += 1;
            let holds = self.serve_claims(&mut cycle);
            self.update_exhausted(&mut cycle);
            if self.quotas.has_unmet_guarantee() || self.may_defer() {
                self.run_all_stages(&mut cycle);
            } else {
                self.run_one_stage(&mut cycle);
            }
            // An offer only counts once the state has confirmed it.
            self.undo_bookings(&cycle);
            self.unbook_holds(holds);
        }

        self.rate_limit.spend(cycle.plans.len());
        cycle.plans
    }

    /// Plans without unmet guarantees and deferred clients: visits each agent once.
    fn run_one_stage(&mut self, cycle: &mut AllocationCycle) {
        let order = self.dirty_in_order(cycle);
        cycle.reserve(order.len());

        for (position, agent_ix) in order.iter().enumerate() {
            if cycle.plans.len() >= cycle.offers_max {
                return;
            }
            if position % PREFETCH_AGENTS == 0 {
                self.agents.prefetch(&order[position..order.len().min(position + PREFETCH_AGENTS)]);
            }

            self.agents.dirty.clear(agent_ix.0);
            if let Some(mut remainder) = self.remainder(*agent_ix) {
                self.serve_all(&mut remainder, None, cycle);
            }
        }
    }

    /// Serves unmet guarantees, then all roles, then deferred clients. Each stage ends on all agents before
    /// the next one starts, because quota applies to the whole cluster.
    fn run_all_stages(&mut self, cycle: &mut AllocationCycle) {
        cycle.guaranteed = self.guaranteed_roles();
        let order = self.dirty_in_order(cycle);

        // First stage: unmet guarantees.
        let mut remainders = Vec::with_capacity(order.len());
        for agent_ix in order {
            if cycle.plans.len() >= cycle.offers_max {
                return;
            }
            let Some(mut remainder) = self.remainder(agent_ix) else {
                self.agents.dirty.clear(agent_ix.0);
                continue;
            };
            let preferred = self.preferred(agent_ix);
            self.serve_guarantees(&mut remainder, preferred.as_ref(), cycle);
            remainders.push(remainder);
        }

        // Second stage: all roles. Agents that this stage does not reach stay dirty for the next plan.
        for remainder in &mut remainders {
            if cycle.plans.len() >= cycle.offers_max {
                break;
            }
            self.agents.dirty.clear(remainder.agent_ix.0);
            let preferred = self.preferred(remainder.agent_ix);
            self.serve_all(remainder, preferred.as_ref(), cycle);
        }

        // Deferred clients get the rest. Each one goes through both stages.
        for remainder in
            remainders.iter_mut().filter(|remainder| !remainder.free_resources.resources.is_empty())
        {
            // The headroom has kept the guaranteed amounts for these clients.
            for client in self.deferred(remainder.agent_ix) {
                let only = BitSet::only(client.0);
                self.serve_guarantees(remainder, Some(&only), cycle);
                self.serve_all(remainder, Some(&only), cycle);
                if remainder.free_resources.resources.is_empty() {
                    break;
                }
            }
        }
    }

    /// Returns the free resources of an agent; `None` if the agent has none or must not be offered.
    pub(crate) fn remainder(&mut self, agent_ix: AgentIx) -> Option<AgentRemainder> {
        self.agents.withheld_for_quota.clear(agent_ix.0);
        if !self.is_offerable(agent_ix) {
            return None;
        }

        let interval = self.agents.interval;
        let agent = &mut self.agents.slots[agent_ix];
        agent.begin_interval(interval);
        agent.learn_renewals(&self.clients);

        let free_resources = agent.free(&mut self.kinds, &self.config.min_allocatable);
        if free_resources.resources.is_empty() {
            self.agents.may_have_free.clear(agent_ix.0);
            return None;
        }

        let free_resources = self.without_holds(agent_ix, free_resources);
        self.agents.slots[agent_ix].check_blocked(&free_resources.resources);
        Some(AgentRemainder { agent_ix, free_resources, is_untouched: true, given: Vec::new() })
    }

    /// Handles clients that were added, revived or changed. The next plan visits all agents with free
    /// resources, and each visited agent unblocks these clients.
    pub(crate) fn revisit_for_renewed(&mut self) {
        if self.clients.renewed.is_empty() {
            return;
        }

        let mut wanted = self.clients.take_renewed();
        for client in wanted.ones().map(ClientIx) {
            // The current tick replaces `NOT_SEEN`. An earlier tick stays.
            let since = &mut self.clients.get_mut(client).unserved_since;
            *since = self.round.min(*since);
        }

        wanted.intersect(&self.clients.wanting);
        if !wanted.is_empty() {
            self.check_all_offers_soon();
            self.agents.dirty.unite(&self.agents.may_have_free);
        }
    }

    /// Updates the cached ranks.
    pub(crate) fn refresh_order(&mut self) {
        if self.ranker.advance(self.now) {
            self.tree.mark_all_stale();
        }
        self.tree.refresh(&RankContext { ranker: &self.ranker, kinds: &self.kinds });

        // If a script has just used up its budget, only some of the ranks are its own.
        if self.ranker.advance(self.now) {
            self.tree.mark_all_stale();
            self.tree.refresh(&RankContext { ranker: &self.ranker, kinds: &self.kinds });
        }
    }

    /// Context for ranking clients for one agent.
    pub(crate) fn ranking_of(&self, agent_ix: AgentIx, seed: u64) -> AgentRanking<'_> {
        AgentRanking::new(
            RankContext { ranker: &self.ranker, kinds: &self.kinds },
            self.agents.slots[agent_ix].view.as_ref(),
            mix(seed ^ self.agents.salts[agent_ix.0 as usize]),
        )
    }

    /// The agents to visit, in an order that depends only on the tick and their ids.
    ///
    /// If there are many more agents than allowed offers, only the first ones are returned. The others stay
    /// pending, which avoids sorting all agents for each of many small plans.
    fn dirty_in_order(&self, cycle: &AllocationCycle) -> Vec<AgentIx> {
        let key = |number: u32| (mix(self.agents.salts[number as usize] ^ self.round), AgentIx(number));
        let mut keyed: Vec<(u64, AgentIx)> = self.agents.dirty.ones().map(key).collect();
        let compare = |&(left_rank, left): &(u64, AgentIx), &(right_rank, right): &(u64, AgentIx)| {
            let by_id = || self.agents.slots[left].id.cmp(&self.agents.slots[right].id);
            left_rank.cmp(&right_rank).then_with(by_id)
        };

        let visits_max = cycle.offers_max.saturating_mul(VISITS_PER_OFFER).max(VISITS_MIN);
        if visits_max < keyed.len() {
            keyed.select_nth_unstable_by(visits_max, compare);
            keyed.truncate(visits_max);
        }

        keyed.sort_unstable_by(compare);
        keyed.into_iter().map(|(_, agent_ix)| agent_ix).collect()
    }

    /// First stage for one agent: serves the roles with unmet guarantees, including their descendants. With a
    /// `group`, only its clients are served.
    fn serve_guarantees(
        &mut self,
        remainder: &mut AgentRemainder,
        group: Option<&BitSet>,
        cycle: &mut AllocationCycle,
    ) {
        while cycle.plans.len() < cycle.offers_max
            && self.quotas.has_unmet_guarantee()
            && !remainder.free_resources.resources.is_empty()
        {
            let Some((client, offerable)) = self.pick_guaranteed(remainder, group, cycle) else {
                return;
            };
            self.give(remainder, client, offerable.resources, cycle);
        }
    }

    /// Second stage for one agent: serves all roles, as far as limits and unmet guarantees allow. With a
    /// `group`, only its clients are served.
    fn serve_all(
        &mut self,
        remainder: &mut AgentRemainder,
        group: Option<&BitSet>,
        cycle: &mut AllocationCycle,
    ) {
        while !remainder.free_resources.resources.is_empty() {
            if cycle.plans.len() >= cycle.offers_max {
                // The next plan offers the rest.
                self.agents.dirty.set(remainder.agent_ix.0);
                return;
            }

            let Some((client, offerable)) = self.pick(remainder, group, cycle) else {
                return;
            };
            if offerable.withheld {
                self.agents.withheld_for_quota.set(remainder.agent_ix.0);
            }
            self.give(remainder, client, offerable.resources, cycle);
        }
    }

    /// Adds an offer to the plan and removes its resources from `remainder`. Two parts for the same client
    /// form one offer.
    pub(crate) fn give(
        &mut self,
        remainder: &mut AgentRemainder,
        client: ClientIx,
        offerable: Resources,
        cycle: &mut AllocationCycle,
    ) {
        self.book_tentatively(client, &offerable, &remainder.free_resources, cycle);
        self.note_offer(client, remainder.agent_ix, &offerable);

        let rest = remainder.free_resources.resources.saturating_sub(&offerable);
        match remainder.given.iter().find(|(recipient, _)| *recipient == client) {
            Some((_, index)) => cycle.plans[*index].resources += &offerable,
            None => {
                if !rest.is_empty() {
                    remainder.given.push((client, cycle.plans.len()));
                }
                cycle.plans.extend(self.plan_of(client, remainder.agent_ix, offerable));
            }
        }

        remainder.is_untouched = false;
        if rest.is_empty() {
            // No stage reads the traits of an empty remainder.
            remainder.free_resources.resources = rest;
        } else {
            remainder.free_resources = self.kinds.free_resources(rest, &self.config.min_allocatable);
        }
    }

    /// Records a temporary allocation. Shared resources are left out, because only the permanent accounting
    /// counts them once.
    fn book_tentatively(
        &mut self,
        client: ClientIx,
        offerable: &Resources,
        free_resources: &FreeResources,
        cycle: &mut AllocationCycle,
    ) {
        // Update the shares.
        let begin = cycle.amounts.len();
        if offerable.ptr_eq(&free_resources.resources) {
            cycle.amounts.extend_from_slice(&free_resources.traits.amounts);
        } else {
            self.kinds.amounts(offerable, &mut cycle.amounts, |resource| !resource.shared);
        }
        let leaf = self.clients.get(client).leaf;
        let quota = self.clients.get(client).quota;
        self.tree.add_held(leaf, &cycle.amounts[begin..]);

        // Update limits and headroom.
        let countable = cycle.amounts.len();
        if !self.quotas.is_empty() {
            self.kinds.amounts(offerable, &mut cycle.amounts, counts);
            for (kind, amount) in &cycle.amounts[countable..] {
                self.quotas.give(quota, *kind, *amount);
            }
            self.update_no_headroom(cycle);
            if let Some(quota) = quota {
                self.note_if_exhausted(quota, cycle);
            }
        }

        cycle.booked.push(TentativeAllocation { leaf, quota, countable, end: cycle.amounts.len() });
        self.refresh_order();
    }

    fn undo_bookings(&mut self, cycle: &AllocationCycle) {
        let mut begin = 0;
        for TentativeAllocation { leaf, quota, countable, end } in &cycle.booked {
            self.tree.undo_held(*leaf, &cycle.amounts[begin..*countable]);
            for (kind, amount) in &cycle.amounts[*countable..*end] {
                self.quotas.give(*quota, *kind, amount.wrapping_neg());
            }
            begin = *end;
        }
    }

    fn plan_of(&self, client: ClientIx, agent_ix: AgentIx, resources: Resources) -> Option<PlannedOffer> {
        let agent = &self.agents.slots[agent_ix];
        let framework = self.clients.view_of(client)?;
        Some(PlannedOffer {
            framework: framework.id.clone(),
            role: self.clients.get(client).role.clone(),
            agent: agent.id.clone(),
            resources,
            framework_version: framework.version,
            agent_version: agent.version,
        })
    }
}
