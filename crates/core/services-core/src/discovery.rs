//! The instances to which proxies and other programs outside of the cluster may send requests.

use mesarch_state::{
    State,
    command::AgentSpec,
    model::stack::{Instance, ServiceSpec, Stack},
};
use mesarch_types::{TaskId, TaskState};

/// A ready instance with ports on its agent.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint<'a> {
    /// Id of the task.
    pub task: &'a TaskId,
    /// The record of the instance.
    pub instance: &'a Instance,
    /// The definition that applies to it.
    pub spec: &'a ServiceSpec,
    /// Its agent.
    pub agent: &'a AgentSpec,
}

impl Endpoint<'_> {
    /// The targets of the TCP or UDP ports, each with its port on the agent. Ports on loopback are left out.
    pub fn ports(&self, is_udp: bool) -> impl Iterator<Item = (u16, u16)> {
        let ports = self.spec.template.agent_ports().zip(&self.instance.ports);
        ports
            .filter(move |(port, _)| port.is_udp == is_udp && !port.is_on_loopback())
            .map(|(port, host)| (port.target.unwrap_or(*host), *host))
    }

    /// The port on the agent that leads to a target.
    pub fn host_port(&self, target: u16, is_udp: bool) -> Option<u16> {
        self.ports(is_udp).find(|(own, _)| *own == target).map(|(_, host)| host)
    }
}

/// The ready instances of a service or job that have ports. If there are none, those that were ready until
/// their agents became silent, because these may have lost only the masters.
pub fn ready_instances<'a>(
    state: &'a State,
    stack: &'a Stack,
    service: &'a str,
) -> impl Iterator<Item = Endpoint<'a>> {
    let instances = stack.services.get(service).into_iter().flat_map(|service| &service.instances);
    let has_ready = instances.clone().any(|(_, instance)| instance.is_ready());

    instances.filter_map(move |(task, instance)| {
        let is_listed = if has_ready { instance.is_ready() } else { was_ready(state, stack, task, instance) };
        if !is_listed || instance.ports.is_empty() {
            return None;
        }

        let spec = stack.effective_spec(service, instance.revision)?;
        let agent = state.agent(&instance.agent)?;
        if !is_plain_host(agent.spec.host()) {
            return None;
        }
        Some(Endpoint { task, instance, spec, agent: &agent.spec })
    })
}

/// Returns advice for a user who misses a service or one of its ports, if the definition is the reason.
pub fn discovery_advice(spec: &ServiceSpec) -> Option<&'static str> {
    const ADVICE: &str =
        "discovery lists a port only if the service has it in `ports`, and has `x-mesarch.discovery: true`";

    let template = &spec.template;
    let has_unlisted_port =
        template.ports.iter().any(|port| port.is_container_only && !port.is_on_loopback());
    let only_exposes = template.ports.is_empty() && !template.exposed_ports.is_empty();
    if has_unlisted_port || only_exposes { Some(ADVICE) } else { None }
}

/// Returns true if the last report about an instance says that it is ready.
fn was_ready(state: &State, stack: &Stack, task: &TaskId, instance: &Instance) -> bool {
    let runs = state
        .task(&stack.framework, task)
        .is_some_and(|task| task.state == TaskState::Running && !task.is_victim());
    runs && instance.is_healthy == Some(true) && instance.retirement.is_none()
}

/// Returns true for an IP address or a DNS name. An agent chooses its own host name, and could break the
/// documents of all.
fn is_plain_host(host: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    host.parse::<std::net::IpAddr>().is_ok() || (host.len() <= 253 && host.split('.').all(is_label))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_host_is_an_address_or_a_dns_name() {
        let hosts = ["10.0.0.7", "::1", "node-1.example.org", "a@b", "n\u{fffe}x", "a..b", &"a".repeat(64)];
        assert_eq!(hosts.map(super::is_plain_host), [true, true, true, false, false, false, false]);
    }
}
