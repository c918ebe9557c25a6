//! Inverse offers, which ask frameworks to leave agents before their maintenance.
//!
//! A plan visits only the agents that are *due*, so that its cost depends on the number of changes. An agent
//! with planned maintenance becomes due when a framework may need an inverse offer for it, for example after
//! an allocation or at the end of a filter. An answer makes the agent due only at the next tick, so that
//! inverse offers and answers do not form a busy loop.

use std::collections::BTreeSet;

use mesarch_types::{AgentId, FrameworkId, Millis, Unavailability};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    index::{AgentIx, FrameworkIx, Slot},
};

/// An inverse offer to propose, for a framework that holds resources on an agent with planned maintenance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InversePlan {
    /// The framework that receives the inverse offer.
    pub framework: FrameworkId,
    /// The agent that the framework must leave.
    pub agent: AgentId,
    /// Time of the agent's maintenance.
    pub unavailability: Unavailability,
    /// Version of the agent on which the plan is based.
    pub agent_version: u64,
}

/// Sets of agents for planning inverse offers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inverse {
    /// Agents with planned maintenance.
    with_maintenance: BitSet,
    /// Agents that the next plan visits.
    pub(crate) due: BitSet,
    /// Agents that are visited from the next tick on.
    pub(crate) later: BitSet,
    /// Expiry times of declined inverse offers.
    pub(crate) filter_ends: BTreeSet<(Millis, AgentIx)>,
}

/// Outstanding and declined inverse offers of one agent.
#[derive(Clone, Debug, Default)]
pub(crate) struct InverseOfferState {
    outstanding: Vec<FrameworkIx>,
    refusals: Vec<(FrameworkIx, Millis)>,
}

impl Inverse {
    /// Handles a tick.
    pub(crate) fn advance_interval(&mut self, now: Millis) {
        self.end_waits();
        while let Some((until, agent_ix)) = self.filter_ends.first().copied()
            && until <= now
        {
            self.filter_ends.remove(&(until, agent_ix));
            self.mark_due(agent_ix);
        }
    }

    pub(crate) fn end_waits(&mut self) {
        let later = std::mem::take(&mut self.later);
        self.due.unite(&later);
    }

    /// Makes plans visit the agent from the next tick on.
    pub(crate) fn mark_due_next_tick(&mut self, agent_ix: AgentIx) {
        if self.with_maintenance.has(agent_ix.0) {
            self.later.set(agent_ix.0);
        }
    }

    /// Makes the next plan visit the agent. Called when a framework holds more of the agent, or when the
    /// state rejected an inverse offer.
    pub(crate) fn mark_due(&mut self, agent_ix: AgentIx) {
        if self.with_maintenance.has(agent_ix.0) {
            self.due.set(agent_ix.0);
        }
    }

    /// Makes the next plan visit all agents with planned maintenance.
    pub(crate) fn mark_all_due(&mut self) {
        self.due.unite(&self.with_maintenance);
    }

    pub(crate) fn forget(&mut self, agent_ix: AgentIx) {
        for set in [&mut self.with_maintenance, &mut self.due, &mut self.later] {
            set.clear(agent_ix.0);
        }
    }
}

impl Allocator {
    /// Handles a change of the agent's planned maintenance. Earlier inverse offers and answers become
    /// invalid.
    pub(crate) fn unavailability_changed(&mut self, agent_ix: AgentIx) {
        let agent = &mut self.agents.slots[agent_ix];
        agent.cold.inverse_offers = InverseOfferState::default();

        let has_maintenance = agent.view.as_ref().is_some_and(|view| view.unavailability.is_some());
        self.inverse.forget(agent_ix);
        self.inverse.with_maintenance.put(agent_ix.0, has_maintenance);
        self.inverse.due.put(agent_ix.0, has_maintenance);
    }

    /// Removes all data about a framework, because its slot number may be reused.
    pub(crate) fn forget_inverse_offers(&mut self, framework: FrameworkIx) {
        for number in self.inverse.with_maintenance.ones() {
            let inverse_offers = &mut self.agents.slots[AgentIx::new(number)].cold.inverse_offers;
            inverse_offers.outstanding.retain(|kept| *kept != framework);
            inverse_offers.refusals.retain(|(kept, _)| *kept != framework);
        }
    }

    /// The earliest time at which [`Allocator::plan_inverse`] has work: now, at a tick, or never (`None`).
    pub fn next_inverse_wake(&self, now: Millis) -> Option<Millis> {
        if !self.inverse.due.is_empty() {
            return Some(now);
        }

        let next_tick = self.config.tick(self.round.saturating_add(1));
        if !self.inverse.later.is_empty() {
            return Some(next_tick.max(now));
        }

        let (filter_end, _) = self.inverse.filter_ends.first()?;
        Some(self.config.tick_from(*filter_end).max(next_tick).max(now))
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

        let mut due = std::mem::take(&mut self.inverse.due);
        let mut plans = Vec::new();
        for number in due.clone().ones() {
            if plans.len() >= max {
                break;
            }
            due.clear(number);
            self.ask_holders(AgentIx(number), now, &mut plans);
        }

        // Agents that the loop has not reached stay due for the next plan.
        self.inverse.due = due;
        plans
    }

    fn ask_holders(&self, agent_ix: AgentIx, now: Millis, plans: &mut Vec<InversePlan>) {
        let agent = &self.agents.slots[agent_ix];
        let Some(view) = &agent.view else { return };
        let Some(unavailability) = view.unavailability else { return };
        if !view.active {
            return;
        }

        // A framework can hold resources in several roles, but gets only one inverse offer.
        let holders: BTreeSet<FrameworkIx> =
            agent.holders.iter().map(|holder| self.clients.get(holder.client).framework).collect();
        let state = &agent.cold.inverse_offers;
        let mut recipients: Vec<&FrameworkId> = Vec::new();
        for holder in holders {
            let has_filter =
                state.refusals.iter().any(|(framework, until)| *framework == holder && now < *until);
            if has_filter || state.outstanding.contains(&holder) {
                continue;
            }
            if let Some(framework) = &self.clients.frameworks[holder].view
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
        let pair = self.clients.framework(framework).zip(self.agents.find(agent));
        if let Some((framework, agent_ix)) = pair {
            let outstanding = &mut self.agents.slots[agent_ix].cold.inverse_offers.outstanding;
            if !outstanding.contains(&framework) {
                outstanding.push(framework);
            }
        }
    }

    /// Returns true if an inverse offer is outstanding.
    pub fn has_inverse_offer(&self, framework: &FrameworkId, agent: &AgentId) -> bool {
        let pair = self.clients.framework(framework).zip(self.agents.find(agent));
        pair.is_some_and(|(framework, agent_ix)| {
            self.agents.slots[agent_ix].cold.inverse_offers.outstanding.contains(&framework)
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
        let Some((framework, agent_ix)) = self.clients.framework(framework).zip(self.agents.find(agent))
        else {
            return;
        };

        let inverse_offers = &mut self.agents.slots[agent_ix].cold.inverse_offers;
        inverse_offers.outstanding.retain(|kept| *kept != framework);
        inverse_offers.refusals.retain(|(kept, _)| *kept != framework);
        self.inverse.mark_due_next_tick(agent_ix);

        if let Some(until) = refused_until {
            inverse_offers.refusals.push((framework, until));
            self.inverse.filter_ends.insert((until, agent_ix));
        }
    }

    /// Removes the filters that a framework set when it declined inverse offers.
    pub(crate) fn forget_inverse_refusals(&mut self, framework: FrameworkIx) {
        for number in self.inverse.with_maintenance.ones() {
            let inverse_offers = &mut self.agents.slots[AgentIx::new(number)].cold.inverse_offers;
            inverse_offers.refusals.retain(|(kept, _)| *kept != framework);
        }
        self.inverse.mark_all_due();
    }
}
