//! Numbers proposals, tracks their purpose until they are answered, and collects the outputs of one step.

use std::collections::{BTreeMap, VecDeque};

use mesarch_state::{
    Command, Effect,
    command::{ExecutorKey, Link},
};
use mesarch_types::{LaunchId, Millis};

use crate::message::{CloseReason, Output, ProposalFailure, ProposalId, ToAgent};

/// Delay before a proposal that did not get into the log is repeated.
pub(crate) const RETRY_AFTER: Millis = Millis(250);

/// Purpose of a proposal, which decides what its answer triggers and whether the proposal is repeated when
/// lost.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ProposalKind {
    /// Nothing depends on the answer. If the proposal is lost, another event triggers a new one.
    Once,
    /// Nothing depends on the answer, but a lost proposal is repeated. Valid only for commands that name what
    /// they end, or that can be applied twice.
    WithRetry,
    /// An agent on this link waits for its attachment. A lost proposal is repeated.
    Attach(Link),
    /// An agent waits for confirmation of this executor's end, reported with this newest launch. A lost
    /// proposal is repeated.
    Exit(ExecutorKey, LaunchId),
    /// Part of the offer plan in flight. If it is lost, the planner makes new offers.
    Plan,
    /// The inverse offers in flight. If they are lost, the planner makes new ones.
    Inverse,
    /// The changed waits in flight. If they are lost, the newest ones are proposed.
    Waits,
}

#[derive(Clone, Debug)]
struct TrackedProposal {
    purpose: ProposalKind,
    /// Kept only if a lost proposal must be repeated.
    command: Option<Command>,
}

/// Tracks open proposals and pending outputs.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProposalTracker {
    last: u64,
    open: BTreeMap<ProposalId, TrackedProposal>,
    retries: VecDeque<(Millis, TrackedProposal)>,
    outputs: Vec<Output>,
}

impl ProposalTracker {
    /// Proposes `command`.
    pub(crate) fn propose(&mut self, purpose: ProposalKind, command: Command) -> ProposalId {
        self.last += 1;
        let id = ProposalId(self.last);

        let needs_retry =
            matches!(purpose, ProposalKind::WithRetry | ProposalKind::Attach(_) | ProposalKind::Exit(..));
        let copy = if needs_retry { Some(command.clone()) } else { None };
        self.open.insert(id, TrackedProposal { purpose, command: copy });

        self.outputs.push(Output::Propose { id, command });
        id
    }

    /// Returns true if no proposal waits for its result or for another attempt.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.retries.is_empty()
    }

    /// Removes a proposal that was applied, and returns its purpose. Returns `None` if another component made
    /// the proposal.
    pub(crate) fn answered(&mut self, id: ProposalId) -> Option<ProposalKind> {
        self.open.remove(&id).map(|open| open.purpose)
    }

    /// Removes a proposal that is not in the log.
    ///
    /// If the proposal must get into the log, it is repeated after [`RETRY_AFTER`], unless it is too large
    /// for any entry.
    pub(crate) fn lost(&mut self, id: ProposalId, why: ProposalFailure, now: Millis) -> Option<ProposalKind> {
        let open = self.open.remove(&id)?;
        let purpose = open.purpose.clone();
        if open.command.is_some() && why == ProposalFailure::QueueFull {
            self.retries.push_back((now.saturating_add(RETRY_AFTER), open));
        }
        Some(purpose)
    }

    /// Repeats the lost proposals that are due and for which `wanted` returns true.
    pub(crate) fn retry(&mut self, now: Millis, wanted: impl Fn(&ProposalKind) -> bool) {
        while self.retries.front().is_some_and(|(when, _)| *when <= now) {
            let Some((_, open)) = self.retries.pop_front() else {
                break;
            };
            if let Some(command) = open.command
                && wanted(&open.purpose)
            {
                self.propose(open.purpose, command);
            }
        }
    }

    /// The time at which the next lost proposal is repeated.
    pub(crate) fn next_retry(&self) -> Option<Millis> {
        self.retries.front().map(|(when, _)| *when)
    }

    /// Adds an effect for a framework to the outputs.
    pub(crate) fn perform(&mut self, effect: Effect) {
        self.outputs.push(Output::Perform(effect));
    }

    /// Adds a message for an agent to the outputs.
    pub(crate) fn send(&mut self, link: Link, message: ToAgent) {
        self.outputs.push(Output::Send { link, message });
    }

    /// Adds the closing of a link to the outputs.
    pub(crate) fn close(&mut self, link: Link, reason: CloseReason) {
        self.outputs.push(Output::CloseLink { link, reason });
    }

    /// Returns the outputs of this step in order.
    pub(crate) fn take(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesarch_state::command::RescindOffers;

    fn command() -> Command {
        Command::RescindOffers(RescindOffers { offers: Vec::new() })
    }

    #[test]
    fn only_required_proposals_are_retried() {
        let wanted_link = Link { term: 1, serial: 1 };
        let gone_link = Link { term: 1, serial: 2 };
        for (purpose, again) in [
            (ProposalKind::Once, false),
            (ProposalKind::Plan, false),
            (ProposalKind::WithRetry, true),
            (ProposalKind::Attach(wanted_link), true),
            (ProposalKind::Attach(gone_link), false),
        ] {
            let mut proposals = ProposalTracker::default();
            let id = proposals.propose(purpose.clone(), command());
            assert_eq!(proposals.lost(id, ProposalFailure::QueueFull, Millis(0)), Some(purpose.clone()));
            assert_eq!(proposals.lost(id, ProposalFailure::QueueFull, Millis(0)), None, "a ticket ends once");
            proposals.take();
            let wanted = |purpose: &ProposalKind| *purpose != ProposalKind::Attach(gone_link);
            proposals.retry(Millis(RETRY_AFTER.0 - 1), wanted);
            assert!(proposals.take().is_empty());
            proposals.retry(RETRY_AFTER, wanted);
            let expect = again.then(|| Output::Propose { id: ProposalId(2), command: command() });
            assert_eq!(proposals.take(), expect.into_iter().collect::<Vec<_>>(), "{purpose:?}");
            assert_eq!(proposals.next_retry(), None);
        }
    }

    #[test]
    fn proposals_that_are_too_large_are_not_retried() {
        let mut proposals = ProposalTracker::default();
        let id = proposals.propose(ProposalKind::WithRetry, command());
        assert_eq!(proposals.lost(id, ProposalFailure::TooLarge, Millis(0)), Some(ProposalKind::WithRetry));
        assert_eq!(proposals.next_retry(), None);
    }
}
