//! The clock that the leader uses to timestamp log entries.
//!
//! Cluster time continues from the state and advances with the monotonic clock. Wall-clock time is only for
//! display. If the wall clock jumps, cluster time changes by at most [`ABSENCE_MAX`], and only at the start
//! of a term.
//!
//! Cluster time stands still while the process does not run, for example because its container is paused.
//! Clients could not reach the leader in this time, so it must not count for their timeouts.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use mesarch_types::{Millis, WallMillis};
use parking_lot::Mutex;

/// Maximum cluster time that a new term adds for the period without a leader.
pub(crate) const ABSENCE_MAX: Millis = Millis::from_secs(10);

/// Interval at which the clock's own thread reads it.
const TICK: Duration = Duration::from_secs(1);
/// Maximum interval between two readings of the clock. After a longer one, the process was suspended.
const RUNNING_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Cluster time and wall-clock time of this process.
#[derive(Debug)]
pub(crate) struct Clock {
    anchor: Mutex<Anchor>,
}

/// A reference point: the cluster time at `instant`.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    cluster: Millis,
    instant: Instant,
    /// True if the process was suspended since the last call of [`Clock::take_suspension`].
    was_suspended: bool,
}

impl Anchor {
    fn new(cluster: Millis) -> Self {
        Self { cluster, instant: Instant::now(), was_suspended: false }
    }

    /// Moves the reference point to `now`, to the full millisecond. Time in which the process was suspended
    /// does not count.
    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.instant);
        if elapsed > RUNNING_INTERVAL_MAX {
            (self.instant, self.was_suspended) = (now, true);
            return;
        }
        let elapsed_ms = elapsed.as_millis() as u64;
        self.cluster = self.cluster.saturating_add(Millis(elapsed_ms));
        self.instant += Duration::from_millis(elapsed_ms);
    }
}

impl Clock {
    /// Starts a clock at zero. The time is valid after [`begin_term`](Self::begin_term).
    ///
    /// A thread reads the clock until it is dropped. The leader task cannot do that: under overload it waits
    /// for seconds, and a new term would then make all clients connect again, which adds to the load.
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let clock = Arc::new(Self::new());
        let weak = Arc::downgrade(&clock);
        thread::Builder::new().name("clock".to_owned()).spawn(move || {
            while let Some(clock) = weak.upgrade() {
                clock.now();
                drop(clock);
                thread::sleep(TICK);
            }
        })?;
        Ok(clock)
    }

    fn new() -> Self {
        Self { anchor: Mutex::new(Anchor::new(Millis::ZERO)) }
    }

    /// Sets the cluster time for a new term: the time of the state plus the estimated time since its last
    /// entry.
    pub(crate) fn begin_term(&self, state_now: Millis, state_wall: WallMillis) {
        self.set(state_now.saturating_add(absence(state_wall, wall_now())));
    }

    /// Advances the cluster time to the time of the state if the clock is behind. The log may have contained
    /// entries that were not applied yet when the term began.
    pub(crate) fn catch_up(&self, state_now: Millis) {
        if self.now() < state_now {
            self.set(state_now);
        }
    }

    /// Returns the current cluster time.
    pub(crate) fn now(&self) -> Millis {
        let mut anchor = self.anchor.lock();
        anchor.advance(Instant::now());
        anchor.cluster
    }

    /// Returns true if the process was suspended since the last call or the start of the term.
    pub(crate) fn take_suspension(&self) -> bool {
        let mut anchor = self.anchor.lock();
        anchor.advance(Instant::now());
        std::mem::take(&mut anchor.was_suspended)
    }

    /// Returns the instant at which cluster time reaches `at`. If that time has passed, the result is not in
    /// the future.
    pub(crate) fn instant_of(&self, at: Millis) -> Instant {
        let anchor = *self.anchor.lock();
        let ahead = Duration::from_millis(at.saturating_sub(anchor.cluster).0);
        // The time is too far away for an `Instant`. The caller checks again after an hour.
        anchor.instant.checked_add(ahead).unwrap_or_else(|| Instant::now() + Duration::from_secs(3600))
    }

    fn set(&self, cluster: Millis) {
        *self.anchor.lock() = Anchor::new(cluster);
    }
}

/// Returns the wall-clock time, or zero if the clock is before 1970.
pub(crate) fn wall_now() -> WallMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Estimates the time without a leader from the wall clocks, limited to [`ABSENCE_MAX`].
fn absence(last: WallMillis, now: WallMillis) -> Millis {
    Millis(now.0.saturating_sub(last.0)).min(ABSENCE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_jumps_change_cluster_time_by_a_limited_amount() {
        let hour = 3_600_000;
        for (last, now, expect) in
            [(1000, 1000, 0), (1000, 4000, 3000), (1000, 1000 + hour, 10_000), (hour, 1000, 0)]
        {
            assert_eq!(absence(WallMillis(last), WallMillis(now)), Millis(expect));
        }
        assert_eq!(absence(WallMillis(0), WallMillis(u64::MAX)), ABSENCE_MAX);
    }

    #[test]
    fn cluster_time_never_goes_back_within_a_term() {
        let clock = Clock::new();
        clock.begin_term(Millis(5000), wall_now());
        let begun = clock.now();
        assert!(begun >= Millis(5000) && begun < Millis(15_001));
        clock.catch_up(Millis(100));
        assert!(clock.now() >= begun);
        clock.catch_up(Millis(90_000));
        assert!(clock.now() >= Millis(90_000));
    }

    #[test]
    fn time_in_which_the_process_was_suspended_does_not_count() {
        let mut anchor = Anchor::new(Millis(5000));
        let begun = anchor.instant;
        for (after_us, expect) in [(900, 5000), (1_000_900, 6000), (41_000_900, 6000), (42_000_900, 7000)] {
            anchor.advance(begun + Duration::from_micros(after_us));
            assert_eq!(anchor.cluster, Millis(expect), "after {after_us} µs");
        }
    }

    #[test]
    fn a_past_cluster_time_is_not_in_the_future() {
        let clock = Clock::new();
        clock.catch_up(Millis(1000));
        assert!(clock.instant_of(Millis(1)) <= Instant::now());
        assert!(clock.instant_of(Millis::FOREVER) > Instant::now());
    }
}
