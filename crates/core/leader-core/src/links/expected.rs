//! Agents that were attached to the previous leader, and the time that they have for their return.

use mesarch_state::model::Attachment;
use mesarch_types::Millis;

use super::Links;
use crate::{step_context::StepContext, timers::Timer};

/// Maximum time between two returning agents for which the leader keeps waiting for the others after a change
/// of leader.
///
/// With tens of thousands of agents, the last ones may need longer than the timeout for a single agent.
const RETURNS_APART_MAX: Millis = Millis(1000);

impl Links {
    /// Sets the timer for the return of the agents that were attached before this term.
    pub(crate) fn expect_all(&mut self, context: &mut StepContext<'_>) {
        let state = context.state;
        let expected = state.agents().filter(|agent| state.attachment(agent) == Attachment::Expected);
        self.expected = expected.map(|agent| agent.id.clone()).collect();
        context.timers.at(self.return_deadline(context), Timer::ExpectedAgents);
    }

    pub(super) fn return_deadline(&self, context: &StepContext<'_>) -> Millis {
        let next_return = self.last_return.saturating_add(RETURNS_APART_MAX);
        let longest = context.after_term_began(context.config.agent_reregister_timeout);
        context.after_term_began(context.config.agents_expected).max(next_return.min(longest))
    }

    /// Detaches the agents that have not returned in time since the start of the term, or extends the time.
    pub(crate) fn expected_due(&mut self, context: &mut StepContext<'_>) {
        let return_deadline = self.return_deadline(context);
        if context.now < return_deadline {
            return context.timers.at(return_deadline, Timer::ExpectedAgents);
        }

        for agent in std::mem::take(&mut self.expected) {
            self.away_due(context, &agent);
        }
    }
}
