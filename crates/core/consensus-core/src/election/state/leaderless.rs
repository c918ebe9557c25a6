//! Measures the time without a working leader. No decision depends on it.
//!
//! The log cannot show this time, because an idle cluster writes nothing. So the leader records when it last
//! worked, and every node passes that on in its answers to heartbeats. A winner that has just started learns
//! it from its voters.
//!
//! Answers carry an age, so the clocks of two machines are never compared. The age counts from the sending of
//! the request. A late answer, or one that repeats what this node has said, thus never shortens an outage.

use std::time::Duration;

use super::{ElectionState, MonotonicTime};

/// Number of heartbeat intervals for which a working leader or its quorum may go unheard.
const HEARTBEATS_MISSED_MAX: u32 = 2;

impl ElectionState {
    /// Returns the time since a leader last worked; `None` if this node knows of none.
    pub fn leaderless(&self, now: MonotonicTime) -> Option<Duration> {
        self.leader_worked_at.map(|at| now.duration_since(at))
    }

    /// Records that a leader worked at most `age` before the time `at`.
    pub fn record_leader_work(&mut self, age: Duration, at: MonotonicTime) {
        self.leader_worked_at = self.leader_worked_at.max(Some(at - age));
    }

    /// Records that this node serves clients. That counts as work only while it can commit their changes.
    pub fn record_serving(&mut self, now: MonotonicTime) {
        let silence_max = HEARTBEATS_MISSED_MAX * self.timing.heartbeat;
        if self.handover.is_none() && self.quorum_silence(now).is_some_and(|silence| silence < silence_max) {
            self.record_leader_work(self.vitals.stall, now);
        }
    }

    /// Uses the exact time of a crash, because the failover can be shorter than a heartbeat interval.
    pub(super) fn record_work_until_crash(&mut self) {
        let Some(crashed_at) = self.leader.and_then(|leader| self.crashed_at(leader)) else { return };
        let age_max = HEARTBEATS_MISSED_MAX * self.timing.heartbeat;
        if self.leaderless(crashed_at).is_some_and(|age| age < age_max) {
            self.record_leader_work(Duration::ZERO, crashed_at);
        }
    }
}
