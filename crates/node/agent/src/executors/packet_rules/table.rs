//! Writes the agent's nftables table. `table.nft` and `sockets.nft` have the fixed rules, and explain the
//! chains.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use mesarch_containers::network::{BRIDGE_PREFIX, TEAM_BRIDGE_PREFIX};
use mesarch_mesos_api::ports::{AgentAddresses, HostPort};
use mesarch_routes::{OpenPort, OpenPorts, Table};
use mesarch_types::team::TEAM_USER_IDS;

use super::RunNetwork;

/// The mark of the replies to connections with a client's address, and the number of their routing table.
pub(super) const MARK: u32 = 4257;

/// The settings of an agent that its rules depend on.
#[derive(Clone, Debug, Default)]
pub(crate) struct RuleSettings {
    /// Distinguishes the tables of several agents on one machine.
    pub(crate) owner: u64,
    pub(crate) addresses: AgentAddresses,
    /// The sources that reach internal ports.
    pub(crate) cluster_networks: Vec<IpNet>,
    pub(crate) allows_cloud_metadata: bool,
}

impl RuleSettings {
    pub(super) fn table_name(&self) -> String {
        format!("mesarch-{:016x}", self.owner)
    }

    /// Returns true if the agent's neighbors probably do not reach its internal ports.
    pub(super) fn is_outside_cluster_networks(&self) -> bool {
        let own = self.addresses.cluster;
        !own.is_loopback() && !self.cluster_networks.iter().any(|network| network.contains(&own))
    }
}

/// The work on an agent.
#[derive(Debug, Default)]
pub(super) struct Workload {
    pub(super) runs: Vec<RunNetwork>,
    /// The ids of the runs' users, by name.
    pub(super) user_ids: BTreeMap<String, u32>,
    /// `None` while the agent has no routes.
    pub(super) cluster: Option<ClusterPorts>,
    /// The nameservers of Docker and the machine.
    pub(super) nameservers: BTreeSet<IpAddr>,
}

/// The part of the routes that the rules depend on.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClusterPorts {
    open: OpenPorts,
    /// The ports that the forwarders publish.
    forwarded: BTreeSet<OpenPort>,
}

impl ClusterPorts {
    pub(super) fn of(routes: &Table) -> Self {
        let mut forwarded = BTreeSet::new();
        for service in routes.services.values().map(|route| &route.service) {
            for port in &service.published {
                let Ok(number) = u16::try_from(*port) else { continue };
                let address =
                    service.published_addresses.get(port).and_then(|text| text.parse::<IpAddr>().ok());
                // A container can send a packet for a loopback address to its bridge.
                if address.is_some_and(|address| address.is_loopback()) {
                    continue;
                }

                let address = address.filter(|address| !address.is_unspecified());
                forwarded.insert(OpenPort { address, number, is_udp: false });
            }
        }
        Self { open: routes.open_ports.clone(), forwarded }
    }

    /// All ports that the containers of teams may send to.
    fn iter(&self) -> impl Iterator<Item = OpenPort> {
        self.open.iter().chain(self.forwarded.iter().copied())
    }
}

/// A rule with the name of its chain.
type Rule = (&'static str, String);
/// An element with the name of its set.
type Element = (&'static str, String);

/// Returns the commands that create the table.
pub(super) fn script(settings: &RuleSettings, workload: &Workload) -> String {
    let table = settings.table_name();
    let mut fixed = include_str!("table.nft").to_owned();
    let mut rules = rules(settings, workload);
    let mut elements = local_elements(settings, workload);
    // Other agents need not replace their rules when an agent joins or leaves.
    if workload.runs.iter().any(|run| run.is_of_team && run.has_own_network) {
        rules.extend(container_rules(settings, workload));
        elements.extend(workload.cluster.iter().flat_map(agent_elements));
    }
    if workload.runs.iter().any(|run| run.group.is_some()) {
        fixed.push_str(include_str!("sockets.nft"));
        elements.extend(socket_elements(workload));
    }

    let own = settings.addresses.cluster;
    let fixed = fixed
        .replace("TABLE", &table)
        .replace("TEAM_BRIDGES", &format!("\"{TEAM_BRIDGE_PREFIX}*\""))
        .replace("BRIDGES", &format!("\"{BRIDGE_PREFIX}*\""))
        .replace("TO_CLUSTER_ADDRESS", &format!("{} daddr {own}", family(own)))
        .replace("MARK", &MARK.to_string());

    let sets = elements
        .into_iter()
        .map(|(set, element)| format!("add element inet {table} {set} {{ {element} }}\n"));
    let added = rules.into_iter().map(|(chain, rule)| format!("add rule inet {table} {chain} {rule}\n"));
    [fixed].into_iter().chain(sets).chain(added).collect()
}

fn rules(settings: &RuleSettings, workload: &Workload) -> Vec<Rule> {
    let mut rules = Vec::new();
    if !settings.allows_cloud_metadata {
        rules.push(("from_team_container", "jump metadata".to_owned()));
        rules.push(("from_team_process", "jump metadata".to_owned()));
    }
    for users in team_users(workload) {
        rules.push(("output", format!("meta skuid {users} goto from_team_process")));
    }
    for run in &workload.runs {
        for port in &run.ports {
            rules.extend(access_rules(port, run.has_own_network, &settings.addresses));
        }
    }
    rules.extend(cluster_rules(settings));
    rules
}

/// The range of the numbered users of teams, and their accounts. Root is never confined: the forwarder runs
/// as root.
fn team_users(workload: &Workload) -> Vec<String> {
    let of_teams = workload.runs.iter().filter(|run| run.is_of_team);
    let ids = of_teams.filter_map(|run| workload.user_ids.get(&run.user).copied());
    let accounts: BTreeSet<_> = ids.filter(|id| *id != 0 && !TEAM_USER_IDS.contains(id)).collect();
    let range = format!("{}-{}", TEAM_USER_IDS.start(), TEAM_USER_IDS.end());
    [range].into_iter().chain(accounts.iter().map(u32::to_string)).collect()
}

/// Decides who may connect to a port, and at which address.
fn access_rules(port: &HostPort, has_own_network: bool, addresses: &AgentAddresses) -> Vec<Rule> {
    let to_port = format!("{} dport {}", port.protocol(), port.number);
    let address = port.bound_to(addresses);
    let mut rules = Vec::new();

    let to_address = format!("{to_port} {} daddr {address}", family(address));
    if has_own_network && port.address.is_some() {
        // Docker opens the port only at its address, so a program such as `sshd` may have the same number at
        // another one. Docker would also translate a neighbor's packet for the loopback address.
        if address.is_loopback() {
            rules.push(("addresses", format!("{to_address} reject")));
        }
    } else if !address.is_unspecified() {
        if !address.is_loopback() {
            let verdict = if port.address.is_none() { "goto from_cluster" } else { "accept" };
            rules.push(("addresses", format!("{to_address} {verdict}")));
        }
        rules.push(("addresses", format!("{to_port} reject")));
    }
    rules
}

/// Limits the containers of teams to the open ports of agents.
fn container_rules(settings: &RuleSettings, workload: &Workload) -> Vec<Rule> {
    let mut agents = vec![
        "fib daddr type { local, broadcast, multicast }".to_owned(),
        "ip daddr @agents_ip".to_owned(),
        "ip6 daddr @agents_ip6".to_owned(),
    ];
    // Until a leader has listed the agents, any machine of the cluster may be one.
    if workload.cluster.is_none() {
        for network in settings.cluster_networks.iter().map(IpNet::trunc) {
            agents.push(format!("{} daddr {network}", family(network.addr())));
        }
    }
    let mut rules: Vec<Rule> =
        agents.iter().map(|agent| ("from_team_container", format!("{agent} goto to_agent"))).collect();

    // A nameserver may run on an agent, such as a `dnsmasq` at the address of Docker's bridge.
    for address in &workload.nameservers {
        let to_address = format!("{} daddr {address}", family(*address));
        rules.push(("to_agent", format!("{to_address} meta l4proto {{ tcp, udp }} th dport 53 return")));
    }

    // The leader does not know all addresses of this machine.
    for port in workload.runs.iter().flat_map(|run| &run.ports).filter(|port| port.address.is_some()) {
        let mut to_port = format!("fib daddr type local {} dport {}", port.protocol(), port.number);
        let address = port.bound_to(&settings.addresses);
        if !address.is_unspecified() {
            to_port += &format!(" {} daddr {address}", family(address));
        }
        rules.push(("to_agent", format!("{to_port} return")));
    }
    rules.push(("to_agent", "reject".to_owned()));
    rules
}

/// Fills the sets of `table.nft` that describe this agent.
fn local_elements(settings: &RuleSettings, workload: &Workload) -> Vec<Element> {
    let mut elements = Vec::new();
    for port in workload.cluster.iter().flat_map(ClusterPorts::iter) {
        if port.address.is_none_or(|address| address == settings.addresses.cluster) {
            let protocol = if port.is_udp { "udp" } else { "tcp" };
            elements.push(("open_here", format!("{protocol} . {}", port.number)));
        }
    }

    for port in workload.runs.iter().filter(|run| run.has_own_network).flat_map(|run| &run.ports) {
        if port.is_udp && port.bound_to(&settings.addresses).is_unspecified() {
            elements.push(("proxied_udp", port.number.to_string()));
        }
    }
    elements
}

/// Fills the sets of `table.nft` that describe all agents.
fn agent_elements(cluster: &ClusterPorts) -> Vec<Element> {
    let mut elements = Vec::new();
    for address in cluster.open.agent_addresses() {
        let set = if address.is_ipv4() { "agents_ip" } else { "agents_ip6" };
        elements.push((set, address.to_string()));
    }

    for OpenPort { address, number, is_udp } in cluster.iter() {
        let protocol = if is_udp { "udp" } else { "tcp" };
        elements.push(match address {
            None => ("open", format!("{protocol} . {number}")),
            Some(IpAddr::V4(address)) => ("open_ip", format!("{address} . {protocol} . {number}")),
            Some(IpAddr::V6(address)) => ("open_ip6", format!("{address} . {protocol} . {number}")),
        });
    }
    elements
}

/// Fills the sets of `sockets.nft`.
fn socket_elements(workload: &Workload) -> Vec<Element> {
    let mut elements = Vec::new();
    for run in &workload.runs {
        let Some(group) = &run.group else { continue };
        elements.push(("team_runs", format!("\"{group}\"")));
        for port in &run.ports {
            elements.push(("declared", format!("{} . {}", port.protocol(), port.number)));
        }
    }
    elements
}

/// Limits internal ports to the networks of the cluster.
fn cluster_rules(settings: &RuleSettings) -> Vec<Rule> {
    let mut rules = Vec::new();
    for network in settings.cluster_networks.iter().map(IpNet::trunc) {
        rules.push(("from_cluster", format!("{} saddr {network} accept", family(network.addr()))));
    }
    rules.push(("from_cluster", "reject".to_owned()));
    rules
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: HostPort = HostPort { number: 31_000, is_udp: false, address: None };

    fn addresses() -> AgentAddresses {
        AgentAddresses { cluster: [10, 0, 0, 1].into(), publish: [0, 0, 0, 0].into() }
    }

    fn lines(rules: Vec<Rule>) -> Vec<String> {
        rules.into_iter().map(|(chain, rule)| format!("{chain}: {rule}")).collect()
    }

    fn workload(runs: Vec<RunNetwork>) -> Workload {
        let users = [("root", 0), ("www", 33), ("other", 34), ("shop", 2_000_000_007)];
        Workload {
            runs,
            user_ids: users.map(|(name, id)| (name.to_owned(), id)).into(),
            ..Workload::default()
        }
    }

    fn run(user: &str, is_of_team: bool, has_own_network: bool) -> RunNetwork {
        let group = (is_of_team && !has_own_network).then(|| format!("mesarch/{user}"));
        RunNetwork { user: user.into(), is_of_team, has_own_network, ports: vec![PORT], group }
    }

    #[test]
    fn only_a_published_port_is_open_to_other_networks() {
        let of = |address: &str, has_own_network| {
            lines(access_rules(
                &HostPort { address: address.parse().ok(), ..PORT },
                has_own_network,
                &addresses(),
            ))
        };
        let closed = "addresses: tcp dport 31000 reject";
        let internal = "addresses: tcp dport 31000 ip daddr 10.0.0.1 goto from_cluster";
        assert_eq!(of("", true), [internal, closed]);
        assert_eq!(of("", false), [internal, closed]);
        assert_eq!(of("fd00::1", false), ["addresses: tcp dport 31000 ip6 daddr fd00::1 accept", closed]);
        assert_eq!(of("127.0.0.1", false), [closed]);
        assert!(of("0.0.0.0", false).is_empty());
        // A container leaves the port at other addresses to the programs of the machine.
        assert_eq!(of("127.0.0.1", true), ["addresses: tcp dport 31000 ip daddr 127.0.0.1 reject"]);
        assert!(of("fd00::1", true).is_empty() && of("0.0.0.0", true).is_empty());
    }

    #[test]
    fn the_sets_have_the_addresses_of_agents_and_their_open_ports() {
        let mut route = mesarch_routes::Route::default();
        route.service.published = vec![80, 81, 82];
        route.service.published_addresses.insert(81, "192.0.2.1".to_owned());
        route.service.published_addresses.insert(82, "127.0.0.1".to_owned());
        let mut routes = Table::default();
        routes.services.insert("shop/web".into(), route.into());
        routes
            .open_ports
            .set(&[OpenPort { address: "fd00::2".parse().ok(), number: 53, is_udp: true }].into());

        let expected = [
            "agents_ip6: fd00::2",
            "open_ip6: fd00::2 . udp . 53",
            "open: tcp . 80",
            "open_ip: 192.0.2.1 . tcp . 81",
        ];
        assert_eq!(lines(agent_elements(&ClusterPorts::of(&routes))), expected);
    }

    #[test]
    fn an_agent_without_containers_knows_the_numbers_that_are_open_at_its_address() {
        let port = |address: &str, number| OpenPort { address: address.parse().ok(), number, is_udp: false };
        let mut open = OpenPorts::default();
        open.set(&[port("", 5050), port("10.0.0.2", 82)].into());
        let cluster = ClusterPorts { open, forwarded: [port("", 80), port("10.0.0.1", 81)].into() };
        let workload = Workload { cluster: Some(cluster), ..workload(vec![run("www", true, false)]) };

        let script = script(&RuleSettings { addresses: addresses(), ..RuleSettings::default() }, &workload);
        for (number, is_open) in [(5050, true), (80, true), (81, true), (82, false)] {
            assert_eq!(script.contains(&format!("open_here {{ tcp . {number} }}")), is_open, "{number}");
        }
    }

    #[test]
    fn datagrams_are_redirected_only_if_docker_listens_at_all_addresses() {
        let settings = RuleSettings { addresses: addresses(), ..RuleSettings::default() };
        let of = |address: &str, has_own_network| {
            let ports = vec![HostPort { number: 53, is_udp: true, address: address.parse().ok() }];
            let runs = vec![RunNetwork { ports, ..run("shop", true, has_own_network) }];
            lines(local_elements(&settings, &workload(runs)))
        };
        assert_eq!(of("0.0.0.0", true), ["proxied_udp: 53"]);
        assert!(of("0.0.0.0", false).is_empty());
        assert!(of("10.0.0.1", true).is_empty() && of("", true).is_empty());
    }

    #[test]
    fn a_container_of_a_team_reaches_only_the_published_ports_of_its_agent() {
        let mut container = run("shop", true, true);
        container.ports.push(HostPort { number: 22, address: "192.0.2.1".parse().ok(), ..PORT });
        let script = script(&RuleSettings::default(), &workload(vec![container]));

        let rules: Vec<_> = script
            .lines()
            .filter_map(|line| line.strip_prefix("add rule inet mesarch-0000000000000000 to_agent "))
            .collect();
        assert_eq!(rules, ["fib daddr type local tcp dport 22 ip daddr 192.0.2.1 return", "reject"]);
    }

    #[test]
    fn without_routes_each_machine_of_the_cluster_counts_as_an_agent() {
        let settings =
            RuleSettings { cluster_networks: vec!["10.0.0.0/8".parse().unwrap()], ..RuleSettings::default() };
        for cluster in [None, Some(ClusterPorts::default())] {
            let workload = Workload { cluster, ..workload(vec![run("shop", true, true)]) };
            let is_closed = script(&settings, &workload).contains("ip daddr 10.0.0.0/8 goto to_agent");
            assert_eq!(is_closed, workload.cluster.is_none());
        }
    }

    #[test]
    fn sockets_are_checked_only_while_a_team_uses_the_network_of_the_agent() {
        for (is_of_team, has_own_network, is_checked) in
            [(true, false, true), (true, true, false), (false, false, false)]
        {
            let script =
                script(&RuleSettings::default(), &workload(vec![run("www", is_of_team, has_own_network)]));
            for part in ["hook input", "declared { tcp . 31000 }", "team_runs { \"mesarch/www\" }"] {
                assert_eq!(script.contains(part), is_checked, "{part}: {script}");
            }
        }
    }

    #[test]
    fn only_the_networks_of_the_cluster_reach_internal_ports() {
        let of = |network: &str| RuleSettings {
            addresses: addresses(),
            cluster_networks: vec![network.parse().unwrap()],
            ..RuleSettings::default()
        };
        let expected = ["from_cluster: ip saddr 10.0.0.0/8 accept", "from_cluster: reject"];
        assert_eq!(lines(cluster_rules(&of("10.1.2.3/8"))), expected);
        assert!(!of("10.0.0.0/8").is_outside_cluster_networks());
        assert!(of("10.1.0.0/16").is_outside_cluster_networks());
    }

    #[test]
    fn the_accounts_of_teams_are_confined_but_never_root() {
        let runs = [("root", true), ("www", true), ("other", false), ("shop", true)];
        let workload = workload(runs.map(|(user, is_of_team)| run(user, is_of_team, false)).into());
        assert_eq!(team_users(&workload), ["2000000001-2100000000", "33"]);
    }

    #[test]
    fn teams_reach_the_metadata_of_the_cloud_only_if_the_agent_allows_it() {
        for allows_cloud_metadata in [false, true] {
            let settings = RuleSettings { allows_cloud_metadata, ..RuleSettings::default() };
            let script = script(&settings, &workload(Vec::new()));
            for rule in ["from_team_container jump metadata", "from_team_process jump metadata"] {
                assert_eq!(script.contains(rule), !allows_cloud_metadata, "{script}");
            }
        }
    }
}
