//! Plans inverse offers, and records their answers.

use std::collections::BTreeSet;

use mesarch_types::{AgentId, FrameworkId, Millis};

use super::Allocator;
use crate::{
    InversePlan,
    index::{AgentIx, FrameworkIx},
};

impl Allocator {
    /// The earliest time at which [`Allocator::plan_inverse`] has work: now, at a tick, or never (`None`).
    pub fn next_inverse_wake(&self, now: Millis) -> Option<Millis> {
        if !self.accounting.inverse.due.is_empty() {
            return Some(now);
        }

        let next_tick = self.accounting.config.tick(self.accounting.round.saturating_add(1));
        if !self.accounting.inverse.later.is_empty() {
            return Some(next_tick.max(now));
        }

        let (filter_end, _) = self.accounting.inverse.filter_ends.first()?;
        Some(self.accounting.config.tick_from(*filter_end).max(next_tick).max(now))
    }

    /// Returns the inverse offers to propose. Stops after the agent with which their number reaches `max`, so
    /// the result can be longer. `now` is cluster time.
    ///
    /// A connected framework gets one inverse offer for each active agent with planned maintenance on which
    /// it holds resources. There is none if an inverse offer is outstanding, or if the framework declined one
    /// and its filter has not expired.
    ///
    /// The inverse offers are not recorded. As with [`Allocator::plan`], call this again only after all items
    /// were applied ([`Allocator::add_inverse_offer`]) or rejected ([`Allocator::mark_dirty`]).
    pub fn plan_inverse(&mut self, now: Millis, max: usize) -> Vec<InversePlan> {
        self.advance_interval(now);

        let mut due = std::mem::take(&mut self.accounting.inverse.due);
        let mut plans = Vec::new();
        for number in due.clone().ones() {
            if plans.len() >= max {
                break;
            }
            due.clear(number);
            self.ask_holders(AgentIx(number), now, &mut plans);
        }

        // Agents that the loop has not reached stay due for the next plan.
        self.accounting.inverse.due = due;
        plans
    }

    fn ask_holders(&self, agent_ix: AgentIx, now: Millis, plans: &mut Vec<InversePlan>) {
        let agent = &self.accounting.agents.slots[agent_ix];
        let Some(view) = &agent.view else { return };
        let Some(unavailability) = view.unavailability else { return };
        if !view.active {
            return;
        }

        // A framework can hold resources in several roles, but gets only one inverse offer.
        let holders: BTreeSet<FrameworkIx> =
            agent.holders.iter().map(|holder| self.accounting.clients.get(holder.client).framework).collect();
        let state = &agent.cold.inverse_offers;
        let mut recipients: Vec<&FrameworkId> = Vec::new();
        for holder in holders {
            let has_filter =
                state.refusals.iter().any(|(framework, until)| *framework == holder && now < *until);
            if has_filter || state.outstanding.contains(&holder) {
                continue;
            }
            if let Some(framework) = &self.accounting.clients.frameworks[holder].view
                && framework.active
            {
                recipients.push(&framework.id);
            }
        }

        // Slot numbers depend on the order of events, which must not influence a plan.
        recipients.sort();
        plans.extend(recipients.into_iter().map(|framework| InversePlan {
            framework: framework.clone(),
            agent: view.id.clone(),
            unavailability,
            agent_version: view.version,
        }));
    }

    /// Records an outstanding inverse offer. No further one is planned for the same framework and agent.
    pub fn add_inverse_offer(&mut self, framework: &FrameworkId, agent: &AgentId) {
        let pair = self.accounting.clients.framework(framework).zip(self.accounting.agents.find(agent));
        if let Some((framework, agent_ix)) = pair {
            let outstanding = &mut self.accounting.agents.slots[agent_ix].cold.inverse_offers.outstanding;
            if !outstanding.contains(&framework) {
                outstanding.push(framework);
            }
        }
    }

    /// Returns true if an inverse offer is outstanding.
    pub fn has_inverse_offer(&self, framework: &FrameworkId, agent: &AgentId) -> bool {
        let pair = self.accounting.clients.framework(framework).zip(self.accounting.agents.find(agent));
        pair.is_some_and(|(framework, agent_ix)| {
            self.accounting.agents.slots[agent_ix].cold.inverse_offers.outstanding.contains(&framework)
        })
    }

    /// Records that an inverse offer was accepted, declined or withdrawn. The framework gets no new one
    /// before `refused_until`, and not before the next tick.
    pub fn answer_inverse_offer(
        &mut self,
        framework: &FrameworkId,
        agent: &AgentId,
        refused_until: Option<Millis>,
    ) {
        let Some((framework, agent_ix)) =
            self.accounting.clients.framework(framework).zip(self.accounting.agents.find(agent))
        else {
            return;
        };

        let inverse_offers = &mut self.accounting.agents.slots[agent_ix].cold.inverse_offers;
        inverse_offers.outstanding.retain(|kept| *kept != framework);
        inverse_offers.refusals.retain(|(kept, _)| *kept != framework);
        self.accounting.inverse.mark_due_next_tick(agent_ix);

        if let Some(until) = refused_until {
            inverse_offers.refusals.push((framework, until));
            self.accounting.inverse.filter_ends.insert((until, agent_ix));
        }
    }
}
