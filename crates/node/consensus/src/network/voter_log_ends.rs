//! Remembers the last log entry of each voter, so that a new leader finds the common part of the logs without
//! requests.
//!
//! Before a new leader can commit anything, openraft (0.10.0-alpha.37) searches for the last entry that the
//! leader shares with each follower. It uses bisection: with 13,000 entries, this takes about twelve
//! requests, one after the other. But each granted vote already contains the last log entry of the voter. If
//! this node has the same entry, the logs are equal up to there (Raft's log matching property). No other
//! leader can change these entries in this term, because the voter has voted for this node. This module
//! therefore answers openraft's requests about these entries locally.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesarch_storage::types::LogId;
use mesarch_storage::{Log, Types};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

/// For each voter, the term of its vote and its last log entry, if this node has the same entry. Clones share
/// their data.
#[derive(Clone, Default)]
pub(crate) struct VoterLogEnds {
    /// This node's log. Without a log, no entry is remembered.
    log: Option<Log>,
    ends: Arc<Mutex<BTreeMap<u64, (u64, LogId)>>>,
}

impl VoterLogEnds {
    pub(crate) fn new(log: Log) -> Self {
        Self { log: Some(log), ends: Arc::default() }
    }

    /// Records that `node`, whose last log entry is `last`, has voted for this node in `term`.
    pub(crate) fn note(&self, node: u64, term: u64, last: Option<LogId>) {
        if let Some(last) = last
            && self.log.as_ref().is_some_and(|log| log.holds(&last))
        {
            self.ends.lock().insert(node, (term, last));
        } else {
            self.ends.lock().remove(&node);
        }
    }

    /// Returns true if [`answer`](Self::answer) may return an entry for `node`.
    pub(crate) fn know(&self, node: u64) -> bool {
        self.ends.lock().contains_key(&node)
    }

    /// Returns the last entry of `request` that `node` already had when it voted for this leader; `None` if
    /// there is no such entry or the vote is of another term.
    pub(crate) fn answer(&self, node: u64, request: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let last = request.entries.last()?.log_id;
        let (term, end) = *self.ends.lock().get(&node)?;

        let starts_before_end = request.prev_log_id.is_none_or(|previous| previous.index < end.index);
        if request.vote.leader_id.term != term || !starts_before_end {
            return None;
        }

        Some(if last.index < end.index { last } else { end })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mesarch_storage::types::{Entry, log_id, vote};
    use mesarch_storage::{Fatal, MemoryLog};
    use openraft::EntryPayload;
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;

    /// Creates a log with the entries 1 to 9. The last four entries have term 2.
    async fn log() -> Log {
        let backend = Box::new(MemoryLog::default());
        let mut log = Log::open(Path::new("/log"), backend, Fatal::default()).unwrap();
        let entry = |index| Entry { log_id: id(index), payload: EntryPayload::Blank };
        log.append((1..10).map(entry).collect::<Vec<_>>(), IOFlushed::noop()).await.unwrap();
        log
    }

    fn id(index: u64) -> LogId {
        log_id(if index < 6 { 1 } else { 2 }, index)
    }

    fn asks(term: u64, previous: u64, last: u64) -> AppendEntriesRequest<Types> {
        let entry = |index| Entry { log_id: id(index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: vote(term, 1, true),
            prev_log_id: (previous > 0).then(|| id(previous)),
            entries: (previous + 1..=last).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[tokio::test]
    async fn appends_are_answered_locally_only_for_known_entries() {
        let voters = VoterLogEnds::new(log().await);
        assert!(!voters.know(2));
        voters.note(2, 3, Some(id(7)));
        assert!(voters.know(2));
        for (why, term, previous, last, answer) in [
            ("from the beginning", 3, 0, 5, Some(5)),
            ("all of it is known", 3, 3, 7, Some(7)),
            ("the rest is not known", 3, 6, 9, Some(7)),
            ("nothing of it is known", 3, 7, 9, None),
            ("it asks for nothing", 3, 3, 3, None),
            ("a leader of another term", 4, 3, 5, None),
        ] {
            assert_eq!(voters.answer(2, &asks(term, previous, last)), answer.map(id), "{why}");
        }
        assert_eq!(voters.answer(3, &asks(3, 0, 5)), None, "it has not voted");
        for unknown in [Some(log_id(1, 7)), Some(log_id(2, 10)), None] {
            voters.note(2, 4, unknown);
            assert_eq!(voters.answer(2, &asks(4, 0, 5)), None, "{unknown:?} is not here");
        }
    }
}
