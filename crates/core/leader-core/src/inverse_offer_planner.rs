//! Proposes the allocator's inverse offers, one plan at a time.
//!
//! As with offers, no new plan is made while a plan is in flight, from its proposal until its entry is
//! applied.

use mesarch_allocator::InversePlan;
use mesarch_state::{
    Command, Outcome,
    command::{InverseOfferItem, IssueInverseOffers},
};
use mesarch_types::{AgentId, Epoch, Millis};

use crate::{
    allocator_index::AllocatorIndex, offer_planner::was_issued, proposals::ProposalKind,
    step_context::StepContext,
};

/// Maximum number of inverse offers in one plan.
const PLAN_ITEMS_MAX: usize = 256;
/// Delay after a plan with rejected inverse offers.
const PAUSE_REFUSED: Millis = Millis(1000);

/// The plan in flight, and the earliest time for the next one.
#[derive(Clone, Debug, Default)]
pub(crate) struct InversePlanner {
    /// The agent of each inverse offer in the plan in flight.
    in_flight: Option<Vec<AgentId>>,
    /// Log index of the plan's entry, if known.
    entry_index: Option<u64>,
    /// Index of the last applied entry.
    applied: u64,
    not_before: Millis,
}

impl InversePlanner {
    pub(crate) fn new(applied: u64) -> Self {
        Self { applied, ..Self::default() }
    }

    /// The time at which [`Self::run`] must be called even without an event; `None` while a plan is in
    /// flight.
    pub(crate) fn next(&self, index: &AllocatorIndex, now: Millis) -> Option<Millis> {
        if self.in_flight.is_some() {
            return None;
        }
        let wakes = index.allocators().filter_map(|allocator| allocator.next_inverse_wake(now));
        Some(wakes.min()?.max(self.not_before))
    }

    /// Makes and proposes a plan if the allocator has inverse offers and no plan is in flight.
    pub(crate) fn run(&mut self, context: &mut StepContext<'_>, index: &mut AllocatorIndex) {
        if self.next(index, context.now).is_none_or(|wake| wake > context.now) {
            return;
        }

        // Only one allocator plans at a time, because a framework may hold resources in both.
        let plans = index
            .allocators_mut()
            .map(|allocator| allocator.plan_inverse(context.now, PLAN_ITEMS_MAX))
            .find(|plans| !plans.is_empty());
        let Some(plans) = plans else { return };

        self.in_flight = Some(plans.iter().map(|plan| plan.agent.clone()).collect());
        self.entry_index = None;
        let items = plans.into_iter().map(item).collect();
        let command = Command::IssueInverseOffers(IssueInverseOffers { items });
        context.proposals.propose(ProposalKind::Inverse, command);
    }

    /// Handles the result of `apply`. Agents with rejected inverse offers are planned again after a delay.
    pub(crate) fn answered(
        &mut self,
        context: &StepContext<'_>,
        index: &mut AllocatorIndex,
        outcome: &Outcome,
        at: u64,
    ) {
        let agents = self.in_flight.as_deref().unwrap_or_default();
        for (position, agent) in agents.iter().enumerate() {
            if !was_issued(outcome, position) {
                index.mark_dirty(agent);
                self.not_before = context.after(PAUSE_REFUSED);
            }
        }

        self.entry_index = Some(at);
        self.finish_plan();
    }

    /// Handles a plan that did not get into the log. The planner makes a new one.
    pub(crate) fn lost(&mut self, context: &StepContext<'_>, index: &mut AllocatorIndex) {
        self.answered(context, index, &Outcome::Issued(Vec::new()), 0);
    }

    /// Records that the entry at `index` has been applied to the index.
    pub(crate) fn applied(&mut self, index: u64) {
        self.applied = index.max(self.applied);
        self.finish_plan();
    }

    fn finish_plan(&mut self) {
        if self.entry_index.is_some_and(|entry_index| entry_index <= self.applied) {
            self.in_flight = None;
            self.entry_index = None;
        }
    }
}

fn item(plan: InversePlan) -> InverseOfferItem {
    InverseOfferItem {
        framework: plan.framework,
        agent: plan.agent,
        agent_version: Epoch(plan.agent_version),
    }
}
