//! The Docker networks and the port bindings of the instances of stacks and of the containers of teams.
//!
//! On these networks, containers do not reach each other. They call services through the forwarder, which checks each connection,
//! so no network for each stack is needed: Docker has addresses for only about 30. Each team has its own, because the agent's
//! packet rules recognize teams by the bridge, and Docker's resolver answers with the `hostname` of any container on a network.

use std::{collections::HashMap, io, net::Ipv4Addr, time::Duration};

use bollard::{
    Docker,
    errors::Error,
    models::{ContainerCreateBody, HostConfig, Ipam, IpamConfig, NetworkCreateRequest},
    query_parameters::PruneNetworksOptionsBuilder,
};
use mesarch_forwarder::machine::{Network, routes};
use mesarch_mesos_api::{
    ports::{AgentAddresses, host_ports, is_isolated},
    team,
};
use mesarch_proto::mesos::v1::TaskInfo;
use tokio::time::sleep;

use super::{describe, is_missing, probe::BRIDGE_NAME, request::BRIDGE};
use crate::Settings;

/// The start of the names of all these networks, which are also the names of their bridges.
pub const BRIDGE_PREFIX: &str = "mesarch";
/// The start of those of teams.
pub const TEAM_BRIDGE_PREFIX: &str = "mesarch-";
/// Label of a network with the name of its team, which may be empty.
const TEAM_LABEL: &str = "mesarch.team";
const MTU: &str = "com.docker.network.driver.mtu";
const CONNECTS_CONTAINERS: &str = "com.docker.network.bridge.enable_icc";
/// The range for these networks. Docker's own choice is a /16 each, which hides all other machines with such addresses from the agent.
const POOL: Network = Network { address: Ipv4Addr::new(10, 227, 0, 0), mask: u32::MAX << 16 };
/// A Linux bridge has at most 1,024 ports.
const SUBNET_PREFIX: u32 = 22;
/// Number of attempts to create a network, and the pause between two.
const CREATE_ATTEMPTS: u32 = 40;
const CREATE_PAUSE: Duration = Duration::from_millis(500);

/// Binds the ports of a container, and replaces the default bridge if its task is isolated.
pub(super) async fn apply(
    docker: &Docker,
    request: &mut ContainerCreateBody,
    task: &TaskInfo,
    settings: &Settings,
) -> io::Result<()> {
    let host = request.host_config.get_or_insert_default();
    bind_ports(host, task, &settings.addresses);
    if !settings.has_own_networks || !is_isolated(task) || host.network_mode.as_deref() != Some(BRIDGE) {
        return Ok(());
    }
    let team = team::of_task(task);
    let name = name(team);
    ensure(docker, &name, team.unwrap_or_default()).await.map_err(|error| {
        io::Error::other(format!("cannot create the Docker network {name}: {}", describe(&error)))
    })?;
    host.network_mode = Some(name);
    Ok(())
}

/// The name of an interface has at most 15 bytes.
fn name(team: Option<&str>) -> String {
    match team {
        Some(team) => format!("{TEAM_BRIDGE_PREFIX}{:07x}", crc32c::crc32c(team.as_bytes()) >> 4),
        None => format!("{BRIDGE_PREFIX}0"),
    }
}

fn bind_ports(host: &mut HostConfig, task: &TaskInfo, addresses: &AgentAddresses) {
    let ports = host_ports(task);
    for (target, bindings) in host.port_bindings.iter_mut().flatten() {
        for binding in bindings.iter_mut().flatten() {
            let port = ports.iter().find(|port| {
                binding.host_port == Some(port.number.to_string()) && port.is_udp == target.ends_with("/udp")
            });
            let address = port.map(|port| port.bound_to(addresses));
            binding.host_ip = address.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string());
        }
    }
}

/// Creates a network unless it exists. While another executor creates it, the daemon neither shows it nor accepts a second one.
async fn ensure(docker: &Docker, name: &str, team: &str) -> Result<(), Error> {
    for _ in 1..CREATE_ATTEMPTS {
        let Err(error) = create(docker, name, team).await else { return Ok(()) };
        // Networks without containers may have taken all addresses.
        if describe(&error).contains("address pool") {
            let filters = HashMap::from([("label", vec![TEAM_LABEL])]);
            let options = PruneNetworksOptionsBuilder::new().filters(&filters).build();
            docker.prune_networks(Some(options)).await?;
        }
        sleep(CREATE_PAUSE).await;
    }
    create(docker, name, team).await
}

async fn create(docker: &Docker, name: &str, team: &str) -> Result<(), Error> {
    match docker.inspect_network(name, None).await {
        Err(error) if is_missing(&error) => {}
        found => return found.map(drop),
    }
    // The daemon applies its setting `mtu` only to the default bridge.
    let default = docker.inspect_network(BRIDGE, None).await.ok().and_then(|network| network.options);
    let mut options = default.unwrap_or_default();
    options.retain(|key, _| key == MTU);
    options.insert(BRIDGE_NAME.to_owned(), name.to_owned());
    options.insert(CONNECTS_CONTAINERS.to_owned(), "false".to_owned());
    let request = NetworkCreateRequest {
        name: name.to_owned(),
        options: Some(options),
        ipam: addresses(docker).await?,
        labels: Some(HashMap::from([(TEAM_LABEL.to_owned(), team.to_owned())])),
        ..NetworkCreateRequest::default()
    };
    docker.create_network(request).await.map(drop)
}

/// Chooses the addresses of a new network. `None` leaves that to the daemon, if it has configured pools or [`POOL`] is in use.
async fn addresses(docker: &Docker) -> Result<Option<Ipam>, Error> {
    let pools = docker.info().await.ok().and_then(|info| info.default_address_pools);
    if pools.is_some_and(|pools| !pools.is_empty()) {
        return Ok(None);
    }
    let networks = docker.list_networks(None).await?;
    let configs = networks.into_iter().filter_map(|network| network.ipam?.config).flatten();
    let mut taken = Vec::from_iter(configs.filter_map(|config| parse_subnet(&config.subnet?)));
    // A wider route, such as the default one, says nothing about the use of the pool.
    taken.extend(routes().await.into_iter().filter(|route| route.mask >= POOL.mask));
    Ok(free_subnet(&taken).map(|subnet| Ipam {
        config: Some(vec![IpamConfig { subnet: Some(subnet), ..IpamConfig::default() }]),
        ..Ipam::default()
    }))
}

fn parse_subnet(text: &str) -> Option<Network> {
    let (address, prefix) = text.split_once('/')?;
    let host_bits = u32::MAX.checked_shr(prefix.parse().ok()?).unwrap_or(0);
    Some(Network { address: address.parse().ok()?, mask: !host_bits })
}

fn free_subnet(taken: &[Network]) -> Option<String> {
    let first = POOL.address.to_bits();
    let starts = (first..=(first | !POOL.mask)).step_by(1 << (32 - SUBNET_PREFIX)).map(Ipv4Addr::from_bits);
    let mut subnets = starts.map(|address| Network { address, mask: u32::MAX << (32 - SUBNET_PREFIX) });
    let free = subnets.find(|subnet| !taken.iter().any(|other| other.overlaps(*subnet)))?;
    Some(format!("{}/{SUBNET_PREFIX}", free.address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_network_avoids_those_in_use() {
        let beside =
            |taken: &[&str]| free_subnet(&Vec::from_iter(taken.iter().copied().filter_map(parse_subnet)));
        assert_eq!(beside(&["172.17.0.0/16", "fd00::/64"]).as_deref(), Some("10.227.0.0/22"));
        assert_eq!(beside(&["10.227.0.0/22", "10.227.5.1/32"]).as_deref(), Some("10.227.8.0/22"));
        assert_eq!(beside(&["10.227.0.0/16"]), None);
    }

    #[test]
    fn only_the_bridges_of_teams_have_their_prefix() {
        let long = "a".repeat(63);
        let names = [None, Some("shop"), Some(long.as_str())].map(name);
        assert!(names.iter().all(|name| name.len() <= 15 && name.starts_with(BRIDGE_PREFIX)), "{names:?}");
        assert_eq!(names.map(|name| name.starts_with(TEAM_BRIDGE_PREFIX)), [false, true, true]);
    }

    #[test]
    fn only_frameworks_outside_of_teams_bind_all_addresses() {
        let text = r#"{"name":"t","task_id":{"value":"t"},"agent_id":{"value":"S"},"command":{"shell":false},
            "resources":[{"name":"ports","type":"RANGES","ranges":{"range":[{"begin":31000,"end":31000}]}}],
            "container":{"type":"DOCKER","docker":{"image":"i","network":"BRIDGE",
                "port_mappings":[{"host_port":31000,"container_port":80}]}}}"#;
        let bound = |task: &TaskInfo| {
            let mut host =
                super::super::request::create(task, &Default::default()).unwrap().host_config.unwrap();
            bind_ports(
                &mut host,
                task,
                &AgentAddresses { cluster: [10, 0, 0, 1].into(), ..Default::default() },
            );
            host.port_bindings.unwrap().remove("80/tcp").flatten().unwrap().remove(0).host_ip
        };
        let mut task: TaskInfo = serde_json::from_str(text).unwrap();
        assert_eq!(bound(&task), None);
        team::mark(task.command.as_mut().unwrap(), "shop");
        assert_eq!(bound(&task).as_deref(), Some("10.0.0.1"));
    }
}
