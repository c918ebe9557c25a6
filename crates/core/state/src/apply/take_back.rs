//! Takes back borrowed resources at the end of the command that gives them to regular work.
//!
//! The launch or reservation is already in the state. Nothing is therefore preempted for work that is then
//! refused, and no other work can take the freed room.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, Resource, Resources};

use super::victims::Beneficiary;
use crate::{
    apply_context::{ApplyContext, Rescind},
    change::Change,
    model::Holder,
};

impl ApplyContext<'_> {
    /// Records that a holder uses more of an agent with borrowers.
    pub(crate) fn claim_used(&mut self, id: &AgentId, (framework, role): &Holder) {
        let beneficiary = self.claims.entry(id.clone()).or_default();
        if !role.is_preemptible() {
            *beneficiary = Some(Beneficiary { role: role.clone(), framework: Some(framework.clone()) });
        }
    }

    /// Records the role for which the agent's new total reserves more.
    pub(super) fn claim_reserved(&mut self, id: &AgentId, total: &Resources) {
        let Some(agent) = self.state.agent(id) else { return };
        let made = total.saturating_sub(&agent.total());
        let role = made.iter().find_map(Resource::reserved_role).cloned();
        if let Some(role) = role {
            self.claims.insert(id.clone(), Some(Beneficiary { role, framework: None }));
        }
    }

    /// Makes [`Self::take_back`] visit every agent with borrowers.
    pub(super) fn review_all_borrowers(&mut self) {
        for agent in self.state.agents().filter(|agent| agent.has_borrowers()) {
            self.claims.entry(agent.id.clone()).or_default();
        }
    }

    /// Rescinds the preemptible offers and preempts the borrowers that no longer fit on their agents.
    pub(crate) fn take_back(&mut self) {
        let mut claims = std::mem::take(&mut self.claims);
        for change in &self.changes {
            // The agent may have returned with fewer resources.
            if let Change::Agent(id) = change {
                claims.entry(id.clone()).or_default();
            }
        }

        for (id, beneficiary) in claims {
            let Some(agent) = self.state.agent(&id) else { continue };
            for offer in self.state.displaced_offers(agent) {
                self.withdraw_offer(&offer, Rescind::Announced);
            }
            self.preempt_displaced(&id, beneficiary.as_ref());
        }
    }

    fn preempt_displaced(&mut self, id: &AgentId, beneficiary: Option<&Beneficiary>) {
        let Some(agent) = self.state.agent(id) else { return };
        let victims = self.state.victims_of(agent, &Resources::default());
        if victims.is_empty() {
            return;
        }

        let mut executors = Vec::new();
        let mut tasks = Vec::new();
        for victim in victims {
            match victim.executor {
                Some(executor) => executors.push(executor.key.clone()),
                None => tasks.extend(victim.tasks.iter().map(|task| task.key())),
            }
        }
        if on(Fault::PreemptRegular) {
            let all = agent.tasks.iter().filter_map(|key| self.state.tasks.get(key));
            tasks.extend(all.filter(|task| !task.role.is_preemptible()).map(|task| task.key()));
        }

        for key in &executors {
            self.preempt_executor(key, beneficiary);
        }
        for key in &tasks {
            self.preempt_task(key, beneficiary);
        }
    }
}

#[cfg(test)]
mod tests;
