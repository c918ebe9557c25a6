//! Faults in the private network of a run. [`mesarch_testkit::lab::network`] builds the network.
//!
//! A partition drops packets silently between nodes. Clients are on the bridge, so it does not affect them. A
//! [`PacketProxy`] can replace the bridge. Such a network cannot be partitioned, but delays, duplicates and
//! reorders packets. The nodes' own firewalls (`firewall.rs`) work in both networks.

use std::fmt::Write as _;

use anyhow::{Context, anyhow};
use mesarch_testkit::{
    Host,
    lab::{
        network::{self, CLIENTS, address, inside},
        run_command,
    },
};

use crate::cluster::packet_proxy::{Endpoint, PacketProxy};

/// Moves the run into a private network. The process must not have other threads yet.
///
/// # Errors
/// Namespaces, `ip` or `nft` are missing or not permitted.
pub(crate) fn enter() -> anyhow::Result<()> {
    // The probe has its own thread, so that the run can still use the machine's loopback after a failure.
    std::thread::spawn(probe).join().map_err(|_| anyhow!("the network probe panicked"))??;
    network::enter()
}

/// Tries everything that a private network needs.
fn probe() -> anyhow::Result<()> {
    network::enter()?;
    network::create_bridged(1)?;
    run_command(&["nft", "add", "table", "bridge", "cut"], "").map(drop)
}

/// Rule for dropping packets between nodes. Node numbers count the masters first, then the agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Drops all packets from the first node to the second one.
    OneWay(usize, usize),
    /// Drops this percentage of all packets between nodes, at random.
    Some(u8),
}

impl Rule {
    /// Drops all packets between the two groups of nodes, in both directions.
    pub(crate) fn between(these: &[usize], those: &[usize]) -> Vec<Self> {
        let pairs = these.iter().flat_map(|this| those.iter().map(move |that| (*this, *that)));
        pairs.flat_map(|(this, that)| [Self::OneWay(this, that), Self::OneWay(that, this)]).collect()
    }

    fn rule(self) -> String {
        match self {
            Self::OneWay(from, to) => {
                format!("ip saddr {} ip daddr {} counter drop", address(from), address(to))
            }
            Self::Some(percent) => {
                format!("ip saddr != 0.0.0.0 numgen random mod 100 < {percent} counter drop")
            }
        }
    }
}

/// The private network of a run. The network disappears with the run's process.
pub(crate) struct Network {
    nodes: usize,
    /// Forwards the packets if there is no bridge.
    pub(crate) forwarder: Option<PacketProxy>,
}

impl Network {
    /// Creates a network with a bridge. [`enter`] must have succeeded before.
    ///
    /// # Errors
    /// An `ip` command failed.
    pub(crate) fn bridged(nodes: usize) -> anyhow::Result<Self> {
        network::create_bridged(nodes)?;
        Ok(Self { nodes, forwarder: None })
    }

    /// Creates a network in which a [`PacketProxy`] carries the packets. [`enter`] must have succeeded
    /// before.
    ///
    /// # Errors
    /// An `ip` command failed, or there are no TUN devices.
    pub(crate) fn proxied(nodes: usize) -> anyhow::Result<Self> {
        let devices: Vec<String> = (0..nodes).map(|node| format!("t{node}")).collect();
        let of_nodes = devices.iter().enumerate().map(|(node, device)| Endpoint::open(device, address(node)));
        let ends = of_nodes.chain([Endpoint::open("clients", CLIENTS)]).collect::<Result<_, _>>();
        let ends = ends.context("there are no TUN devices")?;

        network::create_with_devices(&devices, "clients")?;
        Ok(Self { nodes, forwarder: Some(PacketProxy::start(ends)) })
    }

    /// The nodes' addresses, and the commands that start a process in each node's namespace.
    pub(crate) fn hosts(&self) -> Vec<Host> {
        network::hosts(self.nodes)
    }

    /// Applies these rules at once and removes all earlier ones.
    pub(crate) fn cut(&self, drops: &[Rule]) -> anyhow::Result<()> {
        let mut text = String::from("table bridge cut {}\ndelete table bridge cut\ntable bridge cut {\n");
        text.push_str("chain forward { type filter hook forward priority 0; policy accept;\n");
        for rule in drops {
            writeln!(text, "{}", rule.rule())?;
        }
        text.push_str("}\n}\n");

        run_command(&["nft", "-f", "-"], &text).map(|_| ())
    }

    /// Number of packets dropped since the last call of [`cut`](Self::cut).
    pub(crate) fn dropped(&self) -> anyhow::Result<u64> {
        Ok(counted(&run_command(&["nft", "list", "table", "bridge", "cut"], "")?))
    }

    /// Removes all rules. Returns the number of packets dropped since the last call of [`cut`](Self::cut).
    pub(crate) fn heal(&self) -> anyhow::Result<u64> {
        let dropped = self.dropped()?;
        run_command(&["nft", "delete", "table", "bridge", "cut"], "")?;
        Ok(dropped)
    }
}

/// Rejected connections: peers receive a reset, as from a firewall that rejects or a host whose process has
/// ended.
impl Network {
    /// Resets all connections between this node and the others from now on.
    pub(crate) fn refuse(&self, node: usize) -> anyhow::Result<()> {
        let others = (0..self.nodes).filter(|other| *other != node).map(|other| address(other).to_string());
        let others = others.collect::<Vec<_>>().join(", ");
        // A reset must not be answered by another reset.
        let rule = "tcp flags & rst == 0 counter reject with tcp reset";
        let text = format!(
            "table ip refuse {{\n\
             chain input {{ type filter hook input priority 0; policy accept;\nip saddr {{ {others} }} {rule}\n}}\n\
             chain output {{ type filter hook output priority 0; policy accept;\nip daddr {{ {others} }} {rule}\n}}\n\
             }}\n"
        );
        inside(node, &["nft", "-f", "-"], &text).map(drop)
    }

    /// Accepts connections to this node again. Returns the number of rejected packets.
    pub(crate) fn accept(&self, node: usize) -> anyhow::Result<u64> {
        let refused = counted(&inside(node, &["nft", "list", "table", "ip", "refuse"], "")?);
        inside(node, &["nft", "delete", "table", "ip", "refuse"], "")?;
        Ok(refused)
    }
}

/// Sum of all `counter packets N` in the output of `nft list`.
pub(crate) fn counted(listed: &str) -> u64 {
    let counts = listed.split("counter packets ").skip(1);
    counts.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_drops_packets_in_both_directions() {
        assert_eq!(Rule::between(&[0], &[2]), [Rule::OneWay(0, 2), Rule::OneWay(2, 0)]);
        assert_eq!(Rule::between(&[0, 1], &[2, 3]).len(), 8);
        assert_eq!(Rule::OneWay(0, 2).rule(), "ip saddr 198.19.0.1 ip daddr 198.19.0.3 counter drop");
    }

    #[test]
    fn dropped_packets_are_summed_over_all_rules() {
        let listed = "table bridge cut {\n chain forward {\n ip saddr a counter packets 12 bytes 720 drop\n \
            ip saddr b counter packets 3 bytes 180 drop\n } }";
        assert_eq!(counted(listed), 15);
        assert_eq!(counted("table bridge cut { }"), 0);
    }
}
