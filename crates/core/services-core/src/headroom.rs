//! Finds the resources that are free, but kept for the guarantees of other roles.
//!
//! The leader's allocator withholds these resources, and the state does not record that. So a stack sees
//! room on an agent, but gets no offer. Every master can derive the amounts from the quotas and the load, and
//! apply the allocator's rule to them. Plans, warnings and the reasons of waits all do that here.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_allocator::allowed_by_guarantees;
use mesarch_state::{State, model::Agent};
use mesarch_types::{Quantities, Resources, Role, Scalar};

use crate::agents::resources::quota_of;

/// The resources that no regular task uses, and the claims on them. Offers count as free, because they end
/// soon. The default has no guarantees, and so allows everything.
#[derive(Debug, Default)]
pub struct Headroom {
    /// The free unreserved resources of the agents that may be offered.
    unreserved: Quantities,
    /// The free reserved resources of those agents, by top-level role.
    reserved: BTreeMap<Role, Quantities>,
    /// The consumption of each top-level role.
    consumed: BTreeMap<Role, Quantities>,
    unused_guarantees: BTreeMap<Role, Quantities>,
    unused_guarantees_sum: Quantities,
}

impl Headroom {
    /// Sums up the guarantees and the free resources of a cluster.
    pub fn of(state: &State) -> Self {
        if state.quotas().all(|quota| quota.guarantees().is_empty()) {
            return Self::default();
        }

        let mut headroom = Self { consumed: state.resources_in_use(), ..Self::default() };
        for quota in state.quotas() {
            let consumed = amounts_of(&headroom.consumed, quota.role());
            let unused = quota.guarantees().saturating_sub(&consumed);
            headroom.unused_guarantees_sum = headroom.unused_guarantees_sum.saturating_add(&unused);
            headroom.unused_guarantees.insert(quota.role().clone(), unused);
        }

        for agent in state.agents() {
            let free = offerable(state, agent);
            headroom.unreserved = headroom.unreserved.saturating_add(&quota_of(&free));
            add_reservations(&mut headroom.reserved, &free);
        }
        headroom
    }

    /// Returns the headroom after the loss of an agent. It can only answer [`Self::take`] for the teams that
    /// had work there, so that its cost does not grow with the number of teams.
    pub(crate) fn without(&self, state: &State, lost: &Agent) -> Self {
        let mut after = Self {
            unreserved: self.unreserved.saturating_sub(&quota_of(&offerable(state, lost))),
            unused_guarantees_sum: self.unused_guarantees_sum.clone(),
            ..Self::default()
        };

        // The work and the reservations on the lost agent no longer meet a guarantee.
        let mut released = BTreeMap::<Role, Quantities>::new();
        add_reservations(&mut released, &lost.total());
        for ((_, role), used) in lost.ledger.used() {
            let sum = released.entry(Role::from(role.top_level())).or_default();
            *sum = sum.saturating_add(&quota_of(used));
        }

        for (team, amounts) in released {
            let Some(quota) = state.quota(&team) else { continue };
            let consumed = amounts_of(&self.consumed, &team).saturating_sub(&amounts);
            let unused = quota.guarantees().saturating_sub(&consumed);
            let growth = unused.saturating_sub(&amounts_of(&self.unused_guarantees, &team));
            after.unused_guarantees_sum = after.unused_guarantees_sum.saturating_add(&growth);
            after.unused_guarantees.insert(team, unused);
        }
        after
    }

    /// Gives unreserved resources to `role`. Returns false, and changes nothing, if guarantees forbid that.
    pub(crate) fn take(&mut self, role: &Role, needs: &Quantities) -> bool {
        if role.is_preemptible() {
            return true;
        }
        let team = Role::from(role.top_level());
        if self.withheld(&team, needs).is_some() {
            return false;
        }

        self.unreserved = self.unreserved.saturating_sub(needs);
        if let Some(unused) = self.unused_guarantees.get_mut(&team) {
            let met = Quantities::min(unused, needs);
            *unused = unused.saturating_sub(&met);
            self.unused_guarantees_sum = self.unused_guarantees_sum.saturating_sub(&met);
        }
        true
    }

    /// Returns the reason why `role` cannot get `size` now, if the guarantees of other roles are the cause.
    pub fn shortage(&self, role: &Role, size: &Quantities) -> Option<String> {
        // A role can use its reservations, whatever other roles lack. Ports have no quota.
        let reserved = amounts_of(&self.reserved, &Role::from(role.top_level()));
        let mut needs = size.saturating_sub(&reserved);
        needs.set("ports".into(), Scalar(0));
        self.unreserved_shortage(role, &needs)
    }

    /// Like [`Self::shortage`], for work that cannot use reservations for `needs`.
    pub(crate) fn unreserved_shortage(&self, role: &Role, needs: &Quantities) -> Option<String> {
        if role.is_preemptible() {
            return None;
        }

        let name = self.withheld(&Role::from(role.top_level()), needs)?;
        Some(format!("{name}: too little is free beside what is kept for the guarantees of other roles"))
    }

    /// Returns a resource of which the guarantees leave a team too little, although all its needs are free.
    fn withheld(&self, team: &Role, needs: &Quantities) -> Option<Arc<str>> {
        if !self.unreserved.contains(needs) {
            return None;
        }

        let own = amounts_of(&self.unused_guarantees, team);
        let allowed = allowed_by_guarantees(&self.unreserved, &self.unused_guarantees_sum, &own);
        let (name, _) = needs.iter().find(|(name, needed)| *needed > allowed.get(name))?;
        Some(Arc::clone(name))
    }
}

fn amounts_of(by_team: &BTreeMap<Role, Quantities>, team: &Role) -> Quantities {
    by_team.get(team).cloned().unwrap_or_default()
}

/// The free resources of an agent; none if the agent may not be offered.
fn offerable(state: &State, agent: &Agent) -> Resources {
    if !agent.accepts_tasks() || !state.is_whitelisted(agent) {
        return Resources::default();
    }
    Resources::sum(agent.ledger.offered().values().chain([agent.available()]))
}

fn add_reservations(by_team: &mut BTreeMap<Role, Quantities>, resources: &Resources) {
    for resource in resources.iter() {
        if let Some(role) = resource.reserved_role()
            && let Some(amount) = resource.value.as_scalar()
        {
            let sum = by_team.entry(Role::from(role.top_level())).or_default();
            sum.set(resource.name.clone(), sum.get(&resource.name).saturating_add(amount));
        }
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
            ..Headroom::default()
        };

        for (role, most) in [("web", 0), ("db", 1), ("eng/ml", 2)] {
            assert_eq!(headroom.shortage(&role.into(), &cpus(most)), None);
            assert!(headroom.shortage(&role.into(), &cpus(most + 1)).is_some(), "{role}");
        }
        assert_eq!(headroom.shortage(&"web/preemptible".into(), &cpus(4)), None);
        assert!(headroom.shortage(&"web".into(), &"cpus:1;ports:1".parse().unwrap()).is_some());
    }

    #[test]
    fn guarantees_are_not_blamed_if_too_little_is_free_anyway() {
        let headroom =
            Headroom { unreserved: cpus(1), unused_guarantees_sum: cpus(2), ..Headroom::default() };
        assert_eq!(headroom.shortage(&"web".into(), &cpus(2)), None);
    }
}
