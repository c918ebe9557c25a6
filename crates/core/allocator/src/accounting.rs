//! The index over agents, frameworks, held resources, shares, quota and offer filters.
//!
//! [`Accounting`] keeps these parts consistent with each other, and has one file for each kind of change. It
//! plans no offers, and knows nothing of claims, gangs or the expiry of offers. If a change concerns those,
//! its method returns the affected clients or a flag.

mod agents;
mod arrivals;
mod filters;
mod frameworks;
mod idle;
mod intervals;
mod ledger;
mod order;
mod responsiveness;
mod settings;

use std::{cell::RefCell, collections::BTreeMap};

use mesarch_types::{AgentId, FrameworkId, Millis, PatternCache, Quantities, Resources, Role, TokenBucket};

use crate::{
    Config,
    agent::{Agents, Whitelist},
    bit_set::BitSet,
    client::Clients,
    eligibility::EligibilityContext,
    filter::Filters,
    index::{AgentIx, ClientIx},
    inverse_offers::Inverse,
    policy::Ranker,
    quota::Quotas,
    resource_kinds::{Amount, FreeResources, ResourceKinds},
    role_tree::{Tree, WeightAndPriority},
    room::usable,
};

/// Maximum number of offers of declined resources to idle clients, per second of cluster time and in one
/// burst.
const IDLE_OFFERS_PER_SECOND_MAX: u32 = 100;

/// The resources of the cluster, their holders, and the order of the clients.
#[derive(Clone, Debug)]
pub(crate) struct Accounting {
    pub(crate) config: Config,
    pub(crate) kinds: ResourceKinds,
    pub(crate) tree: Tree,
    pub(crate) ranker: Ranker,
    /// Weights and priorities of roles, including roles without frameworks.
    preferences: BTreeMap<Role, WeightAndPriority>,
    /// Priorities of frameworks, including unknown frameworks.
    priorities: BTreeMap<FrameworkId, i32>,
    pub(crate) quotas: Quotas,
    /// Hosts whose agents may be offered; `None` for all hosts.
    pub(crate) whitelist: Option<Whitelist>,
    pub(crate) agents: Agents,
    pub(crate) clients: Clients,
    pub(crate) filters: Filters,
    pub(crate) inverse: Inverse,
    /// The free resources that the current plan or query has set aside. Empty between two plans.
    set_aside: BTreeMap<AgentIx, Resources>,
    /// The agents on which room has been booked since the last [`Self::revisit_booked_agents`].
    pub(crate) booked_agents: BitSet,
    /// Agents that defer quiet frameworks after the expiry of an offer, with the time at which this ends.
    reclaimed: BTreeMap<AgentIx, Millis>,
    /// Compiled patterns of offer constraints. A pattern is compiled at its first use.
    pub(crate) patterns: RefCell<PatternCache>,
    /// Rate limit for planned offers.
    pub(crate) rate_limit: TokenBucket,
    /// Rate limit for offers of declined resources to idle clients.
    pub(crate) idle_rate_limit: TokenBucket,
    /// Number of plans so far. Policies with random choices use it as a part of their seed.
    pub(crate) sequence: u64,
    /// The latest cluster time that a caller has passed.
    pub(crate) now: Millis,
    /// The last handled tick.
    pub(crate) round: u64,
    /// True if an interval has ended and its declined resources must be forgotten.
    interval_ended: bool,
    /// Reusable buffer for amounts, empty between two calls.
    scratch: Vec<Amount>,
    /// Number of times that more was given back than was held. This means a bug in the caller.
    pub(crate) mismatches: u64,
}

impl Accounting {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            kinds: ResourceKinds::new(config.excluded_names.clone()),
            rate_limit: TokenBucket::new(config.offers_per_second_max),
            idle_rate_limit: TokenBucket::new(IDLE_OFFERS_PER_SECOND_MAX),
            ranker: Ranker::new(config.policy.clone()),
            config,
            tree: Tree::new(),
            preferences: BTreeMap::new(),
            priorities: BTreeMap::new(),
            quotas: Quotas::default(),
            whitelist: None,
            agents: Agents::default(),
            clients: Clients::default(),
            filters: Filters::default(),
            inverse: Inverse::default(),
            set_aside: BTreeMap::new(),
            booked_agents: BitSet::default(),
            reclaimed: BTreeMap::new(),
            now: Millis::ZERO,
            patterns: RefCell::default(),
            sequence: 0,
            round: 0,
            interval_ended: false,
            scratch: Vec::new(),
            mismatches: 0,
        }
    }

    pub(crate) fn pair(
        &self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
    ) -> Option<(ClientIx, AgentIx)> {
        Some((self.clients.by_names(framework, role)?, self.agents.find(agent)?))
    }

    /// Returns true if the agent may be offered: it is known, active and on the whitelist.
    pub(crate) fn is_offerable(&self, agent_ix: AgentIx) -> bool {
        self.agents.slots[agent_ix].is_offerable(self.whitelist.as_ref())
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

    /// Returns true if the role's guarantee names one of these resources, and has room for each that it
    /// names.
    pub(crate) fn guarantee_covers(&self, client: ClientIx, total: &Quantities) -> bool {
        let Some(quota_ix) = self.clients.get(client).quota else { return false };
        let quota = &self.quotas.get(quota_ix).quota;
        let consumed = self.quotas.consumed(quota.role(), &self.kinds).unwrap_or_default();
        let unused = quota.guarantees().saturating_sub(&consumed);

        let is_named = |name: &str| !quota.guarantees().get(name).is_zero();
        total.iter().any(|(name, _)| is_named(name))
            && total.iter().all(|(name, amount)| !is_named(name) || amount <= unused.get(name))
    }

    // Resources that are set aside for the duration of a plan or a query.

    /// Hides free resources of an agent from the later stages.
    pub(crate) fn set_aside(&mut self, agent_ix: AgentIx, resources: &Resources) {
        *self.set_aside.entry(agent_ix).or_default() += resources;
    }

    /// Undoes [`Self::set_aside`].
    pub(crate) fn put_back(&mut self, agent_ix: AgentIx, resources: &Resources) {
        let set_aside = self.set_aside.entry(agent_ix).or_default();
        *set_aside = set_aside.saturating_sub(resources);
    }

    /// Ends a plan or a query.
    pub(crate) fn put_back_all(&mut self) {
        self.set_aside.clear();
    }

    /// Removes the resources that are set aside from the free resources of an agent.
    pub(crate) fn without_set_aside(&mut self, agent_ix: AgentIx, free: FreeResources) -> FreeResources {
        let Some(set_aside) = self.set_aside.get(&agent_ix) else { return free };
        self.kinds.free_resources(free.resources.saturating_sub(set_aside), &self.config.min_allocatable)
    }

    /// The free resources of an agent that a role can use, without those that are set aside.
    pub(crate) fn free_for(&self, role: &Role, agent_ix: AgentIx) -> Resources {
        let free = usable(&self.agents.slots[agent_ix].free_resources(), role);
        match self.set_aside.get(&agent_ix) {
            Some(set_aside) => free.saturating_sub(set_aside),
            None => free,
        }
    }

    /// Makes the next plan visit the agents on which other bookings could lead to other offers.
    ///
    /// A booking that is left out frees room and quota. A new one may fit into the room of others, and frees
    /// the headroom of its guarantee.
    pub(crate) fn revisit_booked_agents(&mut self) {
        for agent_ix in std::mem::take(&mut self.booked_agents).ones().map(AgentIx) {
            if self.agents.slots.get(agent_ix).is_some() {
                self.agents.dirty.set(agent_ix.0);
            }
        }
        self.agents.dirty.unite(&self.agents.withheld_for_quota);
    }
}
