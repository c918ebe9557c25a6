//! Exponential backoff: delays that double up to a maximum. A caller that needs jitter adds it.
//!
//! A retry loop uses [`ExponentialDelay`]. Code that stores the last delay in its own state uses [`doubled`].

use std::time::Duration;

use crate::Millis;

/// Returns twice the delay, but at most `max`.
pub fn doubled(delay: Duration, max: Duration) -> Duration {
    delay.saturating_mul(2).min(max)
}

/// Like [`doubled`], for cluster time.
pub fn doubled_millis(delay: Millis, max: Millis) -> Millis {
    Millis(doubled(Duration::from_millis(delay.0), Duration::from_millis(max.0)).as_millis() as u64)
}

/// A sequence of delays that double from a first one up to a maximum.
#[derive(Clone, Debug)]
pub struct ExponentialDelay {
    first: Duration,
    next: Duration,
    max: Duration,
}

impl ExponentialDelay {
    /// Creates a sequence that begins with `first`. If `max` is shorter, all delays are `first`.
    pub fn new(first: Duration, max: Duration) -> Self {
        Self { first, next: first, max: max.max(first) }
    }

    /// Returns the next delay, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = doubled(delay, self.max);
        delay
    }

    /// Starts again with the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut delays = ExponentialDelay::new(Duration::from_secs(1), Duration::from_secs(5));
        for seconds in [1, 2, 4, 5, 5] {
            assert_eq!(delays.next_delay(), Duration::from_secs(seconds));
        }
        delays.reset();
        assert_eq!(delays.next_delay(), Duration::from_secs(1));
    }

    #[test]
    fn doubling_does_not_overflow() {
        assert_eq!(doubled(Duration::MAX, Duration::MAX), Duration::MAX);
        assert_eq!(doubled_millis(Millis::FOREVER, Millis::FOREVER), Millis::FOREVER);
        assert_eq!(doubled_millis(Millis(10), Millis::FOREVER), Millis(20));
    }
}
