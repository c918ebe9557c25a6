//! Private network in which a master or an agent can be disconnected.
//!
//! Each node has its own network namespace with a link to a bridge. All other processes are on the bridge. A disabled
//! port of the bridge silently drops all packets, and connections stay open.
//!
//! The network belongs to this process and its children, and disappears with them. The machine's own network is not
//! affected.

use std::{net::Ipv4Addr, process::Command};

use anyhow::{Context, ensure};
use mesarch_testkit::Host;
use nix::sched::{CloneFlags, unshare};

/// Script that creates the network for `$1` nodes, with addresses from the range reserved for benchmarks. Forwarders use
/// its other half, 198.18.0.0/16. `ip` stores the names of namespaces below /run.
const MAKE: &str = "
mount --make-rprivate /
mount -t tmpfs none /run
ip link set lo up
ip link add br0 type bridge
ip addr add 198.19.0.254/24 dev br0
ip link set br0 up
for number in $(seq $1); do
    ip netns add m$number
    ip link add v$number type veth peer name eth0 netns m$number
    ip link set v$number master br0 up
    ip -n m$number link set lo up
    ip -n m$number addr add 198.19.0.$number/24 dev eth0
    ip -n m$number link set eth0 up
done";

/// Moves this process into a new private network. The process must not have other threads yet, because they would stay
/// outside.
///
/// # Errors
/// If the process does not have root rights, or `ip` is missing.
pub(crate) fn enter(nodes: usize) -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).context("a private network requires root")?;
    run(Command::new("sh").args(["-ec", MAKE, "sh", &nodes.to_string()]))
}

/// The network addresses of the nodes, and the commands that start processes there.
pub(crate) fn hosts(nodes: usize) -> Vec<Host> {
    let host = |number| Host {
        address: Ipv4Addr::new(198, 19, 0, number).into(),
        name: None,
        enter: ["ip", "netns", "exec", &format!("m{number}")].map(str::to_owned).to_vec(),
    };
    (1..).take(nodes).map(host).collect()
}

/// Connects or disconnects a node. Indexes start at zero.
pub(crate) fn link(node: usize, is_on: bool) -> anyhow::Result<()> {
    // State numbers of the kernel: 0 is disabled, 3 is forwarding.
    let port = format!("v{}", node + 1);
    let state = if is_on { "3" } else { "0" };
    run(Command::new("bridge").args(["link", "set", "dev", &port, "state", state]))
}

/// Runs a command, which reports its errors on standard error.
fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().to_owned();
    let status = command.status().with_context(|| format!("cannot run {}", program.display()))?;
    ensure!(status.success(), "cannot set up the private network: {} ended with {status}", program.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_its_own_address_and_namespace() {
        let hosts = hosts(2);
        assert_eq!(hosts.len(), 2);
        assert_eq!(hosts[1].address, Ipv4Addr::new(198, 19, 0, 2));
        assert_eq!(hosts[1].enter.join(" "), "ip netns exec m2");
    }
}
