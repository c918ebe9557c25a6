//! The ports that the instances of stacks and the containers of teams have on their agent, and who may reach
//! them.
//!
//! Mesos' port mappings have no address, and a task without a container has no mappings. The leader therefore
//! lists the ports of an instance in its instructions. The bindings of Docker and the agent's packet rules
//! both follow from [`host_ports`].

use std::net::{IpAddr, Ipv4Addr};

use mesarch_proto::instructions::{AgentPort, Instructions};
use mesarch_proto::mesos::v1::TaskInfo;
use serde::{Deserialize, Serialize};

use crate::team;

/// A port on the agent of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The port on the agent.
    pub number: u16,
    /// False for TCP.
    pub is_udp: bool,
    /// The address at which the port is published, which may be unspecified. `None` for an internal port.
    pub address: Option<IpAddr>,
}

/// The addresses at which an agent opens ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentAddresses {
    /// The machine's own address in the cluster, for internal ports.
    pub cluster: IpAddr,
    /// The address for ports that are published without one. It may be unspecified.
    pub publish: IpAddr,
}

impl Default for AgentAddresses {
    fn default() -> Self {
        Self { cluster: Ipv4Addr::LOCALHOST.into(), publish: Ipv4Addr::LOCALHOST.into() }
    }
}

impl HostPort {
    /// `tcp` or `udp`.
    pub fn protocol(&self) -> &'static str {
        if self.is_udp { "udp" } else { "tcp" }
    }

    /// The address at which the port is open on an agent. It is unspecified for all addresses.
    pub fn bound_to(&self, agent: &AgentAddresses) -> IpAddr {
        match self.address {
            None => agent.cluster,
            Some(address) if address.is_unspecified() => agent.publish,
            Some(address) => address,
        }
    }

    fn of(port: &AgentPort) -> Option<Self> {
        let address = port.address.as_deref().map(str::parse::<IpAddr>).transpose().ok()?;
        Some(Self { number: u16::try_from(port.number).ok()?, is_udp: port.is_udp, address })
    }
}

/// Returns true if a task gets a network of Mesarch where it asks for Docker's default bridge.
pub fn is_isolated(task: &TaskInfo, instructions: &Instructions) -> bool {
    instructions.has_own_network || team::of_task(task).is_some()
}

/// Returns the ports in the instructions. The other mapped ports of an [isolated](is_isolated) task are
/// internal, if they are among its resources.
pub fn host_ports(task: &TaskInfo, instructions: &Instructions) -> Vec<HostPort> {
    let docker = task
        .container
        .iter()
        .filter(|_| is_isolated(task, instructions))
        .flat_map(|container| &container.docker);
    let mapped = docker.flat_map(|docker| &docker.port_mappings).filter_map(|mapping| {
        let is_udp = mapping.protocol().eq_ignore_ascii_case("udp");
        Some(HostPort { number: u16::try_from(mapping.host_port).ok()?, is_udp, address: None })
    });
    let mapped = mapped.filter(|port| has_resource(task, port.number));
    let mut ports: Vec<_> = instructions.ports.iter().filter_map(HostPort::of).chain(mapped).collect();
    // The sort is stable, so the first entry for a port counts.
    ports.sort_by_key(|port| (port.number, port.is_udp));
    ports.dedup_by_key(|port| (port.number, port.is_udp));
    ports
}

fn has_resource(task: &TaskInfo, port: u16) -> bool {
    let resources = task.resources.iter().filter(|resource| resource.name == "ports");
    let mut ranges = resources.flat_map(|resource| &resource.ranges).flat_map(|ranges| &ranges.range);
    ranges.any(|range| (range.begin..=range.end).contains(&u64::from(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERNAL: HostPort = HostPort { number: 31_000, is_udp: false, address: None };

    /// A container with the ports 31000 and 31001, which maps the first one.
    fn task() -> TaskInfo {
        let text = r#"{"name":"t","task_id":{"value":"t"},"agent_id":{"value":"S"},"command":{},
            "resources":[{"name":"ports","type":"RANGES","ranges":{"range":[{"begin":31000,"end":31001}]}}],
            "container":{"type":"DOCKER","docker":{"image":"i","port_mappings":[{"host_port":31000,"container_port":80}]}}}"#;
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn the_mapped_ports_of_instances_and_teams_are_internal() {
        let mut of_framework = task();
        assert!(host_ports(&of_framework, &Instructions::default()).is_empty());
        team::mark(of_framework.command.as_mut().unwrap(), "shop");
        assert_eq!(host_ports(&of_framework, &Instructions::default()), [INTERNAL]);
        let of_instance = Instructions { has_own_network: true, ..Instructions::default() };
        assert_eq!(host_ports(&task(), &of_instance), [INTERNAL]);
    }

    #[test]
    fn a_port_needs_an_instruction_or_a_resource() {
        let published = HostPort { address: "::1".parse().ok(), ..INTERNAL };
        let udp = HostPort { number: 31_001, is_udp: true, address: None };
        let not_offered = HostPort { number: 53, ..INTERNAL };
        let ports = [udp, not_offered, published].map(|port| AgentPort {
            number: port.number.into(),
            is_udp: port.is_udp,
            address: port.address.map(|address| address.to_string()),
        });
        let instructions = Instructions { ports: ports.into(), ..Instructions::default() };
        let mut task = task();
        team::mark(task.command.as_mut().unwrap(), "shop");
        assert_eq!(host_ports(&task, &instructions), [not_offered, published, udp]);
        task.resources.clear();
        assert!(host_ports(&task, &Instructions::default()).is_empty());
    }

    #[test]
    fn a_port_has_the_address_of_its_file_or_one_of_its_agent() {
        let agent = AgentAddresses { cluster: [10, 0, 0, 1].into(), publish: [192, 0, 2, 1].into() };
        let bound =
            |text: &str| HostPort { address: text.parse().ok(), ..INTERNAL }.bound_to(&agent).to_string();
        assert_eq!(["", "0.0.0.0", "127.0.0.1"].map(bound), ["10.0.0.1", "192.0.2.1", "127.0.0.1"]);
    }
}
