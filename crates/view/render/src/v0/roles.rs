//! The endpoint `/roles`.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{State, Viewer};
use mesarch_types::{
    FrameworkId, Role,
    resource::{Resources, Value},
};
use serde::Serialize;

/// Amounts by resource name. Omits zeros. Ranges and sets are represented by their size.
type Quantities = BTreeMap<String, f64>;

#[derive(Serialize)]
pub(super) struct RolesView<'a> {
    roles: Vec<RoleView<'a>>,
}

#[derive(Serialize)]
struct RoleView<'a> {
    name: String,
    weight: f64,
    quota: QuotaView,
    resources: Quantities,
    allocated: Quantities,
    offered: Quantities,
    reserved: Quantities,
    frameworks: Vec<&'a str>,
}

/// The quota of a top-level role and the resources that count against it. Without a quota, the guarantee and
/// the limit are empty.
#[derive(Serialize)]
struct QuotaView {
    role: String,
    guarantee: Quantities,
    limit: Quantities,
    consumed: Quantities,
}

/// The frameworks of a role, and its resources on all agents.
#[derive(Default)]
pub(crate) struct RoleHoldings<'a> {
    pub(crate) frameworks: Vec<&'a FrameworkId>,
    pub(crate) allocated: Vec<Resources>,
    pub(crate) offered: Vec<Resources>,
    reserved: Vec<Resources>,
}

pub(super) fn list<'a>(state: &'a State, viewer: Viewer<'_>) -> RolesView<'a> {
    let holdings = role_holdings(state, viewer);
    RolesView { roles: holdings.iter().map(|(role, held)| view(state, role, held)).collect() }
}

/// Returns all visible roles that have frameworks, resources, reservations, a weight or a quota, and their
/// parent roles.
pub(crate) fn role_holdings<'a>(state: &'a State, viewer: Viewer<'_>) -> BTreeMap<Role, RoleHoldings<'a>> {
    let mut all = holdings(state);
    let mut names: BTreeSet<Role> = all.keys().cloned().collect();
    names.extend(state.weights().map(|(role, _)| role.clone()));
    names.extend(state.quotas().map(|quota| quota.role().clone()));
    let ancestors: Vec<Role> = names.iter().flat_map(|role| role.ancestors().map(Role::from)).collect();
    names.extend(ancestors);

    for role in names {
        all.entry(role).or_default();
    }

    all.retain(|role, _| viewer.sees_role(role));
    all
}

fn holdings(state: &State) -> BTreeMap<Role, RoleHoldings<'_>> {
    let mut all: BTreeMap<Role, RoleHoldings<'_>> = BTreeMap::new();
    for framework in state.frameworks() {
        for role in &framework.spec.roles {
            all.entry(role.clone()).or_default().frameworks.push(&framework.id);
        }
    }

    for agent in state.agents() {
        for ((_, role), used) in agent.shown_used().iter() {
            all.entry(role.clone()).or_default().allocated.push(used.clone());
        }
        for ((_, role), offered) in agent.shown_offered().iter() {
            all.entry(role.clone()).or_default().offered.push(offered.clone());
        }
        for resource in agent.total().iter() {
            if let Some(role) = resource.reserved_role() {
                let reserved = Resources::new([resource.clone()]).unwrap_or_default();
                all.entry(role.clone()).or_default().reserved.push(reserved);
            }
        }
    }
    all
}

fn view<'a>(state: &'a State, role: &Role, held: &RoleHoldings<'a>) -> RoleView<'a> {
    let allocated = quantities(&held.allocated);
    let offered = quantities(&held.offered);
    let unreserved_use: Vec<Resources> = if role.is_preemptible() {
        Vec::new()
    } else {
        held.allocated.iter().map(Resources::unreserved).collect()
    };
    let quota = state.quota(role);

    RoleView {
        weight: state.weight(role).thousandths() as f64 / 1000.0,
        quota: QuotaView {
            role: role.to_string(),
            guarantee: quota.map(|quota| amounts(quota.guarantees())).unwrap_or_default(),
            limit: quota.map(|quota| amounts(quota.limits())).unwrap_or_default(),
            consumed: quantities(held.reserved.iter().chain(&unreserved_use)),
        },
        resources: quantities(held.allocated.iter().chain(&held.offered)),
        allocated,
        offered,
        reserved: quantities(&held.reserved),
        frameworks: held.frameworks.iter().map(|framework| framework.as_str()).collect(),
        name: role.to_string(),
    }
}

/// Converts the amounts of a quota. Zeros are kept, because a limit can be zero.
fn amounts(quantities: &mesarch_types::Quantities) -> Quantities {
    quantities.iter().map(|(kind, amount)| (kind.to_string(), amount.to_f64())).collect()
}

fn quantities<'a>(all: impl IntoIterator<Item = &'a Resources>) -> Quantities {
    let mut sum: BTreeMap<String, i64> = BTreeMap::new();
    for resource in all.into_iter().flat_map(Resources::iter) {
        let thousandths = match &resource.value {
            Value::Scalar(amount) => amount.thousandths(),
            Value::Ranges(ranges) => i64::try_from(ranges.count()).unwrap_or(i64::MAX).saturating_mul(1000),
            Value::Set(set) => i64::try_from(set.count()).unwrap_or(i64::MAX).saturating_mul(1000),
        };
        let amount = sum.entry(resource.name.to_string()).or_default();
        *amount = amount.saturating_add(thousandths);
    }

    sum.into_iter()
        .filter(|(_, amount)| *amount != 0)
        .map(|(name, amount)| (name, amount as f64 / 1000.0))
        .collect()
}
