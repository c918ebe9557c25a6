//! Tracks which appends of this leader the other voters have acknowledged.
//!
//! A read is linearizable if a quorum has acknowledged an append that was sent after the read arrived.
//! openraft decides "after" with the monotonic clock. This module numbers the appends instead, so that no
//! read depends on a clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::boot_instant::BootInstant;

/// An append that the leader of `term` is about to send.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SentAppend {
    term: u64,
    /// Sequence number among all appends of this process.
    pub(crate) number: u64,
    /// Used only to report the staleness of the leader's state.
    pub(crate) at: BootInstant,
}

/// The newest append that each other node has answered without reporting a later leader. Clones share their
/// data.
#[derive(Clone, Default)]
pub(crate) struct QuorumAcks(Arc<Inner>);

#[derive(Default)]
struct Inner {
    next: AtomicU64,
    newest: Mutex<BTreeMap<u64, SentAppend>>,
}

impl QuorumAcks {
    /// Registers an append that is about to be sent in `term`.
    pub(crate) fn register(&self, term: u64) -> SentAppend {
        SentAppend { term, number: self.0.next.fetch_add(1, Ordering::SeqCst), at: BootInstant::now() }
    }

    /// Returns the number of the next append. All later appends have this number or a higher one.
    pub(crate) fn next(&self) -> u64 {
        self.0.next.load(Ordering::SeqCst)
    }

    /// Records that `node` has answered `append`, and accepts this leader. An answer to an older append than
    /// the newest answered one changes nothing.
    pub(crate) fn acknowledge(&self, node: u64, append: SentAppend) {
        let mut newest = self.0.newest.lock();
        let known = newest.entry(node).or_insert(append);
        if append.number > known.number {
            *known = append;
        }
    }

    /// Returns the newest append that a quorum of every set in `voters` has acknowledged, with this node
    /// (`me`) as the leader of `term`. Returns `None` if there is no such append.
    pub(crate) fn of_quorum(&self, me: u64, term: u64, voters: &[BTreeSet<u64>]) -> Option<SentAppend> {
        let newest = self.0.newest.lock();
        let myself = SentAppend { term, number: u64::MAX, at: BootInstant::now() };

        let mut quorum_appends = Vec::new();
        for set in voters {
            let mut answered: Vec<SentAppend> = Vec::new();
            for voter in set {
                if *voter == me {
                    answered.push(myself);
                } else if let Some(append) = newest.get(voter)
                    && append.term == term
                {
                    answered.push(*append);
                }
            }

            // With the newest first, a majority has answered the append at this position or a newer one.
            answered.sort_by_key(|append| Reverse(append.number));
            quorum_appends.push(*answered.get(set.len() / 2)?);
        }

        quorum_appends.into_iter().min_by_key(|append| append.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_member_of_the_fastest_quorum_sets_the_acknowledged_append() {
        let acks = QuorumAcks::default();
        let number = |voters: &[u64]| {
            let voters: BTreeSet<u64> = voters.iter().copied().collect();
            acks.of_quorum(1, 7, &[voters]).map(|append| append.number)
        };
        assert_eq!(number(&[1]), Some(u64::MAX), "alone it needs nobody");
        assert_eq!(number(&[1, 2, 3]), None);

        let appends: Vec<SentAppend> = (0..4).map(|_| acks.register(7)).collect();
        acks.acknowledge(2, appends[3]);
        acks.acknowledge(3, appends[1]);
        acks.acknowledge(3, appends[0]);
        assert_eq!(number(&[1, 2, 3]), Some(3), "one other is enough");
        assert_eq!(number(&[1, 2, 3, 4, 5]), Some(1), "an older answer takes nothing back");
        assert_eq!(number(&[2, 3]), Some(1), "it does not vote itself");

        acks.acknowledge(2, acks.register(6));
        assert_eq!(number(&[1, 2, 3]), Some(1), "an answer in another term does not count");
        assert_eq!(acks.next(), 5);
    }
}
