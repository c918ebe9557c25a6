//! Slows down the leader while all other voters lag in applying committed entries.
//!
//! A follower first stores committed entries in its log and applies them later. On a slow or busy machine,
//! the number of unapplied entries grows, and a new leader must apply all of them before it can serve
//! clients. If even the voter with the smallest lag is behind, the leader therefore pauses between entries.
//! The pause grows with the lag. Requests then wait a little longer now, instead of several seconds after a
//! leader failure.
//!
//! The pauses are bounded. Followers that report no lag do not slow down the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Lag below which the leader does not pause. A follower with this lag can take over within about this time.
const NEAR: Duration = Duration::from_millis(100);
/// Divisor that turns the lag above [`NEAR`] into a pause.
const PAUSES: u32 = 2;
/// Maximum pause between two entries. With this pause, the leader still writes a thousand commands per
/// second.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Maximum first pause. Each later pause is at most about twice the previous one. A new leader therefore
/// serves clients at full speed at first, even if the other nodes lag.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// Maximum lag that is taken into account. A voter with a larger lag was much slower than the others, and
/// counts only because the faster voters failed. Waiting for it would take too long.
const BEHIND_MAX: Duration = Duration::from_secs(15);
/// Time for which a lag reported by a follower is valid.
const WORD_MAX: Duration = Duration::from_secs(1);

/// The lag that each follower last reported. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ApplyLagThrottle(Arc<Mutex<BTreeMap<u64, (Duration, Instant)>>>);

impl ApplyLagThrottle {
    /// Records the lag of a follower: the time for which a committed entry has been waiting to be applied
    /// there.
    pub(crate) fn note(&self, node: u64, behind: Duration) {
        self.0.lock().insert(node, (behind, Instant::now()));
    }

    /// Returns the smallest lag of all voters with a valid report, ignoring lags above [`BEHIND_MAX`].
    /// Returns zero if there is none.
    pub(crate) fn behind(&self, votes: impl Fn(u64) -> bool) -> Duration {
        let words = self.0.lock();
        let recent = words.iter().filter(|(node, (_, at))| votes(**node) && at.elapsed() <= WORD_MAX);
        let behind = recent.map(|(_, (behind, _))| *behind).filter(|behind| *behind <= BEHIND_MAX);
        behind.min().unwrap_or_default()
    }
}

/// Returns the minimum time between two entries. `behind` is the smallest lag of the voters, and `last` is
/// the previous pause.
pub(crate) fn pause(behind: Duration, last: Duration) -> Duration {
    let wanted = (behind.saturating_sub(NEAR) / PAUSES).min(PAUSE_MAX);
    wanted.min(2 * last + FIRST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_voter_with_the_least_lag_sets_the_pace() {
        let ms = Duration::from_millis;
        let throttle = ApplyLagThrottle::default();
        let behind = || throttle.behind(|node| node < 4);
        assert_eq!(behind(), ms(0), "nobody has said anything");
        throttle.note(2, ms(4_000));
        throttle.note(4, ms(1));
        assert_eq!(behind(), ms(4_000), "a learner cannot take over");
        throttle.note(3, ms(650));
        assert_eq!(behind(), ms(650));
        throttle.note(3, ms(4_500));
        assert_eq!(behind(), ms(4_000), "its newest word counts");
        throttle.note(2, ms(60_000));
        throttle.note(3, ms(60_000));
        assert_eq!(behind(), ms(0), "nobody waits for a minute's worth");
    }

    #[test]
    fn pauses_grow_with_the_lag_up_to_a_maximum() {
        let ms = Duration::from_millis;
        let pause_ms = |behind_ms| pause(ms(behind_ms), PAUSE_MAX).as_millis();
        assert_eq!([0, 100, 120, 300, 5_000].map(pause_ms), [0, 0, 10, 100, 250]);
        let mut last = Duration::ZERO;
        let growing = [(); 9].map(|()| {
            last = pause(ms(5_000), last);
            last.as_millis()
        });
        assert_eq!(growing, [1, 3, 7, 15, 31, 63, 127, 250, 250]);
    }
}
