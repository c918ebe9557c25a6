//! Limits log lines that clients can cause in any number.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Minimum time between two lines with the same text.
const INTERVAL: Duration = Duration::from_secs(10);

/// The time at which each text was last logged.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(Mutex<HashMap<&'static str, Instant>>);

impl LogThrottle {
    /// Returns true if a line with this text may be logged now, and counts it.
    pub(crate) fn admit(&self, text: &'static str) -> bool {
        let mut logged = self.0.lock();
        let is_due = logged.get(text).is_none_or(|at| at.elapsed() >= INTERVAL);
        if is_due {
            logged.insert(text, Instant::now());
        }
        is_due
    }
}
