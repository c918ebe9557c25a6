//! Conversions of an agent's free or offered resources by operators. Those of frameworks are in
//! `operation.rs`.
//!
//! The resources that an agent reports are never changed. Reservations and volumes are stored beside them.
//! They apply again whenever the agent returns with at least the resources that they are based on.

use std::sync::Arc;

use mesarch_types::{
    AgentId, ConversionError, Millis, OfferId,
    resource::{Conversion, Resources},
};

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{ConvertResources, Refuse},
    machine::State,
    model::{Agent, Converted, Offer, OutboxItem},
    outcome::{OperatorError, Outcome},
};

/// Offer filter for frameworks whose offers were withdrawn for an operator's conversion.
const RESCINDED_REFUSAL: Refuse = Refuse { duration: Millis::from_secs(5) };

impl ApplyContext<'_> {
    /// Withdraws the offers that contain the needed resources, then applies the conversion.
    pub(crate) fn convert_resources(&mut self, c: &ConvertResources) -> Outcome {
        let planned = match self.state.agents.get(&c.agent) {
            // The new version would replace the reservations and volumes that were made after the backup.
            Some(agent) if self.state.is_unattached_since_restore(agent) => {
                Err(OperatorError::AgentNotBack(c.agent.clone()))
            }
            Some(agent) => self.plan_conversion(agent, &c.conversion).map_err(OperatorError::Conversion),
            None => Err(OperatorError::UnknownAgent(c.agent.clone())),
        };
        let (total, offers) = match planned {
            Ok(planned) => planned,
            Err(denial) => return Outcome::Denied(denial),
        };

        for offer in &offers {
            self.withdraw_for_conversion(offer);
        }
        self.set_total(&c.agent, &total);
        self.note_leaving(&c.agent, &c.conversion);
        Outcome::Changed { rescinded: u32::try_from(offers.len()).unwrap_or(u32::MAX) }
    }

    /// Returns the agent's total after the conversion, and the offers that must be withdrawn for it.
    fn plan_conversion(
        &self,
        agent: &Agent,
        conversion: &Conversion,
    ) -> Result<(Resources, Vec<OfferId>), ConversionError> {
        let (consumed, _) = conversion.sides()?;
        agent.check_left(conversion)?;
        agent.check_unused(&consumed)?;
        let total = agent.total().apply(conversion)?;

        let mut free = agent.available().clone();
        let mut offers = Vec::new();
        // Any number of offers may contain a shared volume, even while it is available.
        let shared = consumed.shared();
        for id in &agent.offers {
            let wanted = consumed.saturating_sub(&free).saturating_add(&shared);
            if wanted.is_empty() {
                break;
            }
            let Some(offer) = self.state.offers.get(id) else { break };
            let offered = offer.resources.without_allocation();
            if !offer.role.is_preemptible() && overlaps(&wanted, &offered) {
                free = free.saturating_add(&offered);
                offers.push(id.clone());
            }
        }

        if !free.contains(&consumed) {
            return Err(ConversionError::NotThere {
                missing: consumed.saturating_sub(&free),
                available: free,
            });
        }
        Ok((total, offers))
    }

    fn withdraw_for_conversion(&mut self, id: &OfferId) {
        let Some(offer) = self.remove_offer(id) else {
            return;
        };
        let holder = (offer.framework.clone(), offer.role.clone());
        self.refuse(&offer.agent, holder, offer.resources.without_allocation(), RESCINDED_REFUSAL);
        self.post(&offer.framework, OutboxItem::Rescind(id.clone()));
    }

    /// Sets the agent's total after a conversion. The agent must store the new version.
    pub(super) fn set_total(&mut self, agent: &AgentId, total: &Resources) {
        self.claim_reserved(agent, total);
        self.count_agent(agent, crate::allocation_policy::Direction::Out);
        let version = self.epoch();
        if let Some(known) = self.state.agents.get_mut(agent).map(Arc::make_mut) {
            known.converted = Converted::between(&known.spec.total, total);
            known.version = version;
        }

        self.rebuild_uncounted_ledger(agent);
        self.change(Change::Agent(agent.clone()));
        self.version_resources_of(agent);
    }
}

impl State {
    /// Offers that contain a consumed shared volume. They must be withdrawn with it.
    pub(super) fn offers_with(&self, agent: &AgentId, consumed: &Resources) -> Vec<OfferId> {
        let shared = consumed.shared();
        if shared.is_empty() {
            return Vec::new();
        }

        let offers = self.agents.get(agent).into_iter().flat_map(|agent| &agent.offers);
        let holds = |offer: &Offer| overlaps(&shared, &offer.resources.without_allocation());
        offers.filter(|id| self.offers.get(*id).is_some_and(|offer| holds(offer))).cloned().collect()
    }
}

/// Returns true if the two collections have resources in common.
fn overlaps(one: &Resources, other: &Resources) -> bool {
    one.saturating_sub(other) != *one
}

impl Agent {
    /// Checks that no task uses the consumed shared volumes, because these stay available while tasks use
    /// them.
    pub(super) fn check_unused(&self, consumed: &Resources) -> Result<(), ConversionError> {
        let shared = consumed.shared();
        if !shared.is_empty() && self.ledger.used().values().any(|used| overlaps(&shared, used)) {
            return Err(ConversionError::InUse { volume: shared });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
