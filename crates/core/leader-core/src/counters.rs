//! Counters of the leader for the current term, exported as metrics.

use crate::message::AttachMethod;

/// Totals since the start of the term. They only grow, except for fields documented as current values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Agents that registered for the first time.
    pub attached_registered: u64,
    /// Agents that attached with a matching digest.
    pub attached_digest: u64,
    /// Agents that attached with an inventory because the digests differed.
    pub attached_differed: u64,
    /// Agents that attached with an inventory because they requested it or use another digest format.
    pub attached_inventory_requested: u64,
    /// Agents that attached with an inventory because the masters did not know them.
    pub attached_unknown: u64,
    /// Proposed detachments of agents.
    pub detached: u64,
    /// Proposals to mark an agent unreachable.
    pub unreachable_proposals: u64,
    /// Agents that should be marked unreachable but are held back, because too many agents are disconnected
    /// at once (current value).
    pub removals_held: u64,
    /// Proposed expirations of frameworks.
    pub framework_expiry_proposals: u64,
    /// Plans made, including empty ones.
    pub plans: u64,
    /// Offers planned.
    pub offers_planned: u64,
    /// Planned offers that `apply` rejected or that did not get into the log.
    pub offers_refused: u64,
    /// Unanswered offers that were rescinded for other frameworks.
    pub offers_expired: u64,
    /// Repeated status updates that were answered from the state without a command.
    pub updates_repeated: u64,
    /// Ignored messages from agents without an attached link.
    pub messages_ignored: u64,
    /// Proposals that were too large for a log entry.
    pub too_large: u64,
}

impl Counters {
    pub(crate) fn attached(&mut self, how: AttachMethod) {
        match how {
            AttachMethod::Registered => self.attached_registered += 1,
            AttachMethod::Digest => self.attached_digest += 1,
            AttachMethod::Differed => self.attached_differed += 1,
            AttachMethod::Wanted => self.attached_inventory_requested += 1,
            AttachMethod::Unknown => self.attached_unknown += 1,
        }
    }
}
