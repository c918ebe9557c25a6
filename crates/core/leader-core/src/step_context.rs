//! Context that the leader passes to its components in each step.

use mesarch_state::{
    Command, State,
    command::{DetachAgent, Link},
};
use mesarch_types::{AgentId, Millis};

use crate::{
    config::Config,
    counters::Counters,
    message::{CloseReason, ToAgent},
    proposals::{ProposalKind, ProposalTracker},
    timers::Timers,
};

/// Context of one step: the newest state, the time, and the collectors for outputs.
pub(crate) struct StepContext<'a> {
    /// The newest published state, at least as new as the input.
    pub(crate) state: &'a State,
    /// Cluster time, which never decreases.
    pub(crate) now: Millis,
    pub(crate) config: &'a Config,
    pub(crate) proposals: &'a mut ProposalTracker,
    pub(crate) timers: &'a mut Timers,
    pub(crate) counters: &'a mut Counters,
}

impl StepContext<'_> {
    /// The time `after` from now.
    pub(crate) fn after(&self, after: Millis) -> Millis {
        self.now.saturating_add(after)
    }

    /// The time `after` from the start of the term.
    pub(crate) fn after_term_began(&self, after: Millis) -> Millis {
        self.state.term_began().saturating_add(after)
    }

    /// Proposes a command, and repeats the proposal if it does not get into the log.
    pub(crate) fn propose_with_retry(&mut self, command: Command) {
        self.proposals.propose(ProposalKind::WithRetry, command);
    }

    /// Closes a link. If the agent must not return, it first gets a shutdown message.
    pub(crate) fn dismiss(&mut self, link: Link, reason: CloseReason) {
        if matches!(reason, CloseReason::Gone | CloseReason::MachineDown) {
            self.proposals.send(link, ToAgent::Shutdown { reason: reason.clone() });
        }
        self.proposals.close(link, reason);
    }

    /// Proposes the detachment of an agent.
    pub(crate) fn detach(&mut self, agent: &AgentId, link: Link) {
        self.counters.detached += 1;
        self.propose_with_retry(Command::DetachAgent(DetachAgent {
            agent: agent.clone(),
            link,
            has_left: false,
        }));
    }
}
