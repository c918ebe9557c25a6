//! Firewalls of single nodes, which drop or reject some of the packets that arrive.

use std::collections::BTreeSet;

use mesarch_testkit::lab::network::{CLIENTS, address, inside};

use crate::cluster::network::counted;

/// Port on which the masters of a private network listen for each other.
const RAFT_PORT: u16 = 5052;
/// Length of the longest packet that is not large, in bytes. A heartbeat is shorter, and most other messages
/// are longer.
const SMALL_MAX: u16 = 256;

/// Treatment of a blocked packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Action {
    /// The packet is lost silently
    Drop,
    /// The sender gets a TCP reset, as from a port on which no process listens
    Reject,
}

/// Sender of a packet. Node numbers count the masters first, then the agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Node(usize),
    Clients,
}

/// The TCP packets that a rule blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packets {
    All,
    /// Packets of the sender's connections to the Raft port. Connections in the other direction work.
    ToRaftPort,
    /// Packets above [`SMALL_MAX`], as on a path with a wrong MTU.
    Large,
    /// Packets that open a connection, as with a full table of connections. Open connections work.
    Syn,
}

/// A rule in the firewall of the node `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FirewallRule {
    pub(crate) from: Source,
    pub(crate) to: usize,
    pub(crate) packets: Packets,
    pub(crate) action: Action,
}

impl FirewallRule {
    fn text(&self) -> String {
        let from = match self.from {
            Source::Node(node) => address(node),
            Source::Clients => CLIENTS,
        };
        let packets = match self.packets {
            Packets::All => "meta l4proto tcp".to_owned(),
            Packets::ToRaftPort => format!("tcp dport {RAFT_PORT}"),
            Packets::Large => format!("meta l4proto tcp ip length > {SMALL_MAX}"),
            Packets::Syn => "tcp flags & (syn | ack) == syn".to_owned(),
        };
        let action = match self.action {
            Action::Drop => "drop",
            Action::Reject => "reject with tcp reset",
        };
        format!("ip saddr {from} {packets} counter {action}\n")
    }
}

/// The nodes that have rules.
pub(crate) struct Firewalls(BTreeSet<usize>);

impl Firewalls {
    /// Adds the rules to the nodes of the run's private network.
    pub(crate) fn install(rules: &[FirewallRule]) -> anyhow::Result<Self> {
        let nodes: BTreeSet<usize> = rules.iter().map(|rule| rule.to).collect();
        for node in &nodes {
            let rules: String =
                rules.iter().filter(|rule| rule.to == *node).map(FirewallRule::text).collect();
            let chain =
                format!("chain input {{ type filter hook input priority 0; policy accept;\n{rules}}}");
            inside(*node, &["nft", "-f", "-"], &format!("table ip firewall {{\n{chain}\n}}\n"))?;
        }

        Ok(Self(nodes))
    }

    /// Removes all rules. Returns the number of packets that they blocked.
    pub(crate) fn remove(self) -> anyhow::Result<u64> {
        let mut blocked = 0;
        for node in self.0 {
            blocked += counted(&inside(node, &["nft", "list", "table", "ip", "firewall"], "")?);
            inside(node, &["nft", "delete", "table", "ip", "firewall"], "")?;
        }
        Ok(blocked)
    }
}
