//! Converts the ports of an app, and its labels and checks, which refer to them.
//!
//! A port has up to three numbers. The *target* is Compose's name for the port in the container. The *host*
//! port is on the agent of the instance. The *service* port is the one of marathon-lb, and becomes a port
//! that is published on every agent.
//!
//! `network` reads the ports, but only `labels` writes them, because labels of marathon-lb can change or
//! disable a service port.

use std::ops::RangeInclusive;

use mesarch_types::check_label_keys;
use serde_json::{Value, json};

use super::app::App;
use super::input::{Field, Object};
use super::{duration, push};

const PORT_MAX: u32 = 65_535;
/// The ports that agents offer by default.
const OFFERED: RangeInclusive<u32> = 31_000..=32_000;
/// On the agent's network, a target only names a port. Unnumbered ports get targets from this one on.
const FIRST_TARGET: u32 = 8000;
/// The masters' default for `x-mesarch.deadline`.
const DEADLINE_SECONDS: u32 = 600;

pub(super) struct Port<'a> {
    field: Field<'a>,
    pub(super) name: &'a str,
    /// 0 if a container on the bridge listens on the number of its dynamic host port.
    pub(super) target: u32,
    /// 0 for a dynamic port.
    host: u32,
    /// Marathon's `servicePort`, or 0.
    service: u32,
    is_tcp: bool,
    is_udp: bool,
}

impl<'a> Port<'a> {
    fn new(field: &Field<'a>) -> Self {
        Self { field: field.clone(), name: "", target: 0, host: 0, service: 0, is_tcp: true, is_udp: false }
    }

    /// Reads the fields that mappings and definitions have in common.
    fn read(fields: &Object<'a>) -> Self {
        let protocol = fields.take("protocol").choice(&["tcp", "udp", "udp,tcp", "tcp,udp"]).unwrap_or("tcp");
        fields.take("labels").dropped(
            "there are no virtual IPs; on the bridge, use the name of the service and its container port",
        );

        let name = fields.take("name");
        name.omit();
        Self {
            name: name.text().unwrap_or_default(),
            is_tcp: protocol.contains("tcp"),
            is_udp: protocol.contains("udp"),
            ..Self::new(&fields.field)
        }
    }

    fn mapping(item: &Field<'a>) -> Self {
        let fields = item.object();
        let [target, host, service] = ["containerPort", "hostPort", "servicePort"]
            .map(|key| fields.take(key).integer(PORT_MAX).unwrap_or(0));
        Self { target: if target == 0 { host } else { target }, host, service, ..Self::read(&fields) }
    }

    /// Reads an item of `portDefinitions` or `ports`.
    fn definition(item: &Field<'a>, requires_host_ports: bool) -> Self {
        let (number, port) = if item.value.is_object() {
            let fields = item.object();
            (fields.take("port"), Self::read(&fields))
        } else {
            (item.clone(), Self::new(item))
        };

        let target = number.integer(PORT_MAX).unwrap_or(0);
        if requires_host_ports {
            Self { target, host: target, ..port }
        } else {
            Self { target, service: target, ..port }
        }
    }

    fn entry(&self, is_udp: bool) -> Value {
        match (self.target, self.host) {
            (target, 0) if is_udp => format!("{target}/udp").into(),
            (target, 0) => target.into(),
            (target, host) => {
                json!({ "target": target, "published": host, "protocol": is_udp.then_some("udp"), "mode": "host" })
            }
        }
    }
}

impl<'a> App<'a, '_> {
    /// Reads the network and the ports in the syntax before Marathon 1.5, and in the later one.
    pub(super) fn network(&mut self, container: &Object<'a>, docker: &Object<'a>, has_image: bool) {
        let networks = self.fields.take("networks").items();
        for network in networks.iter().skip(1) {
            network.dropped("a service has one network");
        }

        let mut field = docker.take("network");
        let network = networks.first().map(Field::object);
        let mut mode = field.choice(&["HOST", "BRIDGE", "USER", "NONE"]).unwrap_or("HOST");
        if let Some(network) = &network {
            field.dropped("`networks` overrides it");
            field = network.take("mode");
            mode = field.choice(&["host", "container/bridge", "container"]).unwrap_or("container");
        }

        let has_mappings = !mode.eq_ignore_ascii_case("host");
        self.is_on_bridge = has_mappings && has_image;
        if has_mappings && !has_image {
            field.note("without an image, the program uses the agent's network, and must listen on $PORT0, $PORT1, …");
        } else if matches!(mode, "USER" | "NONE" | "container") {
            field.note("becomes the bridge, and each port also opens on the agent; services reach each other by name");
        }

        let mappings = [container.take("portMappings"), docker.take("portMappings")];
        let definitions = self.fields.take("portDefinitions");
        let numbers = self.fields.take("ports");
        let requires_host_ports = self.fields.take("requirePorts").is_true();
        if has_mappings {
            self.ports = mappings.iter().flat_map(Field::items).map(|item| Port::mapping(&item)).collect();
            // Old responses repeat the service ports in these fields.
            definitions.omit();
            numbers.omit();
        } else {
            for field in &mappings {
                field.dropped("the agent's network has no mappings");
            }
            numbers.omit();
            let list = if definitions.is_set() { definitions } else { numbers };
            self.ports =
                list.items().iter().map(|item| Port::definition(item, requires_host_ports)).collect();
            // An app without these fields has one port.
            self.ports.extend((!list.is_set()).then(|| Port::new(&list)));
        }

        let used: Vec<u32> = self.ports.iter().map(|port| port.target).collect();
        let unnumbered = self.ports.iter_mut().filter(|port| port.target == 0 && !self.is_on_bridge);
        for (port, free) in unnumbered.zip((FIRST_TARGET..).filter(|free| !used.contains(free))) {
            port.target = free;
        }
    }

    /// Converts the labels, and writes the ports, on which those of marathon-lb have an effect.
    pub(super) fn labels(&mut self) {
        let labels = self.fields.take("labels").object();
        let entries = labels.field.entries();
        let has = |prefix| entries.iter().any(|(key, _)| key.starts_with(prefix));

        // In a response of Marathon's API, which has a `version`, every port has a service port, even without
        // a load balancer. Such an app therefore publishes ports only if it has labels of marathon-lb.
        let is_published = has("HAPROXY_") || !self.fields.field.child("version").is_set();
        let has_routers = has("traefik.http.");

        let mut disabled = Vec::new();
        for (key, field) in &entries {
            let Some(value) = labels.take(key).scalar() else { continue };
            let setting = key.strip_prefix("HAPROXY_").and_then(|rest| rest.split_once('_'));
            let setting = setting.and_then(|(index, name)| Some((index.parse::<usize>().ok()?, name)));
            let is_routing_label =
                has_routers && (key.starts_with("traefik.http.") || *key == "traefik.enable");

            match setting.filter(|(index, _)| *index < self.ports.len()) {
                Some((index, "VHOST")) => self.router(index, field, &labels.field.value[format!("HAPROXY_{index}_PATH")]),
                Some((index, "PATH")) if labels.field.value.get(format!("HAPROXY_{index}_VHOST")).is_some() => {}
                Some((index, "PORT")) => match value.parse::<u16>() {
                    Ok(port) => self.ports[index].service = port.into(),
                    Err(_) => field.error("expected a port"),
                },
                Some((index, "ENABLED")) if value.eq_ignore_ascii_case("false") => disabled.push(index),
                _ if *key == "HAPROXY_GROUP" => field.dropped("there are no groups of load balancers; restrict internal ports and hosts with a firewall"),
                _ if key.starts_with("HAPROXY_") => field.dropped("configure this in Traefik"),
                _ if key.starts_with("traefik.") && !is_routing_label => {
                    field.dropped("write `traefik.enable`, a `traefik.http.routers` rule and a `traefik.http.services` port");
                }
                _ => match check_label_keys(std::iter::once(*key)) {
                    Ok(()) => self.service["deploy"]["labels"][*key] = value.into(),
                    Err(error) => field.dropped(error),
                },
            }
        }

        // The first entries keep the numbers of $PORT0, $PORT1, ….
        let mut first = Vec::new();
        let mut further = Vec::new();
        for (index, port) in self.ports.iter().enumerate() {
            let mut entries = port_entries(port, is_published && !disabled.contains(&index)).into_iter();
            first.extend(entries.next());
            further.extend(entries);
        }
        for entry in first.into_iter().chain(further) {
            push(&mut self.service["ports"], entry);
        }

        // Proxies and the program itself may rely on the dynamic host ports that Marathon assigns.
        if self.is_on_bridge
            && let Some(port) = self.ports.iter().find(|port| port.host == 0)
        {
            self.service["x-mesarch"]["discovery"] = true.into();
            port.field.note("`x-mesarch.discovery` keeps the dynamic host ports; remove it unless DNS, Prometheus or $PORT0 need them");
        }
    }

    fn router(&mut self, index: usize, hosts: &Field, paths: &Value) {
        let any = |matcher: &str, list: &Value| {
            // A word such as `-i` is a flag for HAProxy.
            let words = list.as_str().unwrap_or_default().split([',', ' ']);
            let words = words.filter(|word| !word.is_empty() && !word.starts_with('-'));
            words.map(|word| format!("{matcher}(`{word}`)")).collect::<Vec<_>>().join(" || ")
        };

        let target = self.ports[index].target;
        let rule = any("Host", hosts.value);
        let paths = any("PathPrefix", paths);
        let is_disabled = self.fields.field.value["labels"][format!("HAPROXY_{index}_ENABLED")].as_str();

        if rule.is_empty()
            || target == 0
            || is_disabled.is_some_and(|text| text.eq_ignore_ascii_case("false"))
        {
            return hosts
                .dropped("Traefik needs a host name, and an enabled port with a fixed `containerPort`");
        }

        let name = if index == 0 { self.name.to_owned() } else { format!("{}-{index}", self.name) };
        let labels = &mut self.service["deploy"]["labels"];
        labels["traefik.enable"] = "true".into();
        labels[format!("traefik.http.routers.{name}.rule")] =
            if paths.is_empty() { rule } else { format!("({rule}) && ({paths})") }.into();
        labels[format!("traefik.http.routers.{name}.service")] = name.as_str().into();
        labels[format!("traefik.http.services.{name}.loadbalancer.server.port")] = target.to_string().into();

        hosts.note("becomes labels for Traefik, which you run instead of marathon-lb; they need the right publish_services");
    }

    pub(super) fn health_checks(&mut self) {
        let lists = [("healthChecks", false), ("readinessChecks", true)];
        for (key, is_readiness) in lists {
            for item in self.fields.take(key).items() {
                if self.service["healthcheck"].is_null() {
                    self.service["healthcheck"] = self.health_check(&item.object(), is_readiness);
                } else {
                    item.dropped("a service has one check, for both readiness and health; combine them in `healthcheck.test`");
                }
            }
        }

        // Without this, a program that listens on none of its ports would never be ready.
        if self.service["healthcheck"].is_null() && self.ports.iter().any(|port| port.is_tcp) {
            self.service["healthcheck"] = json!({ "disable": true });
        }
    }

    /// Returns `healthcheck`, or null if the check is dropped.
    fn health_check(&mut self, check: &Object, is_readiness: bool) -> Value {
        let (interval, timeout, grace) =
            if is_readiness { (30, 10, DEADLINE_SECONDS) } else { (60, 20, 300) };

        let seconds = |key, default| check.take(key).seconds().unwrap_or(default);
        let grace = seconds("gracePeriodSeconds", grace);
        let failures = check.take("maxConsecutiveFailures");
        let retries = failures.integer(u32::MAX);
        let mut healthcheck = json!({
            "interval": duration(seconds("intervalSeconds", interval).max(1)),
            "timeout": duration(seconds("timeoutSeconds", timeout).max(1)),
            "retries": retries.filter(|retries| *retries > 0).unwrap_or(3),
            "start_period": duration(grace),
        });

        let protocols = ["HTTP", "HTTPS", "TCP", "COMMAND", "MESOS_HTTP", "MESOS_HTTPS", "MESOS_TCP"];
        let protocol =
            check.take("protocol").choice(&protocols).unwrap_or("HTTP").trim_start_matches("MESOS_");
        if protocol == "COMMAND" {
            let command = check.take("command").object();
            let line = command.require("value").and_then(|_| self.shell_line(&command.take("value")));
            healthcheck["test"] = line.into();
            check.take("path").omit();
            check.take("portIndex").omit();
        } else {
            let Some(probe) = self.port_check(check, protocol) else { return Value::Null };
            self.service["x-mesarch"]["check"] = probe;
        }

        if is_readiness || retries == Some(0) {
            check.take("name").omit();
            self.service["x-mesarch"]["replace_unhealthy_after"] = "never".into();
        }
        self.service["x-mesarch"]["deadline"] =
            (grace > DEADLINE_SECONDS).then(|| duration(grace + DEADLINE_SECONDS)).into();

        healthcheck
    }

    /// Returns `x-mesarch.check`.
    fn port_check(&self, check: &Object, protocol: &str) -> Option<Value> {
        let path = check.take("path");
        let number = check.take("port").integer(PORT_MAX).filter(|port| *port > 0);
        let index = check.take("portIndex").integer(PORT_MAX).unwrap_or(0);
        let name = check.take("portName").text();

        let port = match (number, name) {
            (Some(number), _) => self.ports.iter().find(|port| port.host == number),
            (None, Some(name)) => self.ports.iter().find(|port| port.name == name),
            (None, None) => self.ports.get(index as usize),
        };

        let first = self.ports.iter().find(|port| port.is_tcp);
        let target = match port {
            Some(port) if first.is_some_and(|first| std::ptr::eq(first, port)) => None,
            Some(port) if port.is_tcp && port.target != 0 => Some(port.target),
            None if self.is_on_bridge && number.is_some() => number,
            _ => {
                check.field.dropped("its port is not a numbered TCP port of the service; add that to `ports`, and write `x-mesarch.check`");
                return None;
            }
        };

        if protocol == "HTTP" {
            let path = path.text().unwrap_or_default();
            return Some(json!({ "http": format!("/{}", path.trim_start_matches('/')), "port": target }));
        }

        if protocol == "HTTPS" {
            check
                .field
                .note("HTTPS becomes a TCP check; to request the path, run curl in `healthcheck.test`");
        }
        path.omit();
        Some(json!({ "tcp": true, "port": target }))
    }
}

/// Returns the items of `ports` for a port.
fn port_entries(port: &Port, is_published: bool) -> Vec<Value> {
    let Port { field, target, host, service, .. } = port;
    let protocols = [(port.is_tcp, false), (port.is_udp, true)].into_iter().filter(|(is_used, _)| *is_used);
    let mut entries: Vec<Value> = protocols.map(|(_, is_udp)| port.entry(is_udp)).collect();

    if *host == 0 && port.is_tcp && port.is_udp {
        field.note("TCP and UDP get different ports of the agent; the UDP port is at the end of `ports`");
    }

    let obstacle = match service {
        _ if *service == 0 || service == host => return entries,
        _ if !is_published => {
            format!("marathon-lb did not serve it; to publish it, write \"{service}:{target}\"")
        }
        _ if !port.is_tcp => "only TCP ports are published on every agent; use `mode: host`".to_owned(),
        _ if *target == 0 => "a published port needs a fixed port in the container".to_owned(),
        _ if OFFERED.contains(service) => "agents offer this port; publish another one".to_owned(),
        _ => {
            field.note(format!("the service port {service} opens on every agent, only for TCP; this needs the right publish_services"));
            let published = format!("{service}:{target}").into();
            if *host == 0 {
                entries[0] = published
            } else {
                entries.push(published)
            }
            return entries;
        }
    };

    field.note(format!("the service port {service} is dropped: {obstacle}"));
    entries
}
