//! Tracks proposed commands until their outcomes are known. Outcomes come from the local apply path, never
//! from Raft's response to a write.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::envelope::Origin;
use crate::handle::ProposalError;

/// Channel for the outcome of one command.
pub(crate) type Reply<O> = oneshot::Sender<Result<O, ProposalError>>;

/// Commands that this process proposed and that have no outcome yet.
pub(crate) struct PendingProposals<O> {
    origin: Origin,
    table: Mutex<Table<O>>,
}

struct Table<O> {
    next: u64,
    /// Pending commands by sequence number.
    open: BTreeMap<u64, Waiter<O>>,
    /// The newest term of all entries applied on this node.
    applied_term: u64,
    closed: bool,
}

struct Waiter<O> {
    term: u64,
    reply: Reply<O>,
}

impl<O> PendingProposals<O> {
    pub(crate) fn new(origin: Origin) -> Self {
        let table = Table { next: 1, open: BTreeMap::new(), applied_term: 0, closed: false };
        Self { origin, table: Mutex::new(table) }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    /// Assigns sequence numbers to commands that are about to be proposed in `term`, and returns the first
    /// number. Returns `None` if the commands can no longer commit; their callers are then notified.
    pub(crate) fn register(&self, term: u64, replies: Vec<Reply<O>>) -> Option<u64> {
        let mut table = self.table.lock();
        let refusal = match (table.closed, term < table.applied_term) {
            (true, _) => Some(ProposalError::Unknown),
            (_, true) => Some(ProposalError::NotCommitted),
            _ => None,
        };
        if let Some(refusal) = refusal {
            for reply in replies {
                send_outcome(reply, Err(refusal));
            }
            return None;
        }
        let first = table.next;
        for reply in replies {
            let sequence = table.next;
            table.next += 1;
            table.open.insert(sequence, Waiter { term, reply });
        }
        Some(first)
    }

    /// Processes an applied entry of `term`.
    ///
    /// If this process proposed the entry, its commands get their outcomes. If the term is new, the pending
    /// commands of older terms can never commit, because their entries would have to precede this one.
    pub(crate) fn applied(&self, term: u64, entry: Option<(Origin, u64, Vec<O>)>) {
        let mut table = self.table.lock();
        if let Some((origin, first, outcomes)) = entry
            && origin == self.origin
        {
            for (sequence, outcome) in (first..).zip(outcomes) {
                if let Some(waiter) = table.open.remove(&sequence) {
                    send_outcome(waiter.reply, Ok(outcome));
                }
            }
        }
        if term > table.applied_term {
            table.applied_term = term;
            table.resolve_before(term, ProposalError::NotCommitted);
        }
    }

    /// Processes an installed snapshot that ends in `term`. The snapshot may cover entries of this process,
    /// so the outcomes of pending commands up to this term are unknown.
    pub(crate) fn installed(&self, term: u64) {
        let mut table = self.table.lock();
        table.applied_term = table.applied_term.max(term);
        table.resolve_before(term + 1, ProposalError::Unknown);
    }

    /// Reports that `count` commands, starting with sequence number `first`, were refused before they were
    /// appended.
    pub(crate) fn refuse(&self, first: u64, count: u64) {
        let mut table = self.table.lock();
        for sequence in first..first + count {
            if let Some(waiter) = table.open.remove(&sequence) {
                send_outcome(waiter.reply, Err(ProposalError::NotCommitted));
            }
        }
    }

    /// Returns the number of commands without an outcome.
    pub(crate) fn open(&self) -> usize {
        self.table.lock().open.len()
    }

    /// Reports all pending commands as unknown, because no further entry is applied. Commands that are
    /// registered later get the same result.
    pub(crate) fn close(&self) {
        let mut table = self.table.lock();
        table.closed = true;
        table.resolve_before(u64::MAX, ProposalError::Unknown);
    }
}

impl<O> Table<O> {
    fn resolve_before(&mut self, term: u64, how: ProposalError) {
        for (_, waiter) in self.open.extract_if(.., |_, waiter| waiter.term < term) {
            send_outcome(waiter.reply, Err(how));
        }
    }
}

/// Sends an outcome. The receiver may already be dropped.
fn send_outcome<O>(reply: Reply<O>, outcome: Result<O, ProposalError>) {
    drop(reply.send(outcome));
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin = Origin { node: 1, epoch: [1; 16] };

    type Receiver = oneshot::Receiver<Result<u32, ProposalError>>;

    fn register(pending: &PendingProposals<u32>, term: u64, count: usize) -> (Option<u64>, Vec<Receiver>) {
        let (replies, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| oneshot::channel()).unzip();
        (pending.register(term, replies), receivers)
    }

    fn received(receivers: &mut [Receiver]) -> Vec<Option<Result<u32, ProposalError>>> {
        receivers.iter_mut().map(|receiver| receiver.try_recv().ok()).collect()
    }

    #[test]
    fn outcomes_resolve_only_commands_of_this_process() {
        let pending = PendingProposals::new(ORIGIN);
        let (first, mut receivers) = register(&pending, 5, 3);
        assert_eq!(first, Some(1));
        for stranger in [Origin { node: 2, ..ORIGIN }, Origin { epoch: [2; 16], ..ORIGIN }] {
            pending.applied(5, Some((stranger, 1, vec![0, 0, 0])));
        }
        pending.applied(5, Some((ORIGIN, 2, vec![20, 30])));
        assert_eq!(received(&mut receivers), [None, Some(Ok(20)), Some(Ok(30))]);
        assert_eq!(pending.open(), 1);
    }

    #[test]
    fn an_applied_entry_of_a_newer_term_fails_older_proposals() {
        let pending = PendingProposals::new(ORIGIN);
        let (_, mut old) = register(&pending, 5, 1);
        let (_, mut new) = register(&pending, 6, 1);
        pending.applied(5, None);
        assert_eq!(received(&mut old), [None]);
        pending.applied(6, None);
        assert_eq!(received(&mut old), [Some(Err(ProposalError::NotCommitted))]);
        assert_eq!(received(&mut new), [None]);
        let (first, mut late) = register(&pending, 5, 1);
        assert_eq!((first, received(&mut late)), (None, vec![Some(Err(ProposalError::NotCommitted))]));
    }

    #[test]
    fn outcomes_are_unknown_after_a_snapshot_or_shutdown() {
        let pending = PendingProposals::new(ORIGIN);
        let (_, mut covered) = register(&pending, 5, 1);
        pending.installed(5);
        assert_eq!(received(&mut covered), [Some(Err(ProposalError::Unknown))]);
        let (_, mut open) = register(&pending, 5, 1);
        pending.close();
        let (_, mut late) = register(&pending, 5, 1);
        assert_eq!(received(&mut open), [Some(Err(ProposalError::Unknown))]);
        assert_eq!(received(&mut late), [Some(Err(ProposalError::Unknown))]);
    }

    #[test]
    fn a_rejected_entry_is_reported_as_not_committed() {
        let pending = PendingProposals::new(ORIGIN);
        let (first, mut receivers) = register(&pending, 5, 2);
        pending.refuse(first.unwrap(), 2);
        let refused = Some(Err(ProposalError::NotCommitted));
        assert_eq!(received(&mut receivers), [refused, refused]);
    }
}
