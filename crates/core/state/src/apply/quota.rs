//! Quotas: checks of an operator's change, withdrawal of offers for it, and the limit check for new offers.

use std::{cmp::Reverse, collections::BTreeSet};

use mesarch_types::{OfferId, Quantities, Quota, QuotaError, Role, resource::Resources};

use crate::{
    allocation_policy::{ENTRIES_MAX, counted, counted_for},
    apply_context::{ApplyContext, Rescind},
    command::{OfferItem, SetQuota},
    outcome::{CommandRejection, OfferRefusal, OperatorError, Outcome},
};

impl ApplyContext<'_> {
    /// Sets all of the quotas or none. Withdraws offers that exceed the new limits, and then further offers
    /// until the new guarantees can be satisfied. The newest offers are withdrawn first.
    pub(crate) fn set_quota(&mut self, c: SetQuota) -> Result<Outcome, CommandRejection> {
        if let Some(denial) =
            c.must_exist.and_then(|must_exist| self.violated_precondition(&c.quotas, must_exist))
        {
            return Ok(Outcome::Denied(denial));
        }
        if !c.force
            && let Some(denial) = c.quotas.iter().find_map(|quota| self.lowered_service_limit(quota))
        {
            return Ok(Outcome::Denied(denial));
        }

        let before = self.state.allocation_settings.quotas.clone();
        for quota in &c.quotas {
            if quota.is_none() {
                self.state.allocation_settings.quotas.remove(quota.role());
            } else {
                self.state.allocation_settings.quotas.insert(quota.role().clone(), quota.clone());
            }
        }

        if self.state.allocation_settings.quotas.len() > ENTRIES_MAX {
            self.state.allocation_settings.quotas = before;
            return Err(CommandRejection::Full("quotas"));
        }
        if !c.force
            && let Err(denial) = self.check_quotas(&c.quotas)
        {
            self.state.allocation_settings.quotas = before;
            return Ok(Outcome::Denied(denial));
        }

        self.state.recount();
        let rescinded = self.enforce_limits(&c.quotas) + self.free_guarantees(&c.quotas);
        self.policy_changed();
        Ok(Outcome::Changed { rescinded })
    }

    /// Returns an error for the first role that violates the precondition: with `must_exist` each role must
    /// have a quota, otherwise none may have one.
    fn violated_precondition(&self, quotas: &[Quota], must_exist: bool) -> Option<OperatorError> {
        let has = |role: &Role| self.state.allocation_settings.quotas.contains_key(role);
        let role = quotas.iter().map(Quota::role).find(|role| has(role) != must_exist)?.clone();
        Some(if must_exist { OperatorError::HasNoQuota(role) } else { OperatorError::HasQuota(role) })
    }

    /// Finds a service that may use more memory than it reserves. A first limit for memory ends that at its
    /// next restart.
    fn lowered_service_limit(&self, quota: &Quota) -> Option<OperatorError> {
        let limits_memory = |quota: &Quota| quota.limits().get_exact("mem").is_some();
        let role = quota.role();
        if !limits_memory(quota) || self.state.allocation_settings.quotas.get(role).is_some_and(limits_memory)
        {
            return None;
        }

        let stacks = self
            .state
            .stacks()
            .filter(|stack| !stack.is_detached_run && stack.role.top_level() == role.as_str());
        for stack in stacks {
            for name in stack.services.keys() {
                let Some(spec) = stack.current_spec(name) else { continue };
                let reserved = spec.template.resources.get("mem");
                if spec.template.memory_limit().is_some_and(|limit| limit > reserved.to_f64()) {
                    let service = format!("{}/{name}", stack.name);
                    let error = QuotaError::LowersServiceLimit { service, reserved };
                    return Some(OperatorError::Quota { role: role.clone(), error });
                }
            }
        }
        None
    }

    /// Checks that the limits cover the present use, and that the cluster can satisfy the sum of all
    /// guarantees.
    fn check_quotas(&self, new: &[Quota]) -> Result<(), OperatorError> {
        let in_use = self.state.consumption_in_use();
        for quota in new {
            let consumed = in_use.get(quota.role()).cloned().unwrap_or_default();
            let denied = |error| OperatorError::Quota { role: quota.role().clone(), error };
            quota.check_consumption(&consumed).map_err(denied)?;
        }

        let Some(guaranteed) = new.iter().find(|quota| !quota.guarantees().is_empty()) else {
            return Ok(());
        };
        Quota::check_capacity(self.state.allocation_settings.quotas.values(), &self.state.capacity())
            .map_err(|error| OperatorError::Quota { role: guaranteed.role().clone(), error })
    }

    /// Withdraws offers of roles that exceed their limits, until the roles are within them or have no more
    /// offers.
    fn enforce_limits(&mut self, new: &[Quota]) -> u32 {
        let roles: BTreeSet<&Role> = new.iter().map(Quota::role).collect();
        let own = |role: &Role| roles.contains(&Role::from(role.top_level()));

        let mut rescinded = 0;
        for offer in self.offers_of(own) {
            let Some(known) = self.state.offers.get(&offer) else { continue };
            let amounts = counted_for(&known.role, &known.resources.without_allocation());
            if self.is_over(known.role.top_level(), &amounts) {
                self.withdraw_offer(&offer, Rescind::Announced);
                rescinded += 1;
            }
        }
        rescinded
    }

    /// Returns true if the role exceeds its limit for one of these resources.
    fn is_over(&self, top: &str, amounts: &Quantities) -> bool {
        let allocation_settings = &self.state.allocation_settings;
        let (Some(quota), Some(consumed)) = (allocation_settings.quotas.get(top), self.state.consumed(top))
        else {
            return false;
        };
        quota.limits().iter().any(|(kind, limit)| !amounts.get(kind).is_zero() && consumed.get(kind) > limit)
    }

    /// Withdraws offers until the free resources cover all unsatisfied guarantees. Offers to roles that have
    /// a guarantee for the same resources stay.
    fn free_guarantees(&mut self, new: &[Quota]) -> u32 {
        let kinds = new.iter().flat_map(|quota| quota.guarantees().iter().map(|(kind, _)| kind.clone()));
        let kinds: BTreeSet<_> = kinds.collect();
        if kinds.is_empty() {
            return 0;
        }

        let all = self.lacking(Quantities::default());
        let mut lacking: Quantities = all
            .iter()
            .filter(|(kind, _)| kinds.contains(*kind))
            .map(|(kind, more)| (kind.clone(), more))
            .collect();

        let mut rescinded = 0;
        for offer in self.offers_of(|_| true) {
            if lacking.is_empty() {
                break;
            }
            let Some(known) = self.state.offers.get(&offer) else { continue };
            if self.blocks_guarantee(&known.role, &known.resources, &lacking) {
                let amounts = counted_for(&known.role, &known.resources.without_allocation());
                self.withdraw_offer(&offer, Rescind::Announced);
                lacking = lacking.saturating_sub(&amounts);
                rescinded += 1;
            }
        }
        rescinded
    }

    /// Returns true if an offer has resources that are `lacking`, and its role has no guarantee for any of
    /// its resources.
    pub(super) fn blocks_guarantee(&self, role: &Role, offered: &Resources, lacking: &Quantities) -> bool {
        let amounts = counted_for(role, &offered.without_allocation());
        amounts.iter().any(|(kind, _)| !lacking.get(kind).is_zero()) && !self.has_guarantee(role, &amounts)
    }

    fn has_guarantee(&self, role: &Role, amounts: &Quantities) -> bool {
        let quota = self.state.allocation_settings.quotas.get(role.top_level());
        quota
            .is_some_and(|quota| amounts.iter().any(|(kind, _)| quota.guarantees().get_exact(kind).is_some()))
    }

    /// Returns the resources that the guarantees would lack if these offers were issued.
    pub(super) fn lacking_after(&self, planned: &[OfferItem]) -> Quantities {
        let mut taken = Quantities::default();
        if self.state.quotas().all(|quota| quota.guarantees().is_empty()) {
            return taken;
        }

        for item in planned {
            let amounts = counted_for(&item.role, &item.resources.without_allocation());
            if !self.has_guarantee(&item.role, &amounts) {
                taken = taken.saturating_add(&amounts);
            }
        }
        self.lacking(taken)
    }

    /// Returns the sum of `taken` and all unsatisfied guarantees, minus the free resources of active agents.
    fn lacking(&self, taken: Quantities) -> Quantities {
        let allocation_settings = &self.state.allocation_settings;
        let lacks = allocation_settings.quotas.iter().map(|(role, quota)| {
            match allocation_settings.consumed.get(role) {
                Some(consumed) => quota.guarantees().saturating_sub(consumed),
                None => quota.guarantees().clone(),
            }
        });
        let lacking = lacks.fold(taken, |sum, lack| sum.saturating_add(&lack));

        let free = self.state.agents().filter(|agent| agent.is_active());
        let free = free.map(|agent| counted(agent.available()));
        lacking.saturating_sub(&free.fold(Quantities::default(), |sum, free| sum.saturating_add(&free)))
    }

    /// Offers for the selected roles, newest first.
    fn offers_of(&self, role: impl Fn(&Role) -> bool) -> Vec<OfferId> {
        let mut offers: Vec<_> = self
            .state
            .offers()
            .filter(|offer| role(&offer.role))
            .map(|offer| (Reverse(offer.issued), offer.id.clone()))
            .collect();
        offers.sort();
        offers.into_iter().map(|(_, id)| id).collect()
    }

    /// Checks that an offer does not exceed the limit of the role's top-level role.
    pub(crate) fn check_limit(&self, role: &Role, wanted: &Resources) -> Result<(), OfferRefusal> {
        let allocation_settings = &self.state.allocation_settings;
        let Some(quota) = allocation_settings.quotas.get(role.top_level()) else {
            return Ok(());
        };

        let amounts = counted_for(role, wanted);
        let consumed = self.state.consumed(role.top_level()).unwrap_or_default();
        let exceeds = quota.limits().iter().any(|(kind, limit)| {
            let more = amounts.get(kind);
            !more.is_zero() && consumed.get(kind).saturating_add(more) > limit
        });
        if exceeds { Err(OfferRefusal::Quota) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests;
