//! The ports and the health check of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use mesarch_proto::mesos::v1::HealthCheck;
use mesarch_proto::mesos::v1::health_check::{HttpCheckInfo, TcpCheckInfo, Type};
use mesarch_proto::stack::{Port, Service};

use crate::container::Runtime;
use crate::field::{Field, Mapping};
use crate::service::{program, shell_command};

const PORTS_MAX: usize = 64;
const PORT_MAX: u32 = 65_535;
/// The masters' default for `x-mesarch.deadline`.
const DEADLINE_MS: u64 = 600_000;

/// Defaults for the timings of a check, in seconds.
struct Timing {
    interval: f64,
    timeout: f64,
    retries: u32,
    start_period: f64,
}

const COMPOSE_TIMING: Timing = Timing { interval: 30.0, timeout: 30.0, retries: 3, start_period: 0.0 };
/// For `x-mesarch.check` in a service. An instance that hangs is not ready after `retries * (interval + timeout)`, which is 12 s.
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

pub(crate) fn ports(fields: &mut Mapping) -> Vec<Port> {
    for key in ["networks", "expose", "links"] {
        fields.take(key).ignore("all services of a stack are reached by their own names, and by no aliases");
    }
    let field = fields.take("ports");
    let ports: Vec<Port> = field.items().iter().filter_map(port).collect();
    field.check_count(ports.len(), PORTS_MAX);
    let mut published = BTreeSet::new();
    for port in ports.iter().map(|port| (port.host.max(port.published), port.is_udp)) {
        if port.0 != 0 && !published.insert(port) {
            field.error(format!("the port {} is published twice", port.0));
        }
    }
    ports
}

fn port(item: &Field) -> Option<Port> {
    let (port, is_host_mode) = if item.is_mapping() {
        let mut fields = item.mapping();
        let port = Port {
            target: fields.require("target").number(0..=PORT_MAX).unwrap_or(0),
            published: fields.take("published").number(0..=PORT_MAX).unwrap_or(0),
            is_udp: fields.take("protocol").choice(&[("tcp", false), ("udp", true)]).unwrap_or(false),
            address: fields.take("host_ip").parse("an IP address", ip_address).unwrap_or_default(),
            host: 0,
        };
        (port, fields.take("mode").choice(&[("host", true), ("ingress", false)]).unwrap_or(false))
    } else {
        (
            item.parse(
                "a port such as 3000, 80:3000, 127.0.0.1:80:3000 or 53/udp, without a host name or a range",
                short_port,
            )?,
            false,
        )
    };
    let Port { target, published, is_udp, .. } = port;
    // With an address, Compose publishes a free port.
    if is_host_mode || (published == 0 && !port.address.is_empty()) {
        let address = if port.address.is_empty() { Ipv4Addr::UNSPECIFIED.to_string() } else { port.address };
        return Some(Port { target, host: published, is_udp, published: 0, address });
    }
    if published != 0 && is_udp {
        item.error(format!(
            "only TCP ports can be on every agent; write {{ target: {target}, published: {published}, protocol: udp, mode: host }} \
             for that port of the instance's agent"
        ));
    }
    Some(port)
}

fn short_port(text: &str) -> Option<Port> {
    let numbers = text.strip_suffix("/udp").or(text.strip_suffix("/tcp")).unwrap_or(text);
    let mut parts = numbers.rsplitn(3, ':');
    let target = parts.next()?;
    let published = parts.next().filter(|text| !text.is_empty()).unwrap_or("0");
    let address = parts.next().map_or(Some(String::new()), ip_address)?;
    let number = |text: &str| text.parse::<u16>().ok().map(u32::from);
    Some(Port {
        target: number(target)?,
        published: number(published)?,
        is_udp: text.ends_with("/udp"),
        address,
        host: 0,
    })
}

fn ip_address(text: &str) -> Option<String> {
    let text = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    text.parse::<IpAddr>().ok().map(|address| address.to_string())
}

/// Reads `external_links`, and returns the services by their aliases.
pub(crate) fn links(field: &Field) -> BTreeMap<String, String> {
    let link = |text: &str| {
        let (service, alias) =
            text.split_once(':').map_or((text, None), |(service, alias)| (service, Some(alias)));
        let (_, name) = service.split_once('/')?;
        Some((alias.unwrap_or(name).to_owned(), service.to_owned()))
    };
    let mut links = BTreeMap::new();
    for item in field.items() {
        let Some((alias, service)) = item.parse("STACK/SERVICE or STACK/SERVICE:ALIAS", link) else {
            continue;
        };
        if links.insert(alias.clone(), service).is_some() {
            item.error(format!("two links have the name {alias}"));
        }
    }
    links
}

/// Reads `healthcheck` and `x-mesarch.check`. `service` has its ports, and gets the settings that a task cannot hold.
pub(crate) fn health_check(
    healthcheck: &Field,
    check: &Field,
    runtime: Runtime,
    service: &mut Service,
) -> Option<HealthCheck> {
    let mut fields = healthcheck.mapping();
    let seconds = |ms: u64| ms as f64 / 1000.0;
    let start_period_ms = fields.take("start_period").duration_ms();
    if start_period_ms.unwrap_or(0)
        > service.update.and_then(|update| update.deadline_ms).unwrap_or(DEADLINE_MS)
    {
        healthcheck.warn("`start_period` is longer than `x-mesarch.deadline`, after which a rollout fails");
    }
    let timing = HealthCheck {
        delay_seconds: Some(0.0),
        interval_seconds: fields.take("interval").positive_duration_ms().map(seconds),
        timeout_seconds: fields.take("timeout").positive_duration_ms().map(seconds),
        consecutive_failures: fields.take("retries").number(1..=u32::MAX),
        grace_period_seconds: start_period_ms.map(seconds),
        ..HealthCheck::default()
    };
    service.start_interval_ms = fields.take("start_interval").positive_duration_ms();
    let test = fields.take("test");
    let words = if test.is_list() { test.words().unwrap_or_default() } else { Vec::new() };
    service.disable_check = fields.take("disable").is_true() || words == ["NONE"];
    if service.disable_check {
        check.refuse("conflicts with the disabled `healthcheck`");
        return None;
    }
    if test.is_set() {
        check.refuse("conflicts with `healthcheck.test`; remove one of them");
        let command = match &words[..] {
            _ if !test.is_list() => shell_command(test.text()),
            [kind, rest @ ..] if kind == "CMD" && !rest.is_empty() => program(rest, runtime),
            [kind, rest @ ..] if kind == "CMD-SHELL" && !rest.is_empty() => {
                shell_command(Some(rest.join(" ")))
            }
            _ => return test.fail("expected a text, [CMD, program, …], [CMD-SHELL, text] or [NONE]"),
        };
        return Some(HealthCheck {
            r#type: Some(Type::Command.into()),
            command: Some(command),
            ..COMPOSE_TIMING.fill(timing)
        });
    }
    let first_port = service.ports.iter().find(|port| !port.is_udp).map(|port| port.target);
    let is_job = service.job.is_some();
    if check.is_set() {
        let defaults = if is_job { COMPOSE_TIMING } else { SERVICE_TIMING };
        return port_check(check, first_port, defaults.fill(timing));
    }
    match first_port {
        _ if !healthcheck.is_set() => None,
        Some(port) if is_job => Some(tcp_check(port, COMPOSE_TIMING.fill(timing))),
        None if is_job => {
            healthcheck.fail("needs `test` or a TCP port; a job does not use the HEALTHCHECK of its image")
        }
        None if runtime == Runtime::Command => healthcheck.fail("needs `test`, an image or a TCP port"),
        // The executor applies the timings to the HEALTHCHECK of the image, or else to the check of the ports.
        _ => Some(timing),
    }
}

fn port_check(check: &Field, first_port: Option<u32>, timing: HealthCheck) -> Option<HealthCheck> {
    let mut fields = check.mapping();
    let http = fields.take("http");
    let is_tcp = fields.take("tcp").is_true();
    let port = fields.take("port");
    if http.is_set() == is_tcp {
        check.error("needs either `http: /path` or `tcp: true`");
    }
    if !port.is_set() && first_port.is_none() {
        check.error("needs `port`, because the service has no TCP port");
    }
    let path = http.parse("a path that begins with /", |text| text.starts_with('/').then(|| text.to_owned()));
    let port = port.number(1..=PORT_MAX).or(first_port)?;
    if is_tcp {
        return Some(tcp_check(port, timing));
    }
    let http = Some(HttpCheckInfo { port, path, ..HttpCheckInfo::default() });
    Some(HealthCheck { r#type: Some(Type::Http.into()), http, ..timing })
}

fn tcp_check(port: u32, timing: HealthCheck) -> HealthCheck {
    HealthCheck { r#type: Some(Type::Tcp.into()), tcp: Some(TcpCheckInfo { port, protocol: None }), ..timing }
}
