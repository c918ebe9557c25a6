//! Writes the agent's nftables table. `table.nft` has the rules that are always the same, and explains the chains.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesarch_containers::network::{BRIDGE_PREFIX, TEAM_BRIDGE_PREFIX};
use mesarch_mesos_api::ports::{AgentAddresses, HostPort};
use mesarch_types::team::TEAM_USER_IDS;

use super::Claim;

/// The mark of the replies to connections with a client's address, and the number of their routing table.
pub(super) const MARK: u32 = 4257;

/// The settings of an agent that its rules depend on.
#[derive(Clone, Debug, Default)]
pub(crate) struct RuleSettings {
    /// Distinguishes the tables of several agents on one machine.
    pub(crate) owner: u64,
    pub(crate) addresses: AgentAddresses,
    pub(crate) allows_cloud_metadata: bool,
}

impl RuleSettings {
    pub(super) fn table_name(&self) -> String {
        format!("mesarch-{:016x}", self.owner)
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
        rules.push(("listeners", format!("meta skuid {users} goto team_listeners")));
    }
    for claim in &workload.claims {
        for port in &claim.ports {
            rules.extend(access_rules(port, claim.has_own_network, &settings.addresses));
            rules.extend(listener_rules(port, claim, workload));
        }
    }
    rules.extend(workload.published.iter().map(|port| ("taken_ports", format!("tcp sport {port} drop"))));
    let cluster = settings.addresses.cluster;
    rules.push(("team_listeners", format!("{} saddr {cluster} accept", family(cluster))));
    rules.push(("team_listeners", "drop".to_owned()));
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
        let verdict = if port.address.is_none() { "goto cluster_network" } else { "accept" };
        rules.push(("addresses", format!("{to_port} {} daddr {address} {verdict}", family(address))));
        rules.push(("addresses", format!("{to_port} reject")));
    }
    rules
}

/// Lets no other team accept connections at a port.
fn listener_rules(port: &HostPort, claim: &Claim, workload: &Workload) -> Vec<Rule> {
    if port.is_udp {
        return Vec::new();
    }
    let from_port = format!("tcp sport {}", port.number);
    let mut rules = vec![("taken_ports", format!("{from_port} drop"))];
    if let Some(owner) = workload.user_ids.get(&claim.user).filter(|_| !claim.has_own_network) {
        rules.push(("owners", format!("{from_port} meta skuid {owner} accept")));
    }
    if workload.claims.iter().any(|other| other.is_of_team && !other.has_own_network) {
        rules.push(("syn_cookies", format!("{from_port} drop")));
    }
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
        let internal = "addresses: tcp dport 31000 ip daddr 10.0.0.1 goto cluster_network";
        assert_eq!(of("", true), ["callers: tcp dport 31000 goto no_team", internal, closed]);
        assert_eq!(of("", false), ["callers: tcp dport 31000 goto no_team_container", internal, closed]);
        assert_eq!(of("::1", true), ["addresses: tcp dport 31000 ip6 daddr ::1 accept", closed]);
        assert!(of("0.0.0.0", true).is_empty());
    }

    #[test]
    fn only_the_user_of_an_instance_may_listen_on_its_port() {
        let of = |claim: Claim| lines(listener_rules(&PORT, &claim, &workload(vec![claim.clone()])));
        let taken = "taken_ports: tcp sport 31000 drop";
        let owner = "owners: tcp sport 31000 meta skuid 33 accept";
        assert_eq!(of(claim("www", true, false)), [taken, owner, "syn_cookies: tcp sport 31000 drop"]);
        assert_eq!(of(claim("www", false, false)), [taken, owner]);
        assert_eq!(of(claim("www", true, true)), [taken]);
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
            assert!(script.contains("taken_ports tcp sport 80 drop"), "{script}");
        }
    }
}
