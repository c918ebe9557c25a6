//! Allocation policy, quotas, weights and priorities, and the consumption of roles with a quota.
//!
//! Consumption is defined as in the allocator. It is the sum of all resources that are reserved for the role
//! or its descendants, whether they are in use or not, and of the unreserved, non-revocable scalars that
//! frameworks in these roles hold. The state tracks consumption only for roles with a quota, so that clusters
//! without quotas have no cost.
//!
//! The slots of services are charged what they own, and not what they hold; see `slot_quota.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, OrdSet};
use mesarch_types::{
    AgentId, FrameworkId, Priority, Quantities, Quota, Resource, Role, Weight, cbor, resource::Resources,
};
use minicbor::{Decode, Encode};

use crate::{
    apply_context::ApplyContext,
    machine::State,
    model::{Agent, PolicyScript},
    slot_quota::Adjustments,
};

/// Allocation policy of clusters that have not selected one.
pub const POLICY_DEFAULT: &str = "drf";
/// Maximum number of roles with a quota, of roles with a priority, and of frameworks with a priority.
pub(crate) const ENTRIES_MAX: usize = 10_000;

/// Allocation policy, quotas, weights, priorities and whitelist.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct AllocationPolicy {
    /// Selected allocation policy; `None` means [`POLICY_DEFAULT`].
    #[cbor(n(0), with = "cbor")]
    pub(crate) policy: Option<Arc<str>>,
    /// Weights by role. A role without an entry has the weight 1.
    #[cbor(n(1), with = "cbor::list")]
    pub(crate) weights: OrdMap<Role, Weight>,
    /// Quotas by top-level role. Empty quotas are not stored.
    #[cbor(n(2), with = "cbor::list")]
    pub(crate) quotas: OrdMap<Role, Quota>,
    /// Priorities of roles, without zeros.
    #[cbor(n(3), with = "cbor::list")]
    pub(crate) role_priorities: OrdMap<Role, Priority>,
    /// Priorities of frameworks, without zeros and without removed frameworks.
    #[cbor(n(4), with = "cbor::list")]
    pub(crate) framework_priorities: OrdMap<FrameworkId, Priority>,
    /// Hosts whose agents may be offered; `None` allows all hosts.
    #[cbor(n(5), with = "cbor")]
    pub(crate) whitelist: Option<OrdSet<Arc<str>>>,
    /// The script with the name `policy`; `None` for a built-in policy.
    #[cbor(n(6), with = "cbor", default, skip_if = "Option::is_none")]
    pub(crate) script: Option<Arc<PolicyScript>>,
    /// Consumption of each role with a quota, including offers, without zero amounts. Derived from the agents
    /// and their ledgers.
    #[cbor(skip)]
    pub(crate) consumed: OrdMap<Role, Quantities>,
    /// The corrections of `consumed` for the slots of services. Derived from the stacks.
    #[cbor(skip)]
    pub(crate) adjustments: Adjustments,
}

/// Direction of a change in consumption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    In,
    Out,
}

/// Consumption by top-level role.
pub(crate) type Consumption = BTreeMap<Role, Quantities>;

impl ApplyContext<'_> {
    /// Updates the consumption after a framework took or released resources for a role.
    pub(crate) fn count_held(&mut self, role: &Role, resources: &Resources, count: Direction) {
        if !self.state.allocation_settings.quotas.is_empty() {
            let amounts = counted_for(role, resources);
            self.state.allocation_settings.count(role.top_level(), &amounts, count);
        }
    }

    /// Adds or subtracts everything that an agent contributes to the consumption of roles.
    pub(crate) fn count_agent(&mut self, agent: &AgentId, count: Direction) {
        if self.state.allocation_settings.quotas.is_empty() {
            return;
        }
        let mut consumed = Consumption::new();
        if let Some(agent) = self.state.agents.get(agent) {
            add_agent(&mut consumed, agent, HoldingScope::All);
        }
        for (role, amounts) in &consumed {
            self.state.allocation_settings.count(role.as_str(), amounts, count);
        }
    }
}

impl AllocationPolicy {
    fn count(&mut self, top: &str, amounts: &Quantities, count: Direction) {
        let Some(sum) = self.consumed.get_mut(top) else { return };
        let new = match count {
            Direction::In => sum.saturating_add(amounts),
            Direction::Out => sum.saturating_sub(amounts),
        };
        *sum = new.without_zeros();
    }
}

/// Selects the holdings that count as consumption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldingScope {
    /// Resources in use and offered ones. Limits for new offers are checked against this sum.
    All,
    /// Only resources in use. This sum is shown to operators, and a new limit must not be below it.
    Used,
}

impl State {
    /// Consumption of every top-level role.
    pub(crate) fn consumption(&self, scope: HoldingScope) -> Consumption {
        let mut consumed = Consumption::new();
        for agent in self.agents() {
            add_agent(&mut consumed, agent, scope);
        }
        consumed
    }

    /// Recomputes the consumption of the roles with a quota.
    pub(crate) fn recount(&mut self) {
        let consumed = if self.allocation_settings.quotas.is_empty() {
            Consumption::new()
        } else {
            self.consumption(HoldingScope::All)
        };
        let of = |role: &Role| consumed.get(role).map(Quantities::without_zeros).unwrap_or_default();
        self.allocation_settings.consumed =
            self.allocation_settings.quotas.keys().map(|role| (role.clone(), of(role))).collect();
        self.allocation_settings.adjustments = Adjustments::of(self);
    }

    /// Total non-revocable resources of all agents.
    pub(crate) fn capacity(&self) -> Quantities {
        let totals = self.agents().map(|agent| agent.total().non_revocable().quantities());
        totals.fold(Quantities::default(), |sum, total| sum.saturating_add(&total))
    }
}

/// Resources that count against the quota of a role when one of its frameworks holds them.
pub(crate) fn counted(resources: &Resources) -> Quantities {
    resources.filter(Resource::counts_in_quota).quantities()
}

/// Like [`counted`], for the resources of any role. Preemptible work counts in no quota.
pub(crate) fn counted_for(role: &Role, resources: &Resources) -> Quantities {
    if role.is_preemptible() { Quantities::default() } else { counted(resources) }
}

fn add_agent(consumed: &mut Consumption, agent: &Agent, scope: HoldingScope) {
    let offered = agent.ledger.offered().iter().filter(|_| scope == HoldingScope::All);
    for ((_, role), held) in agent.ledger.used().iter().chain(offered) {
        add(consumed, role.top_level(), &counted(held));
    }
    for (role, amounts) in agent.replaced.values() {
        if let Some(sum) = consumed.get_mut(role.top_level()) {
            *sum = sum.saturating_sub(amounts);
        }
    }

    let total = agent.total();
    let reserved = |resource: &Resource| resource.reserved_role().map(|role| Role::from(role.top_level()));
    for top in total.iter_counted().filter_map(|(resource, _)| reserved(resource)).collect::<BTreeSet<Role>>()
    {
        let own = total.filter(|resource| reserved(resource).as_ref() == Some(&top));
        add(consumed, top.as_str(), &own.quantities());
    }
}

fn add(consumed: &mut Consumption, top: &str, amounts: &Quantities) {
    if amounts.is_empty() {
        return;
    }
    let sum = consumed.entry(Role::from(top)).or_default();
    *sum = sum.saturating_add(amounts);
}
