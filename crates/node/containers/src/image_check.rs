//! The HEALTHCHECK of an image, with Docker's meaning of its fields.

use std::time::Duration;

use bollard::models::HealthConfig;
use mesarch_proto::mesos::v1::{CommandInfo, HealthCheck, health_check};

/// Docker's default for the interval and the timeout.
const TIME_DEFAULT: Duration = Duration::from_secs(30);
const RETRIES_DEFAULT: u32 = 3;

/// The HEALTHCHECK of an image.
#[derive(Clone, Debug, PartialEq)]
pub struct ImageCheck {
    /// A command check, with Docker's defaults filled in.
    pub check: HealthCheck,
    /// The interval until the check first passes, if the image sets one.
    pub start_interval: Option<Duration>,
}

impl ImageCheck {
    /// Returns `None` if Docker would run no check, as for `HEALTHCHECK NONE`.
    pub(crate) fn new(config: &HealthConfig) -> Option<Self> {
        let retries = config.retries.and_then(|retries| u32::try_from(retries).ok());
        let check = HealthCheck {
            r#type: Some(health_check::Type::Command.into()),
            command: Some(command(config.test.as_deref()?)?),
            interval_seconds: Some(duration(config.interval).unwrap_or(TIME_DEFAULT).as_secs_f64()),
            timeout_seconds: Some(duration(config.timeout).unwrap_or(TIME_DEFAULT).as_secs_f64()),
            consecutive_failures: Some(retries.filter(|retries| *retries > 0).unwrap_or(RETRIES_DEFAULT)),
            grace_period_seconds: Some(duration(config.start_period).unwrap_or_default().as_secs_f64()),
            ..HealthCheck::default()
        };
        Some(Self { check, start_interval: duration(config.start_interval) })
    }
}

fn command(test: &[String]) -> Option<CommandInfo> {
    let (kind, words) = test.split_first()?;
    let (program, rest) = words.split_first()?;
    let command = CommandInfo { value: Some(program.clone()), ..CommandInfo::default() };
    match kind.as_str() {
        "CMD" => Some(CommandInfo { shell: Some(false), arguments: rest.to_vec(), ..command }),
        "CMD-SHELL" => Some(CommandInfo { shell: Some(true), ..command }),
        _ => None,
    }
}

/// Zero means that the field is not set.
fn duration(nanoseconds: Option<i64>) -> Option<Duration> {
    u64::try_from(nanoseconds?).ok().filter(|nanoseconds| *nanoseconds > 0).map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(config: Value) -> Option<ImageCheck> {
        ImageCheck::new(&serde_json::from_value(config).unwrap())
    }

    fn timing(check: &HealthCheck) -> [f64; 4] {
        let retries = check.consecutive_failures().into();
        [check.interval_seconds(), check.timeout_seconds(), retries, check.grace_period_seconds()]
    }

    #[test]
    fn times_are_nanoseconds_and_zero_selects_the_default() {
        let second = 1_000_000_000_i64;
        let config = json!({ "Test": ["CMD-SHELL", "a b"], "Interval": 2 * second, "Timeout": second / 2,
            "Retries": 5, "StartPeriod": 90 * second, "StartInterval": 4 * second });
        let found = parse(config).unwrap();
        assert_eq!(timing(&found.check), [2.0, 0.5, 5.0, 90.0]);
        assert_eq!(found.start_interval, Some(Duration::from_secs(4)));
        let command = found.check.command.unwrap();
        assert_eq!((command.shell(), command.value()), (true, "a b"));

        let config = json!({ "Test": ["CMD", "a"], "Interval": 0, "Timeout": -1, "Retries": 0 });
        let found = parse(config).unwrap();
        assert_eq!((timing(&found.check), found.start_interval), ([30.0, 30.0, 3.0, 0.0], None));
    }

    #[test]
    fn the_arguments_follow_the_program() {
        let command = parse(json!({ "Test": ["CMD", "a", "b"] })).unwrap().check.command.unwrap();
        assert_eq!((command.shell(), command.value()), (false, "a"));
        assert_eq!(command.arguments, ["b"]);
    }

    #[test]
    fn an_image_without_a_command_has_no_check() {
        for test in [json!(null), json!([]), json!(["NONE"]), json!(["CMD"]), json!(["OTHER", "a"])] {
            assert_eq!(parse(json!({ "Test": test })), None);
        }
    }
}
