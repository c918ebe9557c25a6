//! The allocator's data about agents and frameworks.
//!
//! The crate `state` creates these views. The planner reads them. `apply` checks a plan with the same
//! predicates, so that both always decide the same way.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{
    AgentCapabilities, AgentId, Attribute, Constraints, FrameworkCapabilities, FrameworkCapability,
    FrameworkId, Role,
    resource::{Quantities, Resource, Resources},
};

/// Properties of an agent that affect offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentView {
    /// Id of the agent.
    pub id: AgentId,
    /// Host name of the agent.
    pub hostname: Arc<str>,
    /// Attributes in the agent's order.
    pub attributes: Arc<[Attribute]>,
    /// Total resources, including revocable ones, without an allocated role.
    pub total: Resources,
    /// Capabilities of the agent.
    pub capabilities: AgentCapabilities,
    /// True if the agent's resources may be offered: it is attached or expected, and neither draining nor
    /// deactivated.
    pub active: bool,
    /// Region of the agent; `None` if it is the masters' own region.
    pub region: Option<Arc<str>>,
    /// Zone of the agent.
    pub zone: Option<Arc<str>>,
    /// Planned outage, if maintenance is scheduled.
    pub unavailability: Option<Unavailability>,
    /// Increases with every change of attributes, capabilities, activation or total. A plan contains the
    /// version that it is based on.
    pub version: u64,
}

/// A planned outage. Only displayed and compared: no decision compares it with the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct Unavailability {
    /// Start in nanoseconds since 1970-01-01T00:00:00Z, as set by the operator.
    #[n(0)]
    pub start_ns: i64,
    /// Duration in nanoseconds; `None` if the outage has no planned end.
    #[n(1)]
    pub duration_ns: Option<i64>,
}

/// Maximum size of the script of an allocation policy, in bytes.
pub const SCRIPT_BYTES_MAX: usize = 16 * 1024;

/// The values of a framework's labels by key, which can be repeated. An absent value is empty.
pub type FrameworkLabels = Arc<BTreeMap<String, BTreeSet<String>>>;

/// Properties of a framework that affect offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameworkView {
    /// Id of the framework.
    pub id: FrameworkId,
    /// The name that the framework has chosen.
    pub name: Arc<str>,
    /// The labels that the framework has chosen.
    pub labels: FrameworkLabels,
    /// Roles of the framework.
    pub roles: BTreeSet<Role>,
    /// Roles for which the framework wants no offers at present.
    pub suppressed: BTreeSet<Role>,
    /// Capabilities of the framework.
    pub capabilities: FrameworkCapabilities,
    /// True if the framework is connected and may receive offers.
    pub active: bool,
    /// True for the framework of a stack, whose scheduler runs in the leader.
    pub is_built_in: bool,
    /// Minimum offer sizes by role. A role without an entry uses the default of the cluster. An empty list
    /// accepts offers of any size.
    pub min_allocatable: BTreeMap<Role, Vec<Quantities>>,
    /// Offer constraints by role. A role without an entry accepts any agent.
    pub constraints: BTreeMap<Role, Constraints>,
    /// Increases with every change of the other fields. A plan contains the version that it is based on.
    pub version: u64,
}

impl FrameworkView {
    /// Returns true if the framework wants offers for `role` now.
    pub fn wants(&self, role: &Role) -> bool {
        self.active && self.roles.contains(role) && !self.suppressed.contains(role)
    }
}

/// Returns true if a framework with these capabilities may be offered `resource`. Shared, revocable and
/// refined resources each require a capability.
pub fn can_handle(capabilities: FrameworkCapabilities, resource: &Resource) -> bool {
    let has = |one| capabilities.has(one);
    let handles_sharing = !resource.shared || has(FrameworkCapability::SharedResources);
    let handles_revocation = !resource.revocable || has(FrameworkCapability::RevocableResources);
    let handles_refinement =
        resource.reservations.len() < 2 || has(FrameworkCapability::ReservationRefinement);
    handles_sharing && handles_revocation && handles_refinement
}

/// Returns true if `offered` is large enough for an offer: it contains at least one of the `alternatives`, or
/// there are none.
pub fn is_allocatable(offered: &Resources, alternatives: &[Quantities]) -> bool {
    alternatives.is_empty()
        || alternatives.iter().any(|least| least.iter().all(|(name, amount)| offered.size_of(name) >= amount))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn r(text: &str) -> Resources {
        crate::parse_resources(text, &Role::any()).unwrap()
    }

    #[test]
    fn an_offer_needs_at_least_one_of_the_minimum_amounts() {
        let q = |text: &str| text.parse::<Quantities>().expect("good");
        let default = [q("cpus:0.01"), q("mem:32")];
        for (offered, expect) in
            [("cpus:0.01", true), ("mem:32", true), ("cpus:0.009;mem:31", false), ("disk:9999", false)]
        {
            assert_eq!(is_allocatable(&r(offered), &default), expect, "{offered}");
        }
        assert!(is_allocatable(&r(""), &[]));
        for (least, expect) in
            [("cpus:1;ports:3", true), ("ports:4", false), ("tags:2", true), ("tags:2.5", false)]
        {
            assert_eq!(
                is_allocatable(&r("cpus:1;ports:[1-2];ports(a):[7-7];tags:{a,b}"), &[q(least)]),
                expect,
                "{least}"
            );
        }
    }

    #[test]
    fn special_resources_need_their_capability() {
        let parse = |text| crate::resource::parse_resources(text, &Role::any()).expect("good");
        let all = parse("cpus:1;cpus{REV}:2;cpus(a)(a/b,p):3");
        for (capability, expect) in [
            (FrameworkCapability::MultiRole, "cpus:1"),
            (FrameworkCapability::RevocableResources, "cpus:1;cpus{REV}:2"),
            (FrameworkCapability::ReservationRefinement, "cpus:1;cpus(a)(a/b,p):3"),
        ] {
            let capabilities = FrameworkCapabilities::NONE.with(capability);
            assert_eq!(all.filter(|resource| can_handle(capabilities, resource)), parse(expect));
        }
    }
}
