//! Decides which members keep up with the leader's log.
//!
//! The number of missing entries says little. A busy cluster writes thousands in a second, while a follower
//! of a quiet one can be stuck for ever and miss only a few. The rule therefore uses progress and time:
//!
//! - A member *has caught up* when it has everything that the log had a few seconds ago.
//! - It then keeps up until it stores nothing for a few seconds although entries wait, or until it is half a
//!   minute behind. The gap between the two limits lets a slower member work through a burst.
//!
//! All times count from any fixed point, such as the start of the process.

use std::collections::VecDeque;
use std::time::Duration;

/// Time for which entries may wait for a member, on a fast network with fast disks.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Number of replication rounds by which [`WAIT_MAX`] is extended.
const WAIT_ROUNDS: u32 = 4;
/// Time by which a member that advances may fall behind. Older samples of the log's end are dropped.
const BEHIND_MAX: Duration = Duration::from_secs(30);
/// Minimum time between two samples of the log's end.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// Measures for how long work has waited while a position did not advance.
#[derive(Clone, Copy, Debug, Default)]
pub struct StallTimer(Option<(u64, Duration)>);

impl StallTimer {
    /// Returns the time since the first call that found this `position` before its `goal`.
    pub fn measure(&mut self, position: u64, goal: u64, now: Duration) -> Duration {
        if position >= goal {
            self.0 = None;
            return Duration::ZERO;
        }

        let since = match self.0 {
            Some((last_position, since)) if last_position == position => since,
            _ => now,
        };
        self.0 = Some((position, since));
        now.saturating_sub(since)
    }
}

/// The recent ends of this master's log. Followers record them too, so that a new leader can judge the
/// members at once.
#[derive(Clone, Debug, Default)]
pub struct LogGrowth {
    last: u64,
    /// Times, each with the index of the last entry at that time. Oldest first.
    samples: VecDeque<(Duration, u64)>,
}

impl LogGrowth {
    /// Records the index of the last entry. Call it at least once per second.
    pub fn record(&mut self, last: u64, now: Duration) {
        self.last = last;
        if self.samples.back().is_none_or(|(at, _)| now >= *at + SAMPLE_EVERY) {
            self.samples.push_back((now, last));
            self.samples.retain(|(at, _)| now <= *at + BEHIND_MAX);
        }
    }

    /// Returns the time since the log last had no entry after `matched`; `None` if no sample is that old.
    fn time_behind(&self, matched: u64, now: Duration) -> Option<Duration> {
        if matched >= self.last {
            return Some(Duration::ZERO);
        }
        let (at, _) = self.samples.iter().rfind(|(_, last)| *last <= matched)?;
        Some(now.saturating_sub(*at))
    }
}

/// The progress of one member under one leader.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberProgress {
    stall: StallTimer,
    keeps_up: bool,
}

impl MemberProgress {
    /// Records that the member has the entries up to `matched`, and returns true if it keeps up. `round` is
    /// the time that it needs for one entry: one round trip and one sync.
    pub fn update(&mut self, log: &LogGrowth, matched: u64, round: Duration, now: Duration) -> bool {
        let wait_max = WAIT_MAX + WAIT_ROUNDS * round;
        let is_stalled = self.stall.measure(matched, log.last, now) > wait_max;

        let behind_max = if self.keeps_up { BEHIND_MAX } else { wait_max };
        let is_near = log.time_behind(matched, now).is_some_and(|behind| behind <= behind_max);

        self.keeps_up = is_near && !is_stalled;
        self.keeps_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which the verdict changes, during 100 s. `last` and `matched` return the end of
    /// the leader's and the member's log in each second.
    fn changes(round_ms: u64, last: fn(u64) -> u64, matched: fn(u64) -> u64) -> Vec<(u64, bool)> {
        let mut log = LogGrowth::default();
        let mut member = MemberProgress::default();
        let mut verdicts = Vec::new();
        for second in 0..100 {
            let now = Duration::from_secs(second);
            log.record(last(second), now);
            verdicts
                .push((second, member.update(&log, matched(second), Duration::from_millis(round_ms), now)));
        }
        verdicts.dedup_by_key(|(_, keeps_up)| *keeps_up);
        verdicts
    }

    #[test]
    fn a_member_that_does_not_store_a_single_entry_falls_behind() {
        let last = |second: u64| if second < 50 { 7 } else { 8 };
        assert_eq!(changes(0, last, |_| 7), [(0, true), (56, false)]);
        assert_eq!(changes(1_000, last, |_| 7), [(0, true), (60, false)], "a slow member gets more time");
    }

    #[test]
    fn a_member_keeps_up_under_load_although_it_always_misses_thousands_of_entries() {
        assert_eq!(
            changes(0, |second| second * 9_000, |second| second.saturating_sub(1) * 9_000),
            [(0, true)]
        );
    }

    #[test]
    fn a_member_keeps_up_while_it_works_through_a_burst() {
        let last = |second: u64| if second < 50 { 0 } else { 20_000 };
        assert_eq!(changes(0, last, |second| second.saturating_sub(50).min(20) * 1_000), [(0, true)]);
    }

    #[test]
    fn a_member_that_advances_too_slowly_falls_behind() {
        assert_eq!(changes(0, |second| 2 * second, |second| second), [(0, true), (61, false)]);
    }

    #[test]
    fn a_member_catches_up_only_after_its_snapshot_and_the_entries_since() {
        let matched = |second: u64| if second < 40 { 0 } else { 100 + (2 * (second - 40)).min(second) };
        assert_eq!(changes(0, |second| 100 + second, matched), [(0, false), (75, true)]);
    }
}
