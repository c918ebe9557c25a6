//! Writes the agent's nftables table. `table.nft` and `sockets.nft` have the fixed rules, and explain the
//! chains.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use mesarch_containers::network::{BRIDGE_PREFIX, TEAM_BRIDGE_PREFIX};
use mesarch_mesos_api::ports::{AgentAddresses, HostPort};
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
    /// The ports of the forwarder.
    pub(super) published: BTreeSet<u32>,
}

/// A rule with the name of its chain.
type Rule = (&'static str, String);

/// Returns the commands that create the table.
pub(super) fn script(settings: &RuleSettings, workload: &Workload) -> String {
    let table = settings.table_name();
    let mut fixed = include_str!("table.nft").to_owned();
    let mut rules = rules(settings, workload);
    let mut sets = Vec::new();
    if workload.runs.iter().any(|run| run.is_of_team && run.group.is_some()) {
        fixed.push_str(include_str!("sockets.nft"));
        sets = socket_sets(&table, workload);
        rules.extend(owner_rules(workload));
    }

    let own = settings.addresses.cluster;
    let fixed = fixed
        .replace("TABLE", &table)
        .replace("TEAM_BRIDGES", &format!("\"{TEAM_BRIDGE_PREFIX}*\""))
        .replace("BRIDGES", &format!("\"{BRIDGE_PREFIX}*\""))
        .replace("TO_CLUSTER_ADDRESS", &format!("{} daddr {own}", family(own)))
        .replace("MARK", &MARK.to_string());

    let added = rules.into_iter().map(|(chain, rule)| format!("add rule inet {table} {chain} {rule}\n"));
    [fixed].into_iter().chain(sets).chain(added).collect()
}

fn rules(settings: &RuleSettings, workload: &Workload) -> Vec<Rule> {
    let mut rules = Vec::new();
    if !settings.allows_cloud_metadata {
        rules.push(("from_team", "goto metadata".to_owned()));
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
    if port.address.is_none() {
        // Teams without containers have no other way to their own services.
        let chain = if has_own_network { "no_team" } else { "no_team_container" };
        rules.push(("callers", format!("{to_port} goto {chain}")));
    }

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

/// Returns the commands that fill the sets of `sockets.nft`, and that add a set with the group of each run
/// that owns a port.
fn socket_sets(table: &str, workload: &Workload) -> Vec<String> {
    let add = |set: &str, element: String| format!("add element inet {table} {set} {{ {element} }}\n");
    let mut commands: Vec<_> =
        workload.published.iter().map(|port| add("ports", format!("tcp . {port}"))).collect();

    for (index, run) in workload.runs.iter().enumerate() {
        for port in &run.ports {
            commands.push(add("ports", format!("{} . {}", port.protocol(), port.number)));
        }

        let Some(group) = &run.group else { continue };
        if !run.ports.is_empty() {
            commands.push(format!("add set inet {table} run_{index} {{ type cgroupsv2; }}\n"));
            commands.push(add(&format!("run_{index}"), format!("\"{group}\"")));
        }
        if run.is_of_team {
            commands.push(add("team_runs", format!("\"{group}\"")));
            if let Some((parent, _)) = group.rsplit_once('/') {
                commands.push(add("all_runs", format!("\"{parent}\"")));
            }
        }
    }
    commands
}

/// Lets a run on the agent's network use its own ports, and no other one of the set `ports`.
fn owner_rules(workload: &Workload) -> Vec<Rule> {
    let mut rules = Vec::new();
    for users in team_users(workload) {
        rules.push(("replies", format!("meta skuid {users} meta l4proto . th sport @ports goto senders")));
    }

    for (index, run) in workload.runs.iter().enumerate().filter(|(_, run)| run.group.is_some()) {
        for port in &run.ports {
            let protocol = port.protocol();
            let number = port.number;
            rules.push((
                "receivers",
                format!("{protocol} dport {number} socket cgroupv2 level 2 @run_{index} accept"),
            ));
            if let Some(user) = workload.user_ids.get(&run.user) {
                rules.push(("senders", format!("{protocol} sport {number} meta skuid {user} accept")));
            }
        }
    }

    rules.push(("receivers", "goto refuse".to_owned()));
    rules.push(("senders", "drop".to_owned()));
    rules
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
            published: [80].into(),
        }
    }

    fn run(user: &str, is_of_team: bool, has_own_network: bool) -> RunNetwork {
        let group = (!has_own_network).then(|| format!("mesarch/{user}"));
        RunNetwork { user: user.into(), is_of_team, has_own_network, ports: vec![PORT], group }
    }

    #[test]
    fn only_a_published_port_is_open_to_teams_and_other_networks() {
        let of = |address: &str, has_own_network| {
            lines(access_rules(
                &HostPort { address: address.parse().ok(), ..PORT },
                has_own_network,
                &addresses(),
            ))
        };
        let closed = "addresses: tcp dport 31000 reject";
        let internal = "addresses: tcp dport 31000 ip daddr 10.0.0.1 goto from_cluster";
        assert_eq!(of("", true), ["callers: tcp dport 31000 goto no_team", internal, closed]);
        assert_eq!(of("", false), ["callers: tcp dport 31000 goto no_team_container", internal, closed]);
        assert_eq!(of("fd00::1", false), ["addresses: tcp dport 31000 ip6 daddr fd00::1 accept", closed]);
        assert_eq!(of("127.0.0.1", false), [closed]);
        assert!(of("0.0.0.0", false).is_empty());
        // A container leaves the port at other addresses to the programs of the machine.
        assert_eq!(of("127.0.0.1", true), ["addresses: tcp dport 31000 ip daddr 127.0.0.1 reject"]);
        assert!(of("fd00::1", true).is_empty() && of("0.0.0.0", true).is_empty());
    }

    #[test]
    fn only_its_run_uses_the_port_of_an_instance() {
        let expected = [
            "replies: meta skuid 2000000001-2100000000 meta l4proto . th sport @ports goto senders",
            "receivers: tcp dport 31000 socket cgroupv2 level 2 @run_1 accept",
            "senders: tcp sport 31000 meta skuid 33 accept",
            "receivers: goto refuse",
            "senders: drop",
        ];
        let workload = workload(vec![run("shop", true, true), run("www", false, false)]);
        assert_eq!(lines(owner_rules(&workload)), expected);
    }

    #[test]
    fn the_sets_have_all_ports_and_the_groups_of_owners_and_teams() {
        let without_ports = RunNetwork { ports: Vec::new(), ..run("shop", true, false) };
        let workload = workload(vec![run("other", true, true), run("www", false, false), without_ports]);
        let expected = [
            "add element inet t ports { tcp . 80 }\n",
            "add element inet t ports { tcp . 31000 }\n",
            "add element inet t ports { tcp . 31000 }\n",
            "add set inet t run_1 { type cgroupsv2; }\n",
            "add element inet t run_1 { \"mesarch/www\" }\n",
            "add element inet t team_runs { \"mesarch/shop\" }\n",
            "add element inet t all_runs { \"mesarch\" }\n",
        ];
        assert_eq!(socket_sets("t", &workload), expected);
    }

    #[test]
    fn sockets_are_checked_only_while_a_team_uses_the_network_of_the_agent() {
        for (is_of_team, has_own_network, is_checked) in
            [(true, false, true), (true, true, false), (false, false, false)]
        {
            let script =
                script(&RuleSettings::default(), &workload(vec![run("www", is_of_team, has_own_network)]));
            for part in ["hook input", "ports { tcp . 80 }", "receivers goto refuse"] {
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
            assert_eq!(script.contains("from_team goto metadata"), !allows_cloud_metadata, "{script}");
        }
    }
}
