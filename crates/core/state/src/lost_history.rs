//! Notices that agents have obeyed log entries which the masters no longer have.
//!
//! That happens if the disks of a majority return to an older state. The masters would then replace the work
//! on the agents by their outdated idea of it, and use ids a second time. Each agent therefore reports the
//! newest entry that it has obeyed. If the history lacks this entry, the leader refuses the agent, and
//! records a silence with [`Excuse::LostHistory`]. That record commits only at a leader that a quorum still
//! follows.
//!
//! The way on is a restore. It takes the reports of the agents for true, and continues with unused ids.

use mesarch_types::{AgentId, LogPosition};
use minicbor::{Decode, Encode};

use crate::{
    LEVEL_2, State,
    apply_context::ApplyContext,
    model::{Agent, Excuse},
};

/// Number of terms whose first index the state remembers.
const TERMS_MAX: usize = 64;
/// Number of agents that must report lost history before all stacks pause. A single one might lie.
const WITNESSES_TO_PAUSE: usize = 2;

/// The shape of the log. It is empty at feature level 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct History {
    /// The newest terms, each with the index at which it began, oldest first.
    #[n(0)]
    terms: Vec<(u64, u64)>,
    /// Index of the last applied entry.
    #[n(1)]
    last_index: u64,
}

impl State {
    /// Index of the last applied entry; 0 at feature level 1.
    pub fn last_index(&self) -> u64 {
        self.meta.history.last_index
    }

    /// Returns true if the history surely lacks an entry that an agent has obeyed.
    pub fn lacks_entry(&self, agent: &AgentId, obeyed: LogPosition) -> bool {
        if obeyed.incarnation != self.meta.incarnation {
            return obeyed.incarnation > self.meta.incarnation;
        }

        // After a reset, the masters use the numbers of terms again. But an agent obeys only on a link whose
        // attachment is in the log.
        let last_term = self.remembered_agent(agent).map_or(self.meta.term, |agent| agent.link.term);
        let next_term = self.meta.history.terms.iter().find(|(term, _)| *term > obeyed.term);
        obeyed.term > last_term || next_term.is_some_and(|(_, first_index)| obeyed.index >= *first_index)
    }

    /// Returns true if the masters refuse an agent because it has obeyed lost entries.
    pub fn is_witness_of_lost_history(&self, agent: &Agent) -> bool {
        agent.silence.is_some_and(|silence| silence.excuse == Some(Excuse::LostHistory))
            && !self.is_unattached_since_restore(agent)
    }
}

impl ApplyContext<'_> {
    /// This must end each command.
    pub(crate) fn record_index(&mut self) {
        if self.state.level() >= LEVEL_2 {
            self.state.meta.history.last_index = self.at.index;
        }
    }

    pub(crate) fn record_term(&mut self) {
        if self.state.level() < LEVEL_2 {
            return;
        }

        let terms = &mut self.state.meta.history.terms;
        if terms.len() == TERMS_MAX {
            terms.remove(0);
        }
        terms.push((self.at.term, self.at.index));
    }

    /// Handles a new witness. Further ones do not pause the stacks again, because an operator may have
    /// resumed them.
    pub(crate) fn count_witness(&mut self) {
        let witnesses = self.state.agents().filter(|agent| self.state.is_witness_of_lost_history(agent));
        if witnesses.take(WITNESSES_TO_PAUSE + 1).count() == WITNESSES_TO_PAUSE {
            self.pause_for_lost_history();
        }
    }
}
