//! Writes the agent's nftables table. `table.nft` has the rules that are always the same, and explains the chains.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use mesarch_containers::network::{BRIDGE_PREFIX, TEAM_BRIDGE_PREFIX};
use mesarch_mesos_api::ports::{AgentAddresses, HostPort};
use mesarch_types::team::TEAM_USER_IDS;

use super::Claim;

/// The mark of the replies to connections with a client's address, and the number of their routing table.
pub(super) const MARK: u32 = 4257;
/// The mark of the connections from the containers of teams to this machine.
const CONTAINER_MARK: u32 = 4258;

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
    pub(super) claims: Vec<Claim>,
    /// The ids of the claims' users, by name.
    pub(super) user_ids: BTreeMap<String, u32>,
    /// The ports of the forwarder.
    pub(super) published: BTreeSet<u32>,
}

/// A rule with the name of its chain.
type Rule = (&'static str, String);

/// Returns the commands that create the table.
pub(super) fn script(settings: &RuleSettings, workload: &Workload) -> String {
    let table = settings.table_name();
    let fixed = include_str!("table.nft")
        .replace("TABLE", &table)
        .replace("TEAM_BRIDGES", &format!("\"{TEAM_BRIDGE_PREFIX}*\""))
        .replace("BRIDGES", &format!("\"{BRIDGE_PREFIX}*\""))
        .replace("OF_CONTAINER", &CONTAINER_MARK.to_string())
        .replace("MARK", &MARK.to_string());
    let added = rules(settings, workload).into_iter();
    String::from_iter(
        [fixed]
            .into_iter()
            .chain(added.map(|(chain, rule)| format!("add rule inet {table} {chain} {rule}\n"))),
    )
}

fn rules(settings: &RuleSettings, workload: &Workload) -> Vec<Rule> {
    let mut rules = Vec::new();
    if !settings.allows_cloud_metadata {
        rules.push(("from_team", "goto metadata".to_owned()));
    }
    for users in team_users(workload) {
        rules.push(("output", format!("meta skuid {users} goto from_team_process")));
        rules.push(("senders", format!("meta skuid {users} jump team_senders")));
    }
    for claim in &workload.claims {
        for port in &claim.ports {
            rules.extend(access_rules(port, claim.has_own_network, &settings.addresses));
        }
    }
    rules.extend(sender_rules(workload));
    rules.extend(cluster_rules(settings));
    rules
}

/// The range of the numbered users of teams, and their accounts. Root is never confined: the forwarder runs as root.
fn team_users(workload: &Workload) -> Vec<String> {
    let of_teams = workload.claims.iter().filter(|claim| claim.is_of_team);
    let ids = of_teams.filter_map(|claim| workload.user_ids.get(&claim.user).copied());
    let accounts = BTreeSet::from_iter(ids.filter(|id| *id != 0 && !TEAM_USER_IDS.contains(id)));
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
    if !address.is_unspecified() {
        let to_address = format!("{to_port} {} daddr {address}", family(address));
        // Docker would also translate a neighbor's packet for the loopback address.
        if !address.is_loopback() {
            let verdict = if port.address.is_none() { "goto from_cluster" } else { "accept" };
            rules.push(("addresses", format!("{to_address} {verdict}")));
        }
        rules.push(("addresses", format!("{to_port} reject")));
    }
    rules
}

/// Lets no team send from the port of another user or of the forwarder.
fn sender_rules(workload: &Workload) -> Vec<Rule> {
    let mut rules = Vec::new();
    let mut taken = Vec::from_iter(workload.published.iter().map(|port| ("tcp", *port, "published_senders")));
    for claim in &workload.claims {
        let owner = workload.user_ids.get(&claim.user).filter(|_| !claim.has_own_network);
        for port in &claim.ports {
            let from_port = format!("{} sport {}", port.protocol(), port.number);
            rules.extend(
                owner.map(|owner| ("team_senders", format!("{from_port} meta skuid {owner} return"))),
            );
            let chain = if port.address.is_some() { "published_senders" } else { "known_senders" };
            taken.push((port.protocol(), port.number.into(), chain));
        }
    }
    let has_team_process = workload.claims.iter().any(|claim| claim.is_of_team && !claim.has_own_network);
    for (protocol, port, chain) in taken {
        rules.push(("team_senders", format!("{protocol} sport {port} drop")));
        if has_team_process && protocol == "tcp" {
            rules.push(("senders", format!("tcp sport {port} goto {chain}")));
        }
    }
    rules.push(("team_senders", "goto team_replies".to_owned()));
    rules
}

/// Limits internal ports, and the replies of teams, to the networks of the cluster.
fn cluster_rules(settings: &RuleSettings) -> Vec<Rule> {
    let own = settings.addresses.cluster;
    let mut rules = vec![("team_replies", format!("{} saddr {own} goto to_cluster", family(own)))];
    for network in settings.cluster_networks.iter().map(IpNet::trunc) {
        let family = family(network.addr());
        rules.push(("from_cluster", format!("{family} saddr {network} accept")));
        rules.push(("to_cluster", format!("{family} daddr {network} return")));
    }
    let ends = [("team_replies", "drop"), ("from_cluster", "reject"), ("to_cluster", "drop")];
    rules.extend(ends.map(|(chain, verdict)| (chain, verdict.to_owned())));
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

    fn workload(claims: Vec<Claim>) -> Workload {
        let users = [("root", 0), ("www", 33), ("other", 34), ("shop", 2_000_000_007)];
        Workload {
            claims,
            user_ids: users.map(|(name, id)| (name.to_owned(), id)).into(),
            published: [80].into(),
        }
    }

    fn claim(user: &str, is_of_team: bool, has_own_network: bool) -> Claim {
        Claim { user: user.into(), is_of_team, has_own_network, ports: vec![PORT] }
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
        assert_eq!(of("fd00::1", true), ["addresses: tcp dport 31000 ip6 daddr fd00::1 accept", closed]);
        assert_eq!(of("127.0.0.1", true), [closed]);
        assert!(of("0.0.0.0", true).is_empty());
    }

    #[test]
    fn only_the_user_of_an_instance_may_send_from_its_port() {
        let of = |claim: Claim| lines(sender_rules(&workload(vec![claim])));
        let owner = "team_senders: tcp sport 31000 meta skuid 33 return";
        let published = "team_senders: tcp sport 80 drop";
        let internal = "team_senders: tcp sport 31000 drop";
        let rest = "team_senders: goto team_replies";
        assert_eq!(of(claim("www", false, false)), [owner, published, internal, rest]);
        assert_eq!(of(claim("www", true, true)), [published, internal, rest]);
        let recent = "senders: tcp sport 80 goto published_senders";
        let known = "senders: tcp sport 31000 goto known_senders";
        assert_eq!(of(claim("www", true, false)), [owner, published, recent, internal, known, rest]);
    }

    #[test]
    fn only_the_networks_of_the_cluster_reach_internal_ports() {
        let of = |network: &str| RuleSettings {
            addresses: addresses(),
            cluster_networks: vec![network.parse().unwrap()],
            ..RuleSettings::default()
        };
        let expected = [
            "team_replies: ip saddr 10.0.0.1 goto to_cluster",
            "from_cluster: ip saddr 10.0.0.0/8 accept",
            "to_cluster: ip daddr 10.0.0.0/8 return",
            "team_replies: drop",
            "from_cluster: reject",
            "to_cluster: drop",
        ];
        assert_eq!(lines(cluster_rules(&of("10.1.2.3/8"))), expected);
        assert!(!of("10.0.0.0/8").is_outside_cluster_networks());
        assert!(of("10.1.0.0/16").is_outside_cluster_networks());
    }

    #[test]
    fn the_accounts_of_teams_are_confined_but_never_root() {
        let claims = [("root", true), ("www", true), ("other", false), ("shop", true)];
        let workload = workload(claims.map(|(user, is_of_team)| claim(user, is_of_team, false)).into());
        assert_eq!(team_users(&workload), ["2000000001-2100000000", "33"]);
    }

    #[test]
    fn teams_reach_the_metadata_of_the_cloud_only_if_the_agent_allows_it() {
        for allows_cloud_metadata in [false, true] {
            let settings = RuleSettings { allows_cloud_metadata, ..RuleSettings::default() };
            let script = script(&settings, &workload(Vec::new()));
            assert_eq!(script.contains("from_team goto metadata"), !allows_cloud_metadata, "{script}");
            assert!(script.contains("team_senders tcp sport 80 drop"), "{script}");
        }
    }
}
