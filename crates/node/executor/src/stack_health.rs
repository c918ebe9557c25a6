//! The rules for the health checks of stacks. The leader replaces unhealthy instances, so these checks never
//! kill.

use std::time::Duration;

use mesarch_proto::mesos::v1::HealthCheck;
use mesarch_types::backoff::doubled;

use crate::checks::seconds;

/// Shortest pause between two probes.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Interval at which an unhealthy task repeats its report, because restored masters take every task for
/// healthy.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a task stays unhealthy after a relapse. It doubles with each one, because each report is a
/// log entry.
const HOLD_MIN: Duration = Duration::from_secs(1);
const HOLD_MAX: Duration = Duration::from_secs(30);
/// Time for which a task must have been healthy, so that a failure is no relapse.
const HOLD_RESET: Duration = Duration::from_secs(60);

/// Tracks whether an instance of a stack is healthy.
#[derive(Debug, Default)]
pub(super) struct StackHealth {
    start_interval: Duration,
    interval: Duration,
    retries: u32,
    has_passed: bool,
    /// Until the check has passed, a failure counts only from this age of the task on.
    counts_from: Duration,
    failures: u32,
    /// The last report, and the age of the task at that time.
    healthy: Option<bool>,
    reported_at: Duration,
    next_hold: Duration,
    /// A success counts only from this age of the task on.
    recovers_from: Duration,
}

impl StackHealth {
    pub(super) fn new(check: &HealthCheck, start_interval: Duration) -> Self {
        Self {
            start_interval,
            interval: seconds(check.interval_seconds()),
            retries: check.consecutive_failures(),
            // Docker's first probe comes after one interval.
            counts_from: seconds(check.grace_period_seconds().max(check.interval_seconds())),
            ..Self::default()
        }
    }

    /// Records the result of a probe at this age of the task. Returns true if the result must be reported.
    pub(super) fn record(&mut self, passed: bool, age: Duration) -> bool {
        if passed {
            (self.has_passed, self.failures) = (true, 0);
        } else if self.has_passed || age >= self.counts_from {
            // The frequent probes of the start must not use up the retries sooner.
            (self.counts_from, self.failures) = (age + self.interval, self.failures.saturating_add(1));
        } else {
            return false;
        }
        let since_report = age.saturating_sub(self.reported_at);
        let is_due = match (self.healthy, passed) {
            (Some(true), true) => false,
            (_, true) => age >= self.recovers_from,
            (Some(false), false) => since_report >= REPEAT_INTERVAL,
            (_, false) => self.failures >= self.retries,
        };
        if !is_due {
            return false;
        }
        if !passed && self.healthy == Some(true) {
            let hold = if since_report < HOLD_RESET { self.next_hold } else { Duration::ZERO };
            self.recovers_from = age + hold;
            self.next_hold = doubled(hold, HOLD_MAX).max(HOLD_MIN);
        }
        (self.healthy, self.reported_at) = (Some(passed), age);
        true
    }

    /// The time until the next probe.
    pub(super) fn pause(&self) -> Duration {
        PAUSE_MIN.max(if self.has_passed { self.interval } else { self.start_interval })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which the health is reported.
    fn changes(grace: f64, passes_at: fn(u64) -> bool) -> Vec<u64> {
        // The defaults are 3 failures and an interval of 10 s.
        let check = HealthCheck { grace_period_seconds: Some(grace), ..Default::default() };
        let mut health = StackHealth::new(&check, Duration::from_secs(2));
        let mut age = 0;
        let mut changes = Vec::new();
        while age < 200 {
            changes.extend(health.record(passes_at(age), Duration::from_secs(age)).then_some(age));
            age += health.pause().as_secs();
        }
        changes
    }

    #[test]
    fn failures_of_the_start_count_after_the_grace_period_and_once_per_interval() {
        assert_eq!(changes(60.0, |age| age > 100), [80, 102]);
        assert_eq!(changes(0.0, |_| false)[0], 30);
    }

    #[test]
    fn the_first_success_ends_the_grace_period_and_the_start_interval() {
        assert_eq!(changes(60.0, |age| age == 4)[..2], [4, 34]);
    }

    #[test]
    fn an_unhealthy_task_repeats_its_report() {
        assert_eq!(changes(0.0, |_| false), [30, 90, 150]);
    }

    #[test]
    fn a_flapping_check_reports_four_times_per_minute() {
        let mut health = StackHealth { retries: 1, ..StackHealth::default() };
        let reports =
            (0..6000).filter(|probe| health.record(probe % 2 == 0, Duration::from_millis(probe * 100)));
        assert_eq!(reports.filter(|probe| *probe >= 3000).count(), 20);
    }
}
