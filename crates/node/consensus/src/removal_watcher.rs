//! Detects that this node was removed from its cluster, and then stops the node.
//!
//! The leader first makes a removed voter a learner. The node usually receives this log entry and starts no
//! more elections. It does not receive the next entry, which removes it completely. A node that hears from no
//! leader therefore asks the members that it knows.
//!
//! A member reports only committed membership. If the reported entry is newer than the newest entry in which
//! this node was a member, the node was removed since then. A node that is catching up may not have received
//! the entry that added it yet, and must not treat an older membership as its removal.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mesarch_storage::{DataDir, Fatal, RemovalMarker};
use mesarch_types::NodeId;
use mesarch_types::with_causes;
use tokio_util::sync::CancellationToken;

use crate::blocking::run_blocking;
use crate::control::RaftControl;
use crate::network::client::Dialer;
use crate::network::staleness::StalenessTracker;

/// Interval between two checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time without a message from a leader after which a node asks the other members.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A member's answer to the question whether a node belongs to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MembershipStatus {
    /// True if the node is a member.
    pub(crate) member: bool,
    /// Log index of the committed membership entry on which the answer is based; 0 if none is known.
    pub(crate) decided: u64,
}

impl MembershipStatus {
    /// Returns true if this answer proves the removal of a node that was a member as of entry `known`.
    fn removes(self, known: u64) -> bool {
        !self.member && self.decided > known
    }
}

/// Task that detects the removal of this node.
pub(crate) struct RemovalWatcher {
    pub(crate) control: Arc<RaftControl>,
    pub(crate) staleness: StalenessTracker,
    pub(crate) dialer: Dialer,
    pub(crate) dir: Arc<DataDir>,
    pub(crate) fatal: Fatal,
    /// Log index of the newest membership entry that includes this node, as observed by this process.
    pub(crate) member_at: Option<u64>,
}

impl RemovalWatcher {
    /// Checks for a removal until `stop`, or until this node was removed.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => {}
            }
            self.note_membership();
            let Some(known) = self.member_at.filter(|_| self.is_alone()) else {
                continue;
            };
            let removed = tokio::select! {
                () = stop.cancelled() => return,
                removed = self.removed(known) => removed,
            };
            if let Some(decided) = removed {
                return self.leave(decided).await;
            }
        }
    }

    /// Records the newest committed membership entry that includes this node.
    ///
    /// Uncommitted entries do not count. If another leader replaces such an entry, the node never became a
    /// member, so that it cannot have been removed.
    fn note_membership(&mut self) {
        if let Some(decided) = self.control.member_since(self.dir.identity().node) {
            self.member_at = Some(decided);
        }
    }

    fn is_alone(&self) -> bool {
        !self.control.leadership.borrow().is_self
            && self.staleness.staleness().is_none_or(|silence| silence > SILENCE_MAX)
    }

    /// Asks the other members, and returns the log index of the entry that removed this node, if a member
    /// knows one. `known` is the newest entry in which this node was a member.
    async fn removed(&self, known: u64) -> Option<u64> {
        let me = self.dir.identity().node;
        let members = self.control.members();
        let others = members.all().filter(|(node, _)| **node != me);
        let calls = others.map(async |(node, info)| {
            let answer = self.dialer.peer(*node, info).membership_status().await;
            answer
                .inspect_err(
                    |error| tracing::debug!(%node, %error, "cannot get the members that a master knows"),
                )
                .ok()
        });
        let answers = join_all(calls.collect::<Vec<_>>()).await;
        answers
            .into_iter()
            .flatten()
            .find(|membership_status| membership_status.removes(known))
            .map(|membership_status| membership_status.decided)
    }

    async fn leave(&self, decided: u64) {
        let dir = self.dir.clone();
        let kept = run_blocking(move || dir.record_removal(RemovalMarker { decided })).await;
        let error = match kept {
            Ok(stored) => stored.err().map(|error| with_causes(&error)),
            Err(error) => Some(error.to_string()),
        };
        if error.is_some() {
            tracing::error!(error, "cannot store that this master was removed");
        }
        self.fatal.report(format_args!("log entry {decided} removed this master from the cluster"));
    }
}

/// Answers whether `node` is a member. `decided` is the log index of the newest membership entry on this
/// node. Entries up to `applied` are committed.
pub(crate) fn membership_status_of(
    node: NodeId,
    is_member: impl Fn(NodeId) -> bool,
    decided: u64,
    applied: u64,
) -> MembershipStatus {
    // The membership entry may not be committed yet, so this answer must not prove a removal.
    if decided > applied {
        return MembershipStatus { member: true, decided: 0 };
    }
    MembershipStatus { member: is_member(node), decided }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_committed_decision_removes_a_node() {
        let member = |node: NodeId| node == NodeId(1);
        // Columns: `decided` and `applied` on the member that answers, `known` on node 2, and whether node 2
        // was removed.
        for (decided, applied, known, expect) in [
            (10, 20, 5, true),
            (10, 10, 9, true),
            (10, 9, 5, false),
            (10, 20, 10, false),
            (10, 20, 15, false),
            (0, 0, 0, false),
        ] {
            let found = membership_status_of(NodeId(2), member, decided, applied).removes(known);
            assert_eq!(found, expect, "{decided} {applied} {known}");
        }
        assert!(!membership_status_of(NodeId(1), member, 10, 20).removes(5), "a member is not removed");
    }
}
