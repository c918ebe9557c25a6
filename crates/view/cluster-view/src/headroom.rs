//! Detects work that waits because free resources are kept for the guarantees of other roles.
//!
//! The leader's allocator withholds these resources, and the state does not record that. So a stack sees
//! room on an agent, but gets no offer. Every master can derive the cause from the quotas and the load.

use std::collections::BTreeMap;

use mesarch_state::State;
use mesarch_types::{Quantities, Resource, Resources, Role};

use crate::View;

/// The resources that no regular task uses, and the claims on them. Offers count as free, because they end
/// soon.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    /// The free unreserved resources of the agents that may be offered.
    unreserved: Quantities,
    /// The free reserved resources of those agents, by top-level role.
    reserved: BTreeMap<Role, Quantities>,
    unused_guarantees: BTreeMap<Role, Quantities>,
    unused_guarantees_sum: Quantities,
}

impl Headroom {
    fn of(state: &State) -> Self {
        let mut headroom = Self::default();
        if state.quotas().all(|quota| quota.guarantees().is_empty()) {
            return headroom;
        }

        let mut consumption = state.consumption_in_use();
        for quota in state.quotas() {
            let consumed = consumption.remove(quota.role()).unwrap_or_default();
            let unused = quota.guarantees().saturating_sub(&consumed);
            headroom.unused_guarantees_sum = headroom.unused_guarantees_sum.saturating_add(&unused);
            headroom.unused_guarantees.insert(quota.role().clone(), unused);
        }

        for agent in state.agents().filter(|agent| agent.accepts_tasks() && state.is_whitelisted(agent)) {
            headroom.add_free(&Resources::sum(agent.ledger.offered().values().chain([agent.available()])));
        }
        headroom
    }

    fn add_free(&mut self, free: &Resources) {
        self.unreserved =
            self.unreserved.saturating_add(&free.filter(Resource::counts_in_quota).quantities());

        for resource in free.iter() {
            if let Some(role) = resource.reserved_role()
                && let Some(amount) = resource.value.as_scalar()
            {
                let sum = self.reserved.entry(Role::from(role.top_level())).or_default();
                sum.set(resource.name.clone(), sum.get(&resource.name).saturating_add(amount));
            }
        }
    }

    /// Returns the reason why `role` cannot get `size` now, if the guarantees of other roles are the cause.
    pub(crate) fn shortage(&self, role: &Role, size: &Quantities) -> Option<String> {
        if role.is_preemptible() {
            return None;
        }

        let team = Role::from(role.top_level());
        let none = Quantities::default();
        let own = self.unused_guarantees.get(&team).unwrap_or(&none);
        let kept = Quantities::min(&self.unused_guarantees_sum.saturating_sub(own), &self.unreserved);
        let spare = self.unreserved.saturating_sub(&kept);

        // A role can use its reservations and its own guarantee, whatever other roles lack.
        let needs = size.saturating_sub(self.reserved.get(&team).unwrap_or(&none));
        if !self.unreserved.contains(&needs) {
            return None;
        }

        let (name, _) = needs.iter().find(|(name, needed)| *needed > spare.get(name).max(own.get(name)))?;
        Some(format!("{name}: too little is free beside what is kept for the guarantees of other roles"))
    }
}

impl View {
    /// Returns the headroom, which is empty if the user may not know the load of the cluster.
    pub(crate) fn headroom(&self) -> &Headroom {
        self.headroom.get_or_init(|| self.state_with_load.as_ref().map(Headroom::of).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus(number: u32) -> Quantities {
        format!("cpus:{number}").parse().unwrap()
    }

    #[test]
    fn guarantees_do_not_keep_a_role_from_its_own_resources_or_from_borrowing() {
        let headroom = Headroom {
            unreserved: cpus(4),
            reserved: [("db".into(), cpus(1))].into(),
            unused_guarantees: [("eng".into(), cpus(2)), ("ops".into(), cpus(4))].into(),
            unused_guarantees_sum: cpus(6),
        };

        for (role, most) in [("web", 0), ("db", 1), ("eng/ml", 2)] {
            assert_eq!(headroom.shortage(&role.into(), &cpus(most)), None);
            assert!(headroom.shortage(&role.into(), &cpus(most + 1)).is_some(), "{role}");
        }
        assert_eq!(headroom.shortage(&"web/preemptible".into(), &cpus(4)), None);
    }

    #[test]
    fn guarantees_are_not_blamed_if_too_little_is_free_anyway() {
        let headroom =
            Headroom { unreserved: cpus(1), unused_guarantees_sum: cpus(2), ..Headroom::default() };
        assert_eq!(headroom.shortage(&"web".into(), &cpus(2)), None);
    }
}
