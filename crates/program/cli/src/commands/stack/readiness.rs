//! Decides whether a service is ready, and when a command stops waiting for that.
//!
//! The masters never give up a service, and end a first rollout only at its deadline. A command needs an
//! earlier result, so it has limits of its own. They end only the waiting.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use mesarch_proto::cluster::{StackService, stack_service::Rollout};
use tokio::time::Instant;

use super::lookup::lacks_agents;

/// Time for which a service may fail or lack instances. Many programs exit until their database has started.
const DEGRADED_MAX: Duration = Duration::from_secs(60);
/// Time for which a rollout may wait for faulty agents. It is enough for a reboot.
const BLOCKED_MAX: Duration = Duration::from_secs(600);

/// Returns true if each slot of a service has a ready instance of the definition in force.
pub(super) fn is_ready(service: &StackService) -> bool {
    service.ready >= service.desired && !has_problem(service)
}

/// Returns true if a service lacks more than a normal start.
fn has_problem(service: &StackService) -> bool {
    service.is_degraded || has_skipped_instances(service)
}

fn has_skipped_instances(service: &StackService) -> bool {
    service.rollout() == Rollout::Done && service.outdated > 0
}

fn is_rolling_out(service: &StackService) -> bool {
    matches!(service.rollout(), Rollout::Updating | Rollout::RollingBack)
}

/// Tracks for how long each service has kept a command waiting.
#[derive(Default)]
pub(super) struct WaitLimits {
    degraded: Timers,
    blocked: Timers,
}

impl WaitLimits {
    /// Fails if the command should no longer wait for these services.
    pub(super) fn check(&mut self, stack: &str, services: &[StackService], now: Instant) -> Result<()> {
        let has_rollouts = services.iter().any(is_rolling_out);
        for service in services.iter().filter(|service| !service.is_job) {
            let name = &service.name;
            // The revision that waits may be the fix.
            let is_degraded = has_problem(service) && service.rollout() != Rollout::Waiting;
            let is_overdue = self.degraded.measure(name, is_degraded, now) >= DEGRADED_MAX;
            let blocked_for = self.blocked.measure(name, service.is_blocked, now);

            // A service without a rollout may recover when the rollouts of the others are done.
            let outlook = if is_overdue && service.keeps_failing && (is_rolling_out(service) || !has_rollouts)
            {
                "it keeps failing, and its restarts go on"
            } else if is_overdue && !has_rollouts {
                "the masters keep trying"
            } else if blocked_for >= BLOCKED_MAX {
                "its rollout continues when its agents work again"
            } else {
                continue;
            };
            bail!(
                "gave up waiting for {name} ({}); {outlook}. The change stays in force; see `mesarch stack status {stack}`",
                describe(service)
            );
        }
        Ok(())
    }
}

fn describe(service: &StackService) -> String {
    let StackService { ready, desired, outdated, summary, .. } = service;
    let count = if lacks_agents(service) {
        "runs on no agent".to_owned()
    } else if has_skipped_instances(service) {
        format!("{outdated} of {desired} not updated")
    } else {
        format!("{ready} of {desired} ready")
    };
    if summary.is_empty() { count } else { format!("{count}; {summary}") }
}

/// The time since which a condition has held, for each service.
#[derive(Default)]
struct Timers(BTreeMap<String, Instant>);

impl Timers {
    /// Returns the time for which the condition has held without a break.
    fn measure(&mut self, service: &str, holds: bool, now: Instant) -> Duration {
        if !holds {
            self.0.remove(service);
            return Duration::ZERO;
        }

        now - *self.0.entry(service.to_owned()).or_insert(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which a command gives up, and its message.
    fn give_up(services_at: impl Fn(u64) -> Vec<StackService>) -> Option<(u64, String)> {
        let mut limits = WaitLimits::default();
        let began = Instant::now();
        (0..1000).find_map(|second| {
            let result = limits.check("shop", &services_at(second), began + Duration::from_secs(second));
            result.err().map(|error| (second, error.to_string()))
        })
    }

    fn degraded(rollout: Rollout, keeps_failing: bool) -> StackService {
        StackService { rollout: rollout.into(), is_degraded: true, keeps_failing, ..Default::default() }
    }

    #[test]
    fn a_first_deploy_gives_up_after_three_failures_and_at_least_a_minute() {
        for (third_failure, expected) in [(3, 60), (200, 200)] {
            let (second, message) =
                give_up(|second| vec![degraded(Rollout::Updating, second >= third_failure)]).unwrap();
            assert_eq!(second, expected);
            assert!(message.contains("its restarts go on"), "{message}");
        }
    }

    #[test]
    fn the_minute_begins_after_the_wait_for_dependencies() {
        let rollout_at = |second: u64| if second < 300 { Rollout::Waiting } else { Rollout::Updating };
        assert_eq!(give_up(|second| vec![degraded(rollout_at(second), true)]).unwrap().0, 360);
    }

    #[test]
    fn a_service_may_fail_while_another_one_is_updated() {
        let db = StackService { name: "db".into(), rollout: Rollout::Updating.into(), ..Default::default() };
        assert_eq!(give_up(|_| vec![db.clone(), degraded(Rollout::Done, true)]), None);
    }

    #[test]
    fn a_command_ends_although_the_masters_would_wait_for_ever() {
        for (service, expected, text) in [
            (StackService { desired: 1, ..degraded(Rollout::Done, false) }, 60, "0 of 1 ready"),
            (StackService { is_global: true, ..degraded(Rollout::Done, false) }, 60, "runs on no agent"),
            (StackService { desired: 3, outdated: 1, ..Default::default() }, 60, "1 of 3 not updated"),
            (StackService { is_blocked: true, ..degraded(Rollout::Updating, false) }, 600, "its agents"),
        ] {
            let (second, message) = give_up(|_| vec![service.clone()]).unwrap();
            assert!(second == expected && message.contains(text), "{second}: {message}");
        }
    }
}
