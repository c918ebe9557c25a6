//! Lists the ports that the containers of teams reach at the addresses of agents.

use std::{collections::BTreeSet, net::IpAddr};

use mesarch_routes::OpenPort;
use mesarch_state::{
    State,
    model::{Agent, stack::Stack},
};

/// Returns the ports of all APIs, and those that instances publish on their own agent. A master may share the
/// machine of any agent.
pub fn open_ports(state: &State, master_ports: &BTreeSet<u16>) -> BTreeSet<OpenPort> {
    let api = |address, number| OpenPort { address, number, is_udp: false };
    let mut ports: Vec<_> = master_ports.iter().map(|number| api(None, *number)).collect();

    // An agent that has only lost the masters still runs its tasks.
    let unreachable = state.unreachable_agents().filter(|away| !away.has_left).map(|away| &*away.agent);
    for agent in state.agents().chain(unreachable) {
        ports.extend(addresses(agent).map(|address| api(Some(address), agent.spec.port)));
    }

    for stack in state.stacks() {
        add_published(state, stack, &mut ports);
    }
    ports.into_iter().collect()
}

fn add_published(state: &State, stack: &Stack, ports: &mut Vec<OpenPort>) {
    for (name, service) in &stack.services {
        for instance in service.instances.values().filter(|instance| !instance.ports.is_empty()) {
            let Some(spec) = stack.spec(name, instance.revision) else { continue };
            let Some(agent) = state.remembered_agent(&instance.agent) else { continue };

            for (port, number) in spec.template.agent_ports().zip(&instance.ports) {
                let Some(published) = port.address else { continue };
                // A file can name any address, but must open no port of another agent.
                for address in addresses(agent).filter(|own| published.is_unspecified() || published == *own)
                {
                    ports.push(OpenPort { address: Some(address), number: *number, is_udp: port.is_udp });
                }
            }
        }
    }
}

/// The addresses at which other machines reach an agent.
fn addresses(agent: &Agent) -> impl Iterator<Item = IpAddr> {
    let advertised = agent.spec.host().parse::<IpAddr>().ok();
    advertised.into_iter().chain(agent.spec.cluster_ip).filter(|address| !address.is_loopback())
}
