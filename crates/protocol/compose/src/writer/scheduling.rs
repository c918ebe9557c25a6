//! The fields of a service outside of its task.

use std::mem::take;

use mesarch_proto::mesos::v1::scheduler::AttributeConstraint;
use mesarch_proto::mesos::v1::scheduler::attribute_constraint::predicate::Predicate;
use mesarch_proto::mesos::v1::scheduler::attribute_constraint::selector::{PseudoattributeType, Selector};
use mesarch_proto::stack::{Condition, Job, Port, PortRange, Service, Update, job::Overlap};
use serde_json::{Value, json};

use super::{Draft, duration, non_empty};
use crate::deploy::BUILT_IN_ATTRIBUTES;

impl Draft<'_> {
    pub(super) fn scheduling(&mut self, service: &mut Service) {
        let mode = match (take(&mut service.is_global), service.job.is_some()) {
            (false, false) => None,
            (true, false) => Some("global"),
            (false, true) => Some("replicated-job"),
            (true, true) => Some("global-job"),
        };
        self.set("deploy.mode", mode);
        self.set("deploy.replicas", service.replicas.take());
        self.set("deploy.labels", json!(take(&mut service.labels)));

        // The attempts of a job decide about its restarts.
        let restart = if take(&mut service.restart_only_on_failure) { "on-failure" } else { "always" };
        match service.job.take() {
            Some(job) => self.job(job),
            None => self.set("restart", restart),
        }

        for (path, millis) in [
            ("deploy.restart_policy.delay", service.restart_delay_ms.take()),
            ("x-mesarch.backoff_max", service.backoff_max_ms.take()),
            ("x-mesarch.shutdown_delay", service.shutdown_delay_ms.take()),
            ("x-mesarch.replace_after", service.replace_after_ms.take()),
            ("x-mesarch.replace_unhealthy_after", service.replace_unhealthy_after_ms.take()),
        ] {
            self.set(path, millis.map(duration));
        }

        self.set("x-mesarch.ephemeral", take(&mut service.is_ephemeral).then_some(true));
        self.set("x-mesarch.replicas_share_data", take(&mut service.replicas_share_data).then_some(true));
        self.update(service.update.take().unwrap_or_default());
        self.placement(service);

        for (other, condition) in take(&mut service.depends_on) {
            let condition = match Condition::try_from(condition).unwrap_or_default() {
                Condition::Started => "service_started",
                Condition::Healthy => "service_healthy",
                Condition::Completed => "service_completed_successfully",
            };
            self.field("depends_on")[other.as_str()] = json!({ "condition": condition });
        }
    }

    fn job(&mut self, job: Job) {
        let overlap = Some(job.overlap()).filter(|overlap| *overlap != Overlap::Skip);
        let Job {
            schedule,
            time_zone,
            overlap: _,
            start_within_ms,
            timeout_ms,
            max_attempts,
            max_concurrent,
            retry_unreachable,
            gang,
        } = job;

        self.set("x-mesarch.schedule", non_empty(schedule));
        self.set("x-mesarch.time_zone", non_empty(time_zone));
        self.set("x-mesarch.overlap", overlap.map(|overlap| overlap.as_str_name().to_lowercase()));
        self.set("x-mesarch.start_within", start_within_ms.map(duration));
        self.set("x-mesarch.timeout", timeout_ms.map(duration));
        self.set("x-mesarch.max_concurrent", max_concurrent);
        self.set("x-mesarch.retry_unreachable", retry_unreachable);
        self.set("x-mesarch.gang", gang.then_some(true));
        self.set("deploy.restart_policy.max_attempts", max_attempts);
    }

    fn update(&mut self, update: Update) {
        let Update {
            parallelism,
            delay_ms,
            monitor_ms,
            stop_first,
            pause_on_failure,
            deadline_ms,
            roll_back_on_failure,
        } = update;
        let config = json!({
            "parallelism": parallelism,
            "delay": (delay_ms > 0).then(|| duration(delay_ms)),
            "monitor": monitor_ms.map(duration),
            "order": stop_first.map(|stop_first| if stop_first { "stop-first" } else { "start-first" }),
            "failure_action": if pause_on_failure { Some("pause") } else { roll_back_on_failure.then_some("rollback") },
        });
        self.set("deploy.update_config", config);
        self.set("x-mesarch.deadline", deadline_ms.map(duration));
    }

    fn placement(&mut self, service: &mut Service) {
        for constraint in take(&mut service.constraints) {
            match comparison(&constraint) {
                Some(text) => self.push("deploy.placement.constraints", text),
                None => self.untranslated("constraint", &constraint),
            }
        }

        for name in take(&mut service.spread) {
            self.push("deploy.placement.preferences", json!({ "spread": attribute(&name) }));
        }

        let limit = Some(take(&mut service.max_replicas_per_node)).filter(|limit| *limit > 0);
        self.set("deploy.placement.max_replicas_per_node", limit);
    }

    pub(super) fn network(&mut self, service: &mut Service) {
        self.set("ports", take(&mut service.ports).into_iter().map(port).collect::<Vec<_>>());
        self.set("expose", take(&mut service.exposed_ports).into_iter().map(port_range).collect::<Vec<_>>());
        self.set("x-mesarch.discovery", take(&mut service.is_discoverable).then_some(true));

        let aliases = take(&mut service.aliases);
        let mut keys = Vec::new();
        for name in take(&mut service.networks) {
            // With the key `default`, the other services would join too.
            let key = if name == "default" { "_default".to_owned() } else { name.clone() };
            self.shared.file["networks"][key.as_str()] = json!({ "name": name, "external": true });
            keys.push(key);
        }

        if !keys.is_empty() || !aliases.is_empty() {
            keys.insert(0, "default".to_owned());
        }

        if aliases.is_empty() {
            self.set("networks", keys);
        } else {
            let attachments = keys.into_iter().map(|key| (key, json!({ "aliases": aliases })));
            self.set("networks", attachments.collect::<serde_json::Map<_, _>>());
        }

        for (alias, other) in take(&mut service.links) {
            self.push("external_links", format!("{other}:{alias}"));
        }
    }
}

fn attribute(name: &str) -> String {
    if BUILT_IN_ATTRIBUTES.contains(&name) { name.to_owned() } else { format!("node.labels.{name}") }
}

fn comparison(constraint: &AttributeConstraint) -> Option<String> {
    let name = match constraint.selector.selector.as_ref()? {
        Selector::AttributeName(name) => attribute(name),
        Selector::PseudoattributeType(kind) if *kind == i32::from(PseudoattributeType::Hostname) => {
            "node.hostname".to_owned()
        }
        Selector::PseudoattributeType(_) => return None,
    };

    match constraint.predicate.predicate.as_ref()? {
        Predicate::TextEquals(text) => Some(format!("{name} == {}", text.value)),
        Predicate::TextNotEquals(text) => Some(format!("{name} != {}", text.value)),
        _ => None,
    }
}

fn port_range(PortRange { first, last, is_udp }: PortRange) -> String {
    let protocol = if is_udp { "/udp" } else { "" };
    if first == last { format!("{first}{protocol}") } else { format!("{first}-{last}{protocol}") }
}

fn port(port: Port) -> Value {
    let Port { target, host, is_udp, published, address } = port;
    if published != 0 {
        return Value::String(match address.as_str() {
            "" => format!("{published}:{target}"),
            _ if address.contains(':') => format!("[{address}]:{published}:{target}"),
            _ => format!("{address}:{published}:{target}"),
        });
    }

    if host == 0 && address.is_empty() {
        return if is_udp { json!(format!("{target}/udp")) } else { json!(target) };
    }

    let published = Some(host).filter(|host| *host > 0);
    let host_ip = Some(address).filter(|address| !["", "0.0.0.0"].contains(&address.as_str()));
    json!({ "target": target, "published": published, "protocol": is_udp.then_some("udp"), "mode": "host", "host_ip": host_ip })
}
