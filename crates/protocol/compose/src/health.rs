//! The health check of a service: `healthcheck` and `x-mesarch.check`.

use mesarch_proto::mesos::v1::health_check::{HttpCheckInfo, TcpCheckInfo, Type};
use mesarch_proto::mesos::v1::{CommandInfo, HealthCheck};
use mesarch_proto::stack::Service;

use crate::container::Runtime;
use crate::field::Field;
use crate::service::{Draft, Row, program, shell_command};

/// The masters' default for `x-mesarch.deadline`.
const DEADLINE_MS: u64 = 600_000;

/// The values of the fields of a check.
#[derive(Default)]
pub(crate) struct Check {
    timing: HealthCheck,
    command: Option<CommandInfo>,
    path: Option<String>,
    is_tcp: bool,
    port: Option<u32>,
}

pub(crate) const HEALTHCHECK: &[Row] = &[
    Row::read("disable", |field, draft| draft.service.disable_check = field.is_true()),
    Row::read("interval", |field, draft| draft.check.timing.interval_seconds = positive_seconds(field)),
    Row::read("retries", |field, draft| draft.check.timing.consecutive_failures = field.number(1..=u32::MAX)),
    Row::read("start_interval", |field, draft| {
        draft.service.start_interval_ms = field.positive_duration_ms()
    }),
    Row::read("start_period", |field, draft| {
        draft.check.timing.grace_period_seconds = field.duration_ms().map(seconds);
    }),
    Row::read("test", test),
    Row::read("timeout", |field, draft| draft.check.timing.timeout_seconds = positive_seconds(field)),
];

pub(crate) const CHECK: &[Row] = &[
    Row::read("http", |field, draft| {
        draft.check.path =
            field.parse("a path that begins with /", |text| text.starts_with('/').then(|| text.to_owned()));
    }),
    Row::read("port", |field, draft| draft.check.port = field.number(1..=u32::from(u16::MAX))),
    Row::read("tcp", |field, draft| draft.check.is_tcp = field.is_true()),
];

/// Defaults for the timings of a check, in seconds.
struct Timing {
    interval: f64,
    timeout: f64,
    retries: u32,
    start_period: f64,
}

const COMPOSE_TIMING: Timing = Timing { interval: 30.0, timeout: 30.0, retries: 3, start_period: 0.0 };
/// For `x-mesarch.check` in a service. An instance that hangs is not ready after
/// `retries * (interval + timeout)`, which is 12 s.
const SERVICE_TIMING: Timing = Timing { interval: 2.0, timeout: 4.0, retries: 2, start_period: 60.0 };

impl Timing {
    fn fill(&self, given: HealthCheck) -> HealthCheck {
        HealthCheck {
            interval_seconds: given.interval_seconds.or(Some(self.interval)),
            timeout_seconds: given.timeout_seconds.or(Some(self.timeout)),
            consecutive_failures: given.consecutive_failures.or(Some(self.retries)),
            grace_period_seconds: given.grace_period_seconds.or(Some(self.start_period)),
            ..given
        }
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

fn positive_seconds(field: &Field) -> Option<f64> {
    field.positive_duration_ms().map(seconds)
}

fn test(field: &Field, draft: &mut Draft) {
    if !field.is_list() {
        draft.check.command = Some(shell_command(field.text()));
        return;
    }

    match &field.words().unwrap_or_default()[..] {
        [kind] if kind == "NONE" => draft.service.disable_check = true,
        [kind, rest @ ..] if kind == "CMD" && !rest.is_empty() => {
            draft.check.command = Some(program(rest, draft.runtime));
        }
        [kind, rest @ ..] if kind == "CMD-SHELL" && !rest.is_empty() => {
            draft.check.command = Some(shell_command(Some(rest.join(" "))));
        }
        _ => field.error("expected a text, [CMD, program, …], [CMD-SHELL, text] or [NONE]"),
    }
}

/// Builds the check of a service that has its ports and its job.
pub(crate) fn finish(
    field: &Field,
    check: Check,
    runtime: Runtime,
    service: &Service,
) -> Option<HealthCheck> {
    let healthcheck = field.get("healthcheck");
    let extension = field.get("x-mesarch.check");
    let deadline_ms = service.update.and_then(|update| update.deadline_ms).unwrap_or(DEADLINE_MS);
    if check.timing.grace_period_seconds.is_some_and(|period| period > seconds(deadline_ms)) {
        healthcheck.warn("`start_period` is longer than `x-mesarch.deadline`, after which a rollout fails");
    }

    if service.disable_check {
        extension.refuse("conflicts with the disabled `healthcheck`");
        return None;
    }

    let timing = HealthCheck { delay_seconds: Some(0.0), ..check.timing.clone() };
    if check.command.is_some() {
        extension.refuse("conflicts with `healthcheck.test`; remove one of them");
        let timing = COMPOSE_TIMING.fill(timing);
        return Some(HealthCheck { r#type: Some(Type::Command.into()), command: check.command, ..timing });
    }

    let mut first_port = service.ports.iter().find(|port| !port.is_udp).map(|port| port.target);
    if first_port.is_none() && runtime == Runtime::Docker {
        first_port = service.exposed_ports.iter().find(|range| !range.is_udp).map(|range| range.first);
    }

    let is_job = service.job.is_some();
    if extension.is_set() {
        let defaults = if is_job { COMPOSE_TIMING } else { SERVICE_TIMING };
        return port_check(&extension, check, first_port, defaults.fill(timing));
    }

    match first_port {
        _ if !healthcheck.is_set() => None,
        Some(port) if is_job => Some(tcp_check(port, COMPOSE_TIMING.fill(timing))),
        None if is_job => {
            healthcheck.fail("needs `test` or a TCP port; a job does not use the HEALTHCHECK of its image")
        }
        None if runtime == Runtime::Command => healthcheck.fail("needs `test`, an image or a TCP port"),
        // The executor applies the timings to the HEALTHCHECK of the image, or else to the check of the
        // ports.
        _ => Some(timing),
    }
}

fn port_check(
    field: &Field,
    check: Check,
    first_port: Option<u32>,
    timing: HealthCheck,
) -> Option<HealthCheck> {
    if field.get("http").is_set() == check.is_tcp {
        field.error("needs either `http: /path` or `tcp: true`");
    }
    if !field.get("port").is_set() && first_port.is_none() {
        field.error("needs `port`, because the service has no TCP port");
    }

    let port = check.port.or(first_port)?;
    if check.is_tcp {
        return Some(tcp_check(port, timing));
    }

    let http = Some(HttpCheckInfo { port, path: check.path, ..HttpCheckInfo::default() });
    Some(HealthCheck { r#type: Some(Type::Http.into()), http, ..timing })
}

fn tcp_check(port: u32, timing: HealthCheck) -> HealthCheck {
    HealthCheck { r#type: Some(Type::Tcp.into()), tcp: Some(TcpCheckInfo { port, protocol: None }), ..timing }
}
