//! Measures the staleness of this node's state, for reads that are served without asking the leader.
//!
//! Each append contains the leader's commit index. The state is up to date as of the time at which the newest
//! append arrived whose commit index is applied on this node.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::boot_instant::BootInstant;

/// Commit indexes that arrive within this time are stored as one.
const SAME_TIME: Duration = Duration::from_millis(10);
/// Maximum number of stored commit indexes. Further ones join the last, which overestimates the staleness.
/// A node whose disk hangs still receives them with each empty append.
const OPEN_MAX: usize = 10_000;

/// Tracks the commit indexes that the leader reported, and when they arrived. Clones share their data.
#[derive(Clone, Debug)]
pub(crate) struct StalenessTracker(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Index of the last entry that this node has applied.
    applied: watch::Receiver<u64>,
    memory: Mutex<CommitHistory>,
}

#[derive(Debug, Default)]
struct CommitHistory {
    /// Arrival time of the newest commit index that is completely applied; `None` if there is none yet.
    fresh: Option<BootInstant>,
    /// Commit indexes that are not applied yet, with their arrival times, oldest first. Commit indexes that
    /// arrived within [`SAME_TIME`] share one element, with the first arrival time and the last index.
    open: VecDeque<(u64, BootInstant)>,
    /// Highest reported commit index. A lower one comes from a delayed message and says nothing about the
    /// present.
    highest: u64,
}

impl CommitHistory {
    /// Removes the commit indexes that are applied now, and updates `fresh`.
    fn settle(&mut self, applied: u64) {
        while let Some((committed, at)) = self.open.front().copied()
            && committed <= applied
        {
            self.open.pop_front();
            self.fresh = self.fresh.max(Some(at));
        }
    }
}

impl StalenessTracker {
    pub(crate) fn new(applied: watch::Receiver<u64>) -> Self {
        Self(Arc::new(Inner { applied, memory: Mutex::default() }))
    }

    /// Records that an accepted append with the commit index `committed` arrived at the time `at`.
    pub(crate) fn note(&self, committed: u64, at: BootInstant) {
        let mut memory = self.0.memory.lock();
        if committed < memory.highest {
            return;
        }

        memory.highest = committed;
        let is_full = memory.open.len() >= OPEN_MAX;
        match memory.open.back_mut() {
            Some((last, since)) if is_full || at.since(*since) < SAME_TIME => *last = committed,
            _ => memory.open.push_back((committed, at)),
        }

        memory.settle(self.applied());
        if committed <= self.applied() {
            memory.fresh = memory.fresh.max(Some(at));
        }
    }

    /// Returns the time for which this node may have missed committed entries; `None` if it has not heard
    /// from a leader yet.
    pub(crate) fn staleness(&self) -> Option<Duration> {
        self.staleness_at(BootInstant::now())
    }

    fn staleness_at(&self, now: BootInstant) -> Option<Duration> {
        let mut memory = self.0.memory.lock();
        memory.settle(self.applied());
        memory.fresh.map(|fresh| now.since(fresh))
    }

    /// Returns the waiting time of the oldest entry that this node knows to be committed but has not applied
    /// yet; zero if there is no such entry.
    pub(crate) fn behind(&self) -> Duration {
        self.behind_at(BootInstant::now())
    }

    fn behind_at(&self, now: BootInstant) -> Duration {
        let mut memory = self.0.memory.lock();
        memory.settle(self.applied());
        memory.open.front().map_or(Duration::ZERO, |(_, at)| now.since(*at))
    }

    fn applied(&self) -> u64 {
        *self.0.applied.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_applies_nothing_keeps_a_bounded_history() {
        let staleness = StalenessTracker::new(watch::channel(0).1);
        let began = BootInstant::now();
        for index in 1..=2 * OPEN_MAX as u64 {
            staleness.note(index, began.after(Duration::from_secs(index), Duration::ZERO));
        }
        assert_eq!(staleness.0.memory.lock().open.len(), OPEN_MAX);
    }

    #[test]
    fn staleness_counts_from_the_newest_fully_applied_message() {
        let (apply, applied) = watch::channel(0);
        let staleness = StalenessTracker::new(applied);
        let began = BootInstant::now();
        let at = |ms: u64| began.after(Duration::from_millis(ms), Duration::ZERO);
        let check = |now: u64, expect: Option<u64>| {
            assert_eq!(staleness.staleness_at(at(now)), expect.map(Duration::from_millis), "at {now}");
        };
        check(0, None);
        staleness.note(0, at(0));
        check(10, Some(10));
        staleness.note(5, at(10));
        // The commit index 5 is not applied yet.
        check(20, Some(20));
        staleness.note(7, at(20));
        apply.send_replace(5);
        // The commit index 5 is applied, but 7 is not.
        check(30, Some(20));
        staleness.note(7, at(40));
        apply.send_replace(9);
        check(45, Some(5));
        staleness.note(9, at(50));
        check(50, Some(0));
        // The second message was delayed, so its lower commit index is ignored.
        staleness.note(12, at(60));
        staleness.note(9, at(70));
        check(80, Some(30));
    }

    #[test]
    fn a_state_ages_while_the_machine_is_suspended() {
        let (_apply, applied) = watch::channel(0);
        let staleness = StalenessTracker::new(applied);
        let began = BootInstant::now();
        staleness.note(0, began);
        let awake = Duration::from_secs(1);
        let suspended = Duration::from_secs(3600);
        assert_eq!(staleness.staleness_at(began.after(awake, suspended)), Some(awake + suspended));
    }

    #[test]
    fn a_node_lags_while_it_has_committed_entries_to_apply() {
        let (apply, applied) = watch::channel(0);
        let staleness = StalenessTracker::new(applied);
        let began = BootInstant::now();
        let at = |ms: u64| began.after(Duration::from_millis(ms), Duration::ZERO);
        let behind = |now: u64| staleness.behind_at(at(now)).as_millis();
        staleness.note(0, at(0));
        assert_eq!(behind(900), 0, "silence alone is no backlog");
        staleness.note(5, at(900));
        staleness.note(7, at(950));
        assert_eq!(behind(1_000), 100);
        apply.send_replace(5);
        assert_eq!(behind(1_000), 50);
        apply.send_replace(7);
        assert_eq!(behind(1_100), 0);
    }
}
