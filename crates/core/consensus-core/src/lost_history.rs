//! Decides whether the cluster has lost committed log entries that this master still has.
//!
//! A master whose disk was reset to an older copy can form a majority with masters that had missed the newest
//! entries. Their leader then writes other entries at the same indexes. Raft assumes that this never happens,
//! so a follower would continue its own log with the leader's, and end with a state that nobody else has.
//!
//! The leader of a term has all entries that were committed up to this term. A master has learned of its
//! committed entries in its own term at the latest. If a leader of that term or a later one has another entry
//! in place of one of them, that entry is therefore lost. A former leader proves nothing, because its last
//! entries may have been replaced.
//!
//! The loss stays unnoticed if the new entries have the same terms as the lost ones.

use crate::lost_entries::EntryId;

/// A committed entry of this master, and the entry of another master with which it is compared.
#[derive(Clone, Copy, Debug)]
pub struct EntryComparison {
    /// The own entry at the index of `theirs`. If that entry is purged, the last purged one.
    pub committed: EntryId,
    /// The other master's entry.
    pub theirs: EntryId,
}

impl EntryComparison {
    /// Returns true if it is certain that the entries belong to different logs.
    pub fn differs(self) -> bool {
        if self.theirs.index == self.committed.index {
            return self.theirs.term != self.committed.term;
        }

        // Terms never fall within a log, so the purged entry had at most this term.
        self.theirs.term > self.committed.term
    }

    /// Returns true if it is certain that the leader of `leader_term`, which has sent `theirs`, lacks a
    /// committed entry. Read `own_term` after `committed`.
    pub fn proves_loss(self, leader_term: u64, own_term: u64) -> bool {
        leader_term >= own_term && self.differs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compared_with(term: u64, index: u64) -> EntryComparison {
        EntryComparison { committed: EntryId { term: 3, index: 30 }, theirs: EntryId { term, index } }
    }

    #[test]
    fn another_entry_at_a_committed_index_proves_a_loss() {
        assert!(compared_with(4, 30).proves_loss(5, 5));
        assert!(compared_with(2, 30).proves_loss(6, 5));
        assert!(compared_with(4, 20).proves_loss(5, 5), "the own entry is purged");
    }

    #[test]
    fn a_correct_log_proves_no_loss() {
        assert!(!compared_with(3, 30).proves_loss(5, 5), "the same entry");
        assert!(!compared_with(3, 20).proves_loss(5, 5), "the purged entry may have had this term");
        assert!(!compared_with(2, 20).proves_loss(5, 5), "or an earlier one");
        assert!(!compared_with(4, 30).proves_loss(4, 5), "a later leader has replaced the sender's entry");
    }
}
