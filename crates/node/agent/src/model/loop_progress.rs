//! Detects that the main loop is stuck, for example because the disk of the work directory does not answer.
//!
//! Other tasks of the agent continue then. They must not tell anybody that the agent is healthy, or masters
//! would offer its resources, and launches would wait without end.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Maximum time for one batch of requests. A slow disk needs a few seconds.
const BATCH_WITHIN: Duration = Duration::from_secs(10);
/// Time for one batch after which answers to pings wait for its end. The agent then becomes unresponsive
/// within 15 s after the batch began, and unreachable if this lasts (75 s by default).
const PINGS_ANSWERED_FOR: Duration = Duration::from_secs(3);

/// The time since which the main loop processes a batch. `None` while it waits for requests. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoopProgress(Arc<Mutex<Option<Instant>>>);

impl LoopProgress {
    /// Records that the main loop begins to process a batch.
    pub(crate) fn begin(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Records that the main loop waits for requests.
    pub(crate) fn end(&self) {
        *self.0.lock() = None;
    }

    /// Returns true if the main loop needs too long for a batch.
    pub(crate) fn is_stuck(&self) -> bool {
        self.0.lock().is_some_and(|since| since.elapsed() > BATCH_WITHIN)
    }

    /// Returns true if the agent may tell the leader that it can start tasks.
    pub(crate) fn is_responsive(&self) -> bool {
        self.0.lock().is_none_or(|since| since.elapsed() <= PINGS_ANSWERED_FOR)
    }

    /// Moves the beginning of the batch into the past. Returns false if there is none.
    #[cfg(test)]
    pub(crate) fn pass_time(&self) -> bool {
        let mut since = self.0.lock();
        *since = since.and_then(|since| since.checked_sub(2 * BATCH_WITHIN));
        since.is_some()
    }
}
