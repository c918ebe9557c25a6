//! Monotonic and wall-clock time.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mesarch_agent_core::Now;
use mesarch_types::{Millis, WallMillis};

/// Provides monotonic milliseconds since the start, and wall-clock time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(&self) -> Now {
        Now { mono: Millis(millis(self.0.elapsed())), wall: wall_now() }
    }

    pub(crate) fn at(&self, mono: Millis) -> tokio::time::Instant {
        (self.0 + Duration::from_millis(mono.0)).into()
    }
}

/// Wall-clock time, for display only.
pub(crate) fn wall_now() -> WallMillis {
    WallMillis(millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
