//! Inverse offers: requests to frameworks to leave agents whose machines will be down.

use std::collections::BTreeSet;

use mesarch_types::{AgentId, FrameworkId, OfferId};

use crate::{
    apply_context::{ApplyContext, Rescind},
    change::Change,
    command::{AnswerInverseOffers, InverseOfferItem, IssueInverseOffers},
    effect::Effect,
    model::{InverseAnswer, InverseOffer, InverseOfferKey, OutboxItem},
    outcome::{OfferRefusal, Outcome},
};

impl ApplyContext<'_> {
    /// Checks each planned inverse offer against the current state.
    pub(crate) fn issue_inverse_offers(&mut self, c: IssueInverseOffers) -> Outcome {
        Outcome::Issued(c.items.into_iter().map(|item| self.issue_inverse_offer(item)).collect())
    }

    fn issue_inverse_offer(
        &mut self,
        item: InverseOfferItem,
    ) -> Result<mesarch_types::OfferId, OfferRefusal> {
        let framework = self.state.frameworks.get(&item.framework).filter(|known| known.is_active());
        let framework = framework.ok_or(OfferRefusal::FrameworkChanged)?;
        let agent = self.state.agents.get(&item.agent).ok_or(OfferRefusal::AgentChanged)?;
        if agent.version != item.agent_version || !agent.is_active() || agent.unavailability.is_none() {
            return Err(OfferRefusal::AgentChanged);
        }
        let holdings =
            [agent.ledger.used(), agent.ledger.offered(), agent.borrowed.used(), agent.borrowed.offered()];
        let holds_resources = holdings
            .into_iter()
            .flat_map(|by_holder| by_holder.keys())
            .any(|(holder, _)| *holder == framework.id);
        let key = (framework.id.clone(), agent.id.clone());
        if !holds_resources || self.state.maintenance.inverse_offers.contains_key(&key) {
            return Err(OfferRefusal::Resources);
        }

        let is_connected = framework.is_connected();
        let id = self.next_offer_id();
        let issued = self.epoch();
        self.state.maintenance.inverse_offers.insert(key.clone(), InverseOffer { id: id.clone(), issued });

        let (framework, agent) = key;
        self.change(Change::InverseOfferAdded { framework: framework.clone(), agent: agent.clone() });
        if is_connected {
            self.effect(Effect::SendInverseOffer { framework, agent });
        }
        Ok(id)
    }

    /// Records the framework's answer. Unknown inverse offers and those to other frameworks are ignored.
    pub(crate) fn answer_inverse_offers(&mut self, c: &AnswerInverseOffers) -> Outcome {
        let at = self.at.wall;
        let until = self.at.now.saturating_add(c.refuse.duration);
        let answered: BTreeSet<&OfferId> = c.offers.iter().collect();
        for (agent, offer) in self.state.inverse_offers_of(&c.framework) {
            if !answered.contains(&offer.id) {
                continue;
            }

            let key = (c.framework.clone(), agent);
            self.state.maintenance.inverse_offers.remove(&key);
            let answer = InverseAnswer { accepted: c.accepted, at };
            self.state.maintenance.answers.insert(key.clone(), answer);
            let (framework, agent) = key;
            self.change(Change::InverseOfferRemoved { framework, agent, until: Some(until) });
        }
        Outcome::Done
    }

    /// Withdraws the inverse offers for an agent. Earlier answers stay valid.
    pub(crate) fn withdraw_inverse_offers_of_agent(&mut self, agent: &AgentId) {
        for framework in self.inverse_offer_recipients(agent) {
            self.withdraw_inverse_offer(&framework, agent, Rescind::Announced);
        }
    }

    /// Withdraws the inverse offers for an agent and deletes earlier answers. For agents that are removed or
    /// have a new planned outage.
    pub(crate) fn forget_inverse_offers_of_agent(&mut self, agent: &AgentId) {
        self.withdraw_inverse_offers_of_agent(agent);
        self.forget_answers(|(_, other)| other == agent);
    }

    /// Withdraws the inverse offers to a framework without notifying it, because it is disconnected.
    pub(crate) fn withdraw_inverse_offers_of_framework(&mut self, framework: &FrameworkId) {
        for (agent, _) in self.state.inverse_offers_of(framework) {
            self.withdraw_inverse_offer(framework, &agent, Rescind::Silent);
        }
    }

    /// Deletes the answers of a removed framework.
    pub(crate) fn forget_inverse_answers_of_framework(&mut self, framework: &FrameworkId) {
        self.forget_answers(|(other, _)| other == framework);
    }

    fn forget_answers(&mut self, is_obsolete: impl Fn(&InverseOfferKey) -> bool) {
        let answers = &mut self.state.maintenance.answers;
        let obsolete: Vec<InverseOfferKey> = answers.keys().filter(|key| is_obsolete(key)).cloned().collect();
        for key in obsolete {
            answers.remove(&key);
        }
    }

    fn inverse_offer_recipients(&self, agent: &AgentId) -> Vec<FrameworkId> {
        let keys = self.state.maintenance.inverse_offers.keys().filter(|(_, other)| other == agent);
        keys.map(|(framework, _)| framework.clone()).collect()
    }

    fn withdraw_inverse_offer(&mut self, framework: &FrameworkId, agent: &AgentId, rescind: Rescind) {
        let key = (framework.clone(), agent.clone());
        let Some(offer) = self.state.maintenance.inverse_offers.remove(&key) else {
            return;
        };

        let (framework, agent) = key;
        self.change(Change::InverseOfferRemoved { framework: framework.clone(), agent, until: None });
        if rescind == Rescind::Announced {
            self.post(&framework, OutboxItem::RescindInverse(offer.id));
        }
    }
}
