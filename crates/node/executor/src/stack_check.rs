//! Chooses the health check of a stack's instance: its own, or else the HEALTHCHECK of its image, or else its
//! TCP ports.
//!
//! The image is known only after the pull, so the masters cannot choose. They send a health check without a
//! type instead. It has only the timings that the user has set.

use std::time::Duration;

use mesarch_containers::ImageCheck;
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{HealthCheck, TaskInfo};

const START_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
/// Time that a program without a check has to open a port before it is reported as unhealthy, in seconds.
const PORTS_START_PERIOD: f64 = 600.0;

/// The origin of a check.
#[derive(Debug, PartialEq)]
pub(super) enum CheckSource {
    Task,
    Image,
    /// One of these ports must accept a connection.
    Ports(Vec<u16>),
    /// There is nothing to check, so the instance is healthy from its start.
    Nothing,
}

/// The health check of an instance.
#[derive(Debug)]
pub(super) struct StackCheck {
    pub(super) source: CheckSource,
    pub(super) check: HealthCheck,
    pub(super) start_interval: Duration,
}

impl StackCheck {
    /// Returns `None` for the task of a framework, and without a health check.
    pub(super) fn choose(
        task: &TaskInfo,
        instructions: &Instructions,
        image: Option<&ImageCheck>,
    ) -> Option<Self> {
        if !instructions.is_instance() {
            return None;
        }

        let given = task.health_check.as_ref()?;
        let given_interval = instructions.start_interval_ms.map(Duration::from_millis);
        let start_interval = given_interval.unwrap_or(START_INTERVAL_DEFAULT);
        if given.r#type.is_some() {
            return Some(Self { source: CheckSource::Task, check: given.clone(), start_interval });
        }
        if let Some(image) = image {
            return Some(Self {
                source: CheckSource::Image,
                check: with_timings(image.check.clone(), given),
                start_interval: given_interval.or(image.start_interval).unwrap_or(START_INTERVAL_DEFAULT),
            });
        }
        let ports: Vec<_> =
            instructions.check_ports.iter().filter_map(|port| u16::try_from(*port).ok()).collect();
        let source = if ports.is_empty() { CheckSource::Nothing } else { CheckSource::Ports(ports) };
        let defaults =
            HealthCheck { grace_period_seconds: Some(PORTS_START_PERIOD), ..HealthCheck::default() };
        Some(Self { source, check: with_timings(defaults, given), start_interval })
    }
}

fn with_timings(check: HealthCheck, given: &HealthCheck) -> HealthCheck {
    HealthCheck {
        interval_seconds: given.interval_seconds.or(check.interval_seconds),
        timeout_seconds: given.timeout_seconds.or(check.timeout_seconds),
        consecutive_failures: given.consecutive_failures.or(check.consecutive_failures),
        grace_period_seconds: given.grace_period_seconds.or(check.grace_period_seconds),
        ..check
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::instructions::TaskKind;
    use serde_json::{Value, json};

    use super::*;

    fn task(check: Value) -> TaskInfo {
        TaskInfo { health_check: Some(serde_json::from_value(check).unwrap()), ..TaskInfo::default() }
    }

    fn instance(start_interval_ms: Option<u64>, ports: &[u32]) -> Instructions {
        Instructions {
            kind: TaskKind::Service.into(),
            start_interval_ms,
            check_ports: ports.to_vec(),
            ..Instructions::default()
        }
    }

    fn image() -> ImageCheck {
        let check = json!({ "type": "COMMAND", "command": { "value": "pg_isready" }, "interval_seconds": 30,
            "timeout_seconds": 5, "consecutive_failures": 4, "grace_period_seconds": 90 });
        ImageCheck {
            check: serde_json::from_value(check).unwrap(),
            start_interval: Some(Duration::from_secs(7)),
        }
    }

    #[test]
    fn the_own_check_comes_before_the_image_and_the_image_before_the_ports() {
        let source = |check, image: Option<&ImageCheck>, ports: &[u32]| {
            StackCheck::choose(&task(check), &instance(None, ports), image).unwrap().source
        };
        assert_eq!(source(json!({ "type": "COMMAND" }), Some(&image()), &[80]), CheckSource::Task);
        assert_eq!(source(json!({}), Some(&image()), &[80]), CheckSource::Image);
        assert_eq!(source(json!({}), None, &[80, 443]), CheckSource::Ports(vec![80, 443]));
        assert_eq!(source(json!({}), None, &[]), CheckSource::Nothing);
    }

    #[test]
    fn disabled_checks_and_tasks_of_frameworks_ignore_the_image() {
        assert!(StackCheck::choose(&TaskInfo::default(), &instance(None, &[80]), Some(&image())).is_none());
        assert!(StackCheck::choose(&task(json!({})), &Instructions::default(), Some(&image())).is_none());
    }

    #[test]
    fn given_timings_replace_those_of_the_image() {
        let plain = StackCheck::choose(&task(json!({})), &instance(None, &[]), Some(&image())).unwrap();
        assert_eq!((plain.check, plain.start_interval), (image().check, Duration::from_secs(7)));

        let given = json!({ "interval_seconds": 2, "consecutive_failures": 1 });
        let refined = StackCheck::choose(&task(given), &instance(Some(500), &[]), Some(&image())).unwrap();
        let expected =
            HealthCheck { interval_seconds: Some(2.0), consecutive_failures: Some(1), ..image().check };
        assert_eq!((refined.check, refined.start_interval), (expected, Duration::from_millis(500)));
    }
}
