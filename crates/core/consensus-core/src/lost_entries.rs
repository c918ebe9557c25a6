//! Decides whether a master has lost log entries that it had confirmed, as after the rollback of its disk.
//!
//! Such a master may also have forgotten a vote, so it must never take part again. The decision cannot be
//! undone, and therefore needs certain evidence.
//!
//! A follower confirms an entry only when the entry is on its disk. From then on, only the leader of a later
//! term than the entry's can remove it, and the follower stores that term first. A follower that has neither
//! the entry nor a later term has therefore lost data. This holds at any time after the confirmation, so the
//! message that names the entry may be late or repeated, and may come from a former leader.
//!
//! The loss stays unnoticed if no running master remembers the confirmation, or if the follower reaches a
//! later term first.

/// Term and index of a log entry. The order is the one by which Raft compares the ends of logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Position in the log.
    pub index: u64,
}

/// The extent of a master's own data.
#[derive(Clone, Copy, Debug)]
pub struct LocalLog {
    /// The last entry, even if it is purged.
    pub last: Option<EntryId>,
    /// Index of the last applied entry. It is ahead of `last` just after a snapshot was installed.
    pub applied: u64,
    /// The stored term. Read it after `last`, to include the term of a leader that truncates the log.
    pub term: u64,
}

impl LocalLog {
    /// Returns true if it is certain that this master has lost an entry that it had `confirmed`.
    pub fn has_lost(&self, confirmed: EntryId) -> bool {
        let is_missing = self.last < Some(confirmed) && self.applied < confirmed.index;
        is_missing && self.term <= confirmed.term
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIRMED: EntryId = EntryId { term: 3, index: 30 };
    const ROLLED_BACK: LocalLog =
        LocalLog { last: Some(EntryId { term: 3, index: 29 }), applied: 29, term: 3 };

    #[test]
    fn a_confirmed_entry_that_is_missing_is_lost() {
        let longer_but_older = Some(EntryId { term: 2, index: 40 });
        assert!(ROLLED_BACK.has_lost(CONFIRMED));
        assert!(LocalLog { last: longer_but_older, term: 2, ..ROLLED_BACK }.has_lost(CONFIRMED));
        assert!(LocalLog { last: None, applied: 0, term: 0 }.has_lost(CONFIRMED));
    }

    #[test]
    fn only_certain_evidence_proves_a_loss() {
        for (why, log) in [
            ("a crash has cut off only later entries", LocalLog { last: Some(CONFIRMED), ..ROLLED_BACK }),
            ("the message is late", LocalLog { last: Some(EntryId { term: 3, index: 31 }), ..ROLLED_BACK }),
            ("a later leader has truncated the log", LocalLog { term: 4, ..ROLLED_BACK }),
            ("the entry came in a snapshot", LocalLog { applied: 30, ..ROLLED_BACK }),
        ] {
            assert!(!log.has_lost(CONFIRMED), "{why}");
        }
    }
}
