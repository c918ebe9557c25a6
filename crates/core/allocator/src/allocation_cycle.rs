//! The offers of one plan. Each offer counts in shares and quota until the plan ends.

use mesarch_types::{AgentId, FrameworkId, Millis, Resources, Role};

use crate::{
    accounting::Accounting,
    bit_set::BitSet,
    index::{AgentIx, ClientIx, NodeIx, QuotaIx},
    quota::{QuotaBounds, counts},
    resource_kinds::{Amount, FreeResources},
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

/// Working data of one plan.
#[derive(Debug, Default)]
pub(crate) struct AllocationCycle {
    pub(crate) now: Millis,
    pub(crate) offers_max: usize,
    pub(crate) plans: Vec<PlannedOffer>,
    /// Temporary allocations, which update shares and quota after each offer. They are undone at the end of
    /// the plan.
    booked: Vec<TentativeAllocation>,
    /// The amounts of all entries of `booked`, in the same order.
    amounts: Vec<Amount>,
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
struct TentativeAllocation {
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
    pub(crate) fn new(now: Millis, offers_max: usize, seed: u64) -> Self {
        Self { now, offers_max, seed, ..Self::default() }
    }

    /// Returns true if the plan may have no further offer.
    pub(crate) fn is_full(&self) -> bool {
        self.plans.len() >= self.offers_max
    }

    /// Reserves memory for about one offer per agent.
    pub(crate) fn reserve(&mut self, agents: usize) {
        let offers = agents.min(self.offers_max);
        self.plans.reserve(offers);
        self.booked.reserve(offers);
        self.amounts.reserve(4 * offers);
    }

    /// Adds an offer to the plan and removes its resources from `remainder`. Two parts for the same client
    /// form one offer.
    pub(crate) fn give(
        &mut self,
        accounting: &mut Accounting,
        remainder: &mut AgentRemainder,
        client: ClientIx,
        offerable: Resources,
    ) {
        self.book_tentatively(accounting, client, &offerable, &remainder.free_resources);

        let rest = remainder.free_resources.resources.saturating_sub(&offerable);
        match remainder.given.iter().find(|(recipient, _)| *recipient == client) {
            Some((_, index)) => self.plans[*index].resources += &offerable,
            None => {
                if !rest.is_empty() {
                    remainder.given.push((client, self.plans.len()));
                }
                self.plans.extend(plan_of(accounting, client, remainder.agent_ix, offerable));
            }
        }

        remainder.is_untouched = false;
        if rest.is_empty() {
            // No stage reads the traits of an empty remainder.
            remainder.free_resources.resources = rest;
        } else {
            remainder.free_resources =
                accounting.kinds.free_resources(rest, &accounting.config.min_allocatable);
        }
    }

    /// Records a temporary allocation. Shared resources are left out, because only the permanent accounting
    /// counts them once.
    fn book_tentatively(
        &mut self,
        accounting: &mut Accounting,
        client: ClientIx,
        offerable: &Resources,
        free_resources: &FreeResources,
    ) {
        // Update the shares.
        let begin = self.amounts.len();
        if offerable.ptr_eq(&free_resources.resources) {
            self.amounts.extend_from_slice(&free_resources.traits.amounts);
        } else {
            accounting.kinds.amounts(offerable, &mut self.amounts, |resource| !resource.shared);
        }
        let leaf = accounting.clients.get(client).leaf;
        let quota = accounting.clients.get(client).quota;
        accounting.tree.add_held(leaf, &self.amounts[begin..]);

        // Update limits and headroom.
        let countable = self.amounts.len();
        if !accounting.quotas.is_empty() {
            accounting.kinds.amounts(offerable, &mut self.amounts, counts);
            for (kind, amount) in &self.amounts[countable..] {
                accounting.quotas.give(quota, *kind, *amount);
            }
            self.update_no_headroom(accounting);
            if let Some(quota) = quota {
                self.note_if_exhausted(accounting, quota);
            }
        }

        self.booked.push(TentativeAllocation { leaf, quota, countable, end: self.amounts.len() });
        accounting.refresh_order();
    }

    /// Undoes the temporary allocations. An offer only counts once the state has confirmed it.
    pub(crate) fn undo_bookings(&self, accounting: &mut Accounting) {
        let mut begin = 0;
        for TentativeAllocation { leaf, quota, countable, end } in &self.booked {
            accounting.tree.undo_held(*leaf, &self.amounts[begin..*countable]);
            for (kind, amount) in &self.amounts[*countable..*end] {
                accounting.quotas.give(*quota, *kind, amount.wrapping_neg());
            }
            begin = *end;
        }
    }

    /// Finds the clients that cannot get unreserved resources because of quota.
    pub(crate) fn update_exhausted(&mut self, accounting: &Accounting) {
        if accounting.quotas.is_empty() {
            return;
        }

        self.update_no_headroom(accounting);
        for quota in accounting.quotas.all() {
            self.note_if_exhausted(accounting, quota);
        }
    }

    fn update_no_headroom(&mut self, accounting: &Accounting) {
        let room = accounting.quotas.room(None);
        self.no_headroom = room.is_short_of(&accounting.kinds, &accounting.config.min_allocatable);
    }

    fn note_if_exhausted(&mut self, accounting: &Accounting, quota: QuotaIx) {
        // Check only the limit, which can only shrink during a plan. Headroom can grow, when a guarantee is
        // met.
        let limit = QuotaBounds { headroom: Default::default(), ..accounting.quotas.room(Some(quota)) };
        if limit.is_short_of(&accounting.kinds, &accounting.config.min_allocatable) {
            let mut clients = accounting.quotas.clients(quota).clone();
            clients.subtract(&accounting.clients.with_own_minimum);
            self.exhausted.unite(&clients);
        }
    }
}

/// Returns the free resources of an agent; `None` if the agent has none or must not be offered.
pub(crate) fn remainder(accounting: &mut Accounting, agent_ix: AgentIx) -> Option<AgentRemainder> {
    accounting.agents.withheld_for_quota.clear(agent_ix.0);
    if !accounting.is_offerable(agent_ix) {
        return None;
    }

    let interval = accounting.agents.interval;
    let agent = &mut accounting.agents.slots[agent_ix];
    agent.begin_interval(interval);
    agent.learn_renewals(&accounting.clients);

    let free_resources = agent.free(&mut accounting.kinds, &accounting.config.min_allocatable);
    if free_resources.resources.is_empty() {
        accounting.agents.may_have_free.clear(agent_ix.0);
        return None;
    }

    let free_resources = accounting.without_set_aside(agent_ix, free_resources);
    accounting.agents.slots[agent_ix].check_blocked(&free_resources.resources);
    Some(AgentRemainder { agent_ix, free_resources, is_untouched: true, given: Vec::new() })
}

fn plan_of(
    accounting: &Accounting,
    client: ClientIx,
    agent_ix: AgentIx,
    resources: Resources,
) -> Option<PlannedOffer> {
    let agent = &accounting.agents.slots[agent_ix];
    let framework = accounting.clients.view_of(client)?;
    Some(PlannedOffer {
        framework: framework.id.clone(),
        role: accounting.clients.get(client).role.clone(),
        agent: agent.id.clone(),
        resources,
        framework_version: framework.version,
        agent_version: agent.version,
    })
}
