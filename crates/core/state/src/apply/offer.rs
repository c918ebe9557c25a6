//! Issuing, declining and withdrawing offers. ACCEPT is in `accept.rs`.

use std::sync::Arc;

use mesarch_types::{
    AgentId, FrameworkId, Millis, OfferId, Quantities,
    filter::{REFUSE_MAX, RefuseFilter},
    resource::Resources,
};

use crate::{
    apply_context::{ApplyContext, Rescind},
    change::{Change, Released},
    command::{DeclineOffers, IssueOffers, OfferItem, RecordWaits, Refuse, RescindOffers},
    effect::Effect,
    filters::SHORT_REFUSAL_MAX,
    model::{Holder, Offer, ledger::LedgerKind},
    outcome::{CommandRejection, OfferRefusal, Outcome},
};

impl ApplyContext<'_> {
    /// Checks each planned offer against the current state. An offer that no longer fits is rejected as a
    /// whole and not reduced.
    ///
    /// A plan from before a change of the policy stays valid, because steady changes would otherwise stop all
    /// offers. Only the new whitelist and the new guarantees apply to it.
    pub(crate) fn issue_offers(&mut self, c: IssueOffers) -> Outcome {
        let is_outdated = c.policy != self.state.meta.policy_version;
        let lacking = if is_outdated { self.lacking_after(&c.items) } else { Quantities::default() };

        let mut results = Vec::with_capacity(c.items.len());
        for item in c.items {
            let violates_policy = is_outdated
                && (!self.is_whitelisted(&item.agent)
                    || self.blocks_guarantee(&item.role, &item.resources, &lacking));
            let result =
                if violates_policy { Err(OfferRefusal::PolicyChanged) } else { self.issue_offer(item) };
            results.push(result);
        }
        Outcome::Issued(results)
    }

    fn is_whitelisted(&self, agent: &AgentId) -> bool {
        let Some(hosts) = &self.state.allocation_settings.whitelist else { return true };
        self.state.agent(agent).is_some_and(|agent| hosts.contains(&agent.spec.hostname))
    }

    fn issue_offer(&mut self, item: OfferItem) -> Result<OfferId, OfferRefusal> {
        let resources = item.resources.without_allocation();
        let item = self.check_offer(item, &resources)?;

        let id = self.next_offer_id();
        let holder = (item.framework.clone(), item.role.clone());
        let offer = Offer {
            id: id.clone(),
            framework: item.framework.clone(),
            role: item.role.clone(),
            agent: item.agent.clone(),
            resources: resources.allocated_to(&item.role),
            issued: self.epoch(),
        };
        self.state.offers.insert(id.clone(), Arc::new(offer));

        let mut is_connected = false;
        if let Some(framework) = self.framework_mut(&item.framework) {
            framework.offers.insert(id.clone());
            is_connected = framework.is_connected();
        }
        self.add_holding_with(LedgerKind::Offered, &item.agent, &holder, &resources, |agent| {
            agent.offers.insert(id.clone());
        });
        self.taken(&item.agent, &holder, &resources);

        self.change(Change::OfferAdded(id.clone()));
        if is_connected {
            self.effect(Effect::SendOffer { framework: item.framework, offer: id.clone() });
        }
        Ok(id)
    }

    /// Checks a planned offer. Returns the item with the ids and the role of the state, so that all offers
    /// share these allocations and compare quickly. `wanted` contains the item's resources without an
    /// allocated role.
    fn check_offer(&self, item: OfferItem, wanted: &Resources) -> Result<OfferItem, OfferRefusal> {
        let framework = self.state.frameworks.get(&item.framework).ok_or(OfferRefusal::FrameworkChanged)?;
        let role = framework.spec.roles.get(&item.role).ok_or(OfferRefusal::FrameworkChanged)?;
        if framework.version != item.framework_version || !framework.wants(role) {
            return Err(OfferRefusal::FrameworkChanged);
        }

        let agent = self.state.agents.get(&item.agent).ok_or(OfferRefusal::AgentChanged)?;
        if agent.version != item.agent_version || !agent.accepts_tasks() {
            return Err(OfferRefusal::AgentChanged);
        }

        if wanted.is_empty() || !agent.available_to(role).contains(wanted) {
            return Err(OfferRefusal::Resources);
        }
        // A slot may own the quota of the offer. Its stack checks the limit for all other slots.
        if framework.service_demands.iter().all(|slot| slot.demand.granted.is_empty()) {
            self.check_limit(role, wanted)?;
        }

        let framework = framework.id.clone();
        let role = role.clone();
        let agent = agent.id.clone();
        Ok(OfferItem { framework, role, agent, ..item })
    }

    /// Declines offers. Unknown offers and those to other frameworks are ignored.
    pub(crate) fn decline_offers(&mut self, c: DeclineOffers) -> Result<Outcome, CommandRejection> {
        self.state.known_framework(&c.framework)?;
        self.note_late_answer(&c.framework, &c.offers);

        for id in c.offers {
            let foreign = self.state.offers.get(&id).is_none_or(|offer| offer.framework != c.framework);
            if foreign {
                continue;
            }
            if let Some(offer) = self.remove_offer(&id) {
                let holder = (offer.framework.clone(), offer.role.clone());
                self.refuse(&offer.agent, holder, offer.resources.without_allocation(), c.refuse);
            }
        }
        Ok(Outcome::Done)
    }

    /// Reports an answer to an offer that no longer exists. It tells the leader that the framework is slow,
    /// not silent.
    pub(super) fn note_late_answer(&mut self, framework: &FrameworkId, offers: &[OfferId]) {
        if offers.iter().any(|id| !self.state.offers.contains_key(id)) {
            self.change(Change::AnsweredLate(framework.clone()));
        }
    }

    /// Frees resources that a framework declined. Stores a long offer filter for the next leader.
    pub(crate) fn refuse(&mut self, agent: &AgentId, holder: Holder, resources: Resources, refuse: Refuse) {
        if resources.is_empty() {
            return;
        }

        let now = self.at.now;
        let duration = refuse.duration.min(REFUSE_MAX);
        let until: Millis = now.saturating_add(duration);
        self.released(agent, &holder, &resources, Released::Refused { until });
        if duration > SHORT_REFUSAL_MAX {
            let filter = RefuseFilter { refused: resources, until };
            let (framework, role) = holder;
            self.state.filters.insert((framework, role, agent.clone()), filter, now);
        }
    }

    /// Stores waits. No index follows them, so this reports no change.
    pub(crate) fn record_waits(&mut self, c: RecordWaits) -> Outcome {
        for (id, waits) in c.waits {
            if let Some(framework) = self.framework_mut(&id) {
                framework.waits = waits;
            }
        }
        Outcome::Done
    }

    /// Withdraws offers. Offers that no longer exist are ignored.
    pub(crate) fn rescind_offers(&mut self, c: &RescindOffers) -> Outcome {
        for id in &c.offers {
            self.withdraw_offer(id, Rescind::Announced);
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests;
