//! A minimal stand-in for openraft: terms, votes and the comparison of logs. A log is only the id of its last
//! entry. As in our configuration of openraft, there are no timers.

use std::collections::BTreeSet;

/// The term and the index of a log entry.
pub(crate) type LogId = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) node: u64,
    /// True if a quorum has elected the node.
    pub(crate) is_committed: bool,
}

pub(crate) struct Raft {
    pub(crate) me: u64,
    pub(crate) majority: usize,
    pub(crate) vote: Vote,
    pub(crate) last: LogId,
    /// The nodes that have voted for this candidate, or that have the log of this leader.
    pub(crate) supporters: BTreeSet<u64>,
}

impl Raft {
    pub(crate) fn leader(&self) -> Option<u64> {
        if self.vote.is_committed { Some(self.vote.node) } else { None }
    }

    pub(crate) fn leads(&self) -> bool {
        self.leader() == Some(self.me)
    }

    pub(crate) fn begin_election(&mut self) {
        self.vote = Vote { term: self.vote.term + 1, node: self.me, is_committed: false };
        self.supporters = BTreeSet::from([self.me]);
    }

    pub(crate) fn handle_vote(&mut self, vote: Vote, last: LogId) {
        if last >= self.last {
            self.accept(vote);
        }
    }

    /// Handles the vote that `voter` has after a request. The winner of an election appends an entry.
    pub(crate) fn handle_vote_reply(&mut self, voter: u64, vote: Vote) {
        if self.vote.node != self.me || self.vote.is_committed {
            return;
        }
        if vote != self.vote {
            self.accept(Vote { is_committed: false, ..vote });
            return;
        }

        self.supporters.insert(voter);
        if self.supporters.len() >= self.majority {
            self.vote.is_committed = true;
            self.last = (self.vote.term, self.last.1 + 1);
            self.supporters.clear();
        }
    }

    /// Handles an append, which carries the whole log.
    pub(crate) fn handle_append(&mut self, vote: Vote, last: LogId) {
        self.accept(vote);
        if self.vote == vote {
            self.last = last;
        }
    }

    /// Handles the vote that `follower` has after an append.
    pub(crate) fn handle_append_reply(&mut self, follower: u64, vote: Vote) {
        if !self.leads() {
            return;
        }

        self.accept(vote);
        if self.leads() && self.vote == vote {
            self.supporters.insert(follower);
        }
    }

    fn accept(&mut self, vote: Vote) {
        if (vote.term, vote.is_committed) > (self.vote.term, self.vote.is_committed) {
            self.vote = vote;
        }
    }
}
