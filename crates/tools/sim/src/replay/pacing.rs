//! Thins out the periodic wake-ups, which would take nearly all the time of a replay.
//!
//! While jobs wait, the leader wants to wake up each second, and their stacks poll. Between two submissions
//! or ends of jobs, these wake-ups rarely change anything. Their intervals therefore double, up to `stretch`
//! times the original. A wake-up is never early, and all other inputs and the timers of stacks are on time.

use mesarch_types::Millis;

/// Interval of the leader's periodic work.
const LEADER_TICK: Millis = Millis::from_secs(1);
/// Time for which the leader's wake-ups are exact after a job has arrived, started or ended.
const EXACT_AFTER_EVENT: Millis = Millis::from_secs(3);
/// Time for which they are exact after a late wake-up has led to a command, which may need the next tick.
const EXACT_AFTER_COMMAND: Millis = Millis::from_secs(2);

/// Decides when the leader gets the wake-ups that it asks for.
pub(super) struct LeaderPacing {
    interval_max: Millis,
    last_event: Millis,
    exact_until: Millis,
    /// The earliest time of a wake-up after `exact_until`.
    not_before: Millis,
}

impl LeaderPacing {
    pub(super) fn new(stretch: u64) -> Self {
        Self {
            interval_max: Millis(LEADER_TICK.0.saturating_mul(stretch)),
            last_event: Millis::ZERO,
            exact_until: Millis::ZERO,
            not_before: Millis::ZERO,
        }
    }

    /// Records that a job has arrived, started or ended.
    pub(super) fn note_event(&mut self, now: Millis) {
        self.last_event = now;
        self.exact_until = now.saturating_add(EXACT_AFTER_EVENT);
        self.not_before = now;
    }

    pub(super) fn note_wake(&mut self, now: Millis, has_proposed: bool) {
        if now <= self.exact_until || self.interval_max == LEADER_TICK {
            return;
        }

        let interval = now.saturating_sub(self.last_event).min(self.interval_max);
        self.not_before = now.saturating_add(interval);
        if has_proposed {
            self.exact_until = now.saturating_add(EXACT_AFTER_COMMAND);
        }
    }

    /// The time of the wake-up that the leader wants at `due`, which must not be in the past.
    pub(super) fn wake_time(&self, due: Millis) -> Millis {
        if due <= self.exact_until { due } else { due.max(self.not_before) }
    }
}

/// The time of the poll that a stack wants at `due`. `age` is the time since its submission.
pub(super) fn poll_time(now: Millis, due: Millis, age: Millis, stretch: u64) -> Millis {
    let interval_max = Millis(due.saturating_sub(now).0.saturating_mul(stretch));
    due.max(now.saturating_add(age.min(interval_max)))
}
