//! Measures how far the leader task is behind, so that it does not blame agents and frameworks for its own
//! delays.
//!
//! The answer to a ping can wait in a socket, in the runtime's run queue and in the leader's inbox. A timer
//! that follows the clock would overtake it. So when a timer is due, a *marker* takes the way of a message
//! and of its answer: through the effects task, the run queue and the inbox. The time of its departure then
//! becomes the [watermark](mesarch_leader_core::Leader::set_watermark), and the timer fires. An idle leader
//! needs microseconds for that. An overloaded one gives its peers as much more time as it needs itself.

use std::{collections::VecDeque, sync::Arc};

use mesarch_types::Millis;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::{LeaderHandle, LeaderInput, effect_executor::EffectTask};

/// Number of a marker's passes through the run queue. A message and its answer need about this many, because
/// separate tasks serve the connection and its streams.
const RUN_QUEUE_PASSES: usize = 8;
/// Maximum time between two markers. A leader without timers must notice its overload too.
const MARKER_INTERVAL: Millis = Millis::from_secs(1);
/// Lag from which a marker counts as late.
const LATE_FROM: Millis = Millis(500);
/// Time for which late markers are remembered.
const WINDOW: Millis = Millis::from_secs(30);
/// Sum of the late markers' lags from which the leader is overloaded. One short stall stays below it.
const OVERLOADED_FROM: Millis = Millis::from_secs(10);

/// Sends one marker at a time, and remembers the late ones.
pub(super) struct LagMeter {
    in_flight: Option<Marker>,
    last_return: Millis,
    late: VecDeque<LateMarker>,
}

struct Marker {
    /// The time at which a leader without delays would have sent the marker.
    due: Millis,
    sent: Millis,
    _task: AbortOnDropHandle<()>,
}

struct LateMarker {
    returned: Millis,
    lag: Millis,
}

impl LagMeter {
    pub(super) fn new(now: Millis) -> Self {
        Self { in_flight: None, last_return: now, late: VecDeque::new() }
    }

    /// Returns the time at which the next marker is due, or `None` while one is in flight.
    pub(super) fn next_due(&self, next_timer: Option<Millis>) -> Option<Millis> {
        if self.in_flight.is_some() {
            return None;
        }

        let latest = self.last_return.saturating_add(MARKER_INTERVAL);
        Some(next_timer.unwrap_or(latest).clamp(self.last_return, latest))
    }

    /// Starts a marker. The result must be queued behind all earlier tasks of the effects task.
    pub(super) fn send(&mut self, leader: Arc<LeaderHandle>, due: Millis, now: Millis) -> EffectTask {
        let (sender, passed) = oneshot::channel();
        let task = tokio::spawn(async move {
            if passed.await.is_err() {
                return;
            }
            for _ in 0..RUN_QUEUE_PASSES {
                tokio::task::yield_now().await;
            }
            leader.send(LeaderInput::Marker).await;
        });

        self.in_flight = Some(Marker { due, sent: now, _task: AbortOnDropHandle::new(task) });
        EffectTask::Marker(sender)
    }

    /// Handles the return of the marker. Returns the new watermark.
    pub(super) fn returned(&mut self, now: Millis) -> Option<Millis> {
        let marker = self.in_flight.take()?;
        self.record(now.saturating_sub(marker.due), now);
        Some(marker.sent)
    }

    fn record(&mut self, lag: Millis, now: Millis) {
        crate::metrics::leader_lag(lag);
        self.last_return = now;
        self.late.retain(|late| late.returned.saturating_add(WINDOW) > now);
        if lag >= LATE_FROM {
            self.late.push_back(LateMarker { returned: now, lag });
        }
    }

    /// Returns the longest recent lag if the leader is overloaded.
    pub(super) fn overload(&self, now: Millis) -> Option<Millis> {
        let mut lags: Vec<Millis> = self.late.iter().map(|late| late.lag).collect();
        lags.extend(self.in_flight.as_ref().map(|marker| now.saturating_sub(marker.due)));

        let sum: u64 = lags.iter().map(|lag| lag.0).sum();
        if sum >= OVERLOADED_FROM.0 { lags.into_iter().max() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_delays_are_an_overload() {
        let mut meter = LagMeter::new(Millis::ZERO);
        let mut overload_after = |seconds: std::ops::Range<u64>, lag| {
            for second in seconds.clone() {
                meter.record(Millis(lag), Millis::from_secs(second));
            }
            meter.overload(Millis::from_secs(seconds.end))
        };

        assert_eq!(overload_after(0..60, 400), None);
        assert_eq!(overload_after(60..61, 4000), None);
        assert_eq!(overload_after(61..70, 900), Some(Millis(4000)));
        assert_eq!(overload_after(70..100, 0), None);
    }
}
