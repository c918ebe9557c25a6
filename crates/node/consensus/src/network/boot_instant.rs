//! A clock that continues while the machine is suspended. It measures the age of a state.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// A point in time on the monotonic clock and on the boot-time clock.
///
/// [`Instant`] stops while the machine is suspended, but the other nodes continue to commit in this time. The
/// boot-time clock continues. If a hypervisor pauses a machine without notifying it, both clocks may stop,
/// and no clock of the machine can detect this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootInstant {
    instant: Instant,
    since_boot: Duration,
}

impl BootInstant {
    pub(crate) fn now() -> Self {
        Self { instant: Instant::now(), since_boot: since_boot() }
    }

    /// Returns the time since this point, including the time in which the machine was suspended.
    pub(crate) fn elapsed(self) -> Duration {
        Self::now().since(self)
    }

    /// Returns the time from `earlier` to this point, including the time in which the machine was suspended.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        let awake = self.instant.saturating_duration_since(earlier.instant);
        awake.max(self.since_boot.saturating_sub(earlier.since_boot))
    }

    /// Returns a later point, after which the machine was awake and suspended for these times.
    #[cfg(test)]
    pub(crate) fn after(self, awake: Duration, suspended: Duration) -> Self {
        Self { instant: self.instant + awake, since_boot: self.since_boot + awake + suspended }
    }
}

/// A simulated machine (feature `turmoil`) is never suspended, and its time does not depend on real clocks.
fn since_boot() -> Duration {
    if cfg!(feature = "turmoil") {
        return Duration::ZERO;
    }
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_time_includes_suspended_time() {
        let at_boot = BootInstant { since_boot: Duration::ZERO, ..BootInstant::now() };
        let since_boot = since_boot();
        assert!(at_boot.elapsed() >= since_boot, "{:?} of {since_boot:?}", at_boot.elapsed());
    }
}
