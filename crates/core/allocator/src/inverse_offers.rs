//! Inverse offers, which ask frameworks to leave agents before their maintenance.
//!
//! A plan visits only the agents that are *due*, so that its cost depends on the number of changes. An agent
//! with planned maintenance becomes due when a framework may need an inverse offer for it, for example after
//! an allocation or at the end of a filter. An answer makes the agent due only at the next tick, so that
//! inverse offers and answers do not form a busy loop.

use std::collections::BTreeSet;

use mesarch_types::{AgentId, FrameworkId, Millis, Unavailability};

use crate::{
    agent::{Agent, Agents, InverseOfferState},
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

    /// Handles a change of the agent's planned maintenance. Earlier inverse offers and answers become
    /// invalid.
    pub(crate) fn unavailability_changed(&mut self, agent_ix: AgentIx, agent: &mut Agent) {
        agent.cold.inverse_offers = InverseOfferState::default();

        let has_maintenance = agent.view.as_ref().is_some_and(|view| view.unavailability.is_some());
        self.forget(agent_ix);
        self.with_maintenance.put(agent_ix.0, has_maintenance);
        self.due.put(agent_ix.0, has_maintenance);
    }

    /// Removes all data about a framework, because its slot number may be reused.
    pub(crate) fn forget_framework(&mut self, framework: FrameworkIx, agents: &mut Agents) {
        for number in self.with_maintenance.ones() {
            let inverse_offers = &mut agents.slots[AgentIx::new(number)].cold.inverse_offers;
            inverse_offers.outstanding.retain(|kept| *kept != framework);
            inverse_offers.refusals.retain(|(kept, _)| *kept != framework);
        }
    }

    /// Removes the filters that a framework set when it declined inverse offers.
    pub(crate) fn forget_refusals(&mut self, framework: FrameworkIx, agents: &mut Agents) {
        for number in self.with_maintenance.ones() {
            let inverse_offers = &mut agents.slots[AgentIx::new(number)].cold.inverse_offers;
            inverse_offers.refusals.retain(|(kept, _)| *kept != framework);
        }
        self.mark_all_due();
    }
}
