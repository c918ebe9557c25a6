//! A private network with a namespace for each node.
//!
//! Call [`enter`], then [`create_bridged`] or [`create_with_devices`], and give [`hosts`] to the cluster.
//! Nodes are numbered from zero. The caller reaches them from the address [`CLIENTS`]. A test without
//! separate nodes needs only [`enter_loopback_only`].
//!
//! The network needs no cleanup: it disappears with its last process. The machine's own network is never
//! changed.

use std::net::Ipv4Addr;

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, unshare};
use rustix::process::Pid;

use super::run_command;
use crate::Host;

/// Prefix of all addresses, from the range that is reserved for network tests. Forwarders use its other half,
/// 198.18.0.0/16.
const NET: [u8; 3] = [198, 19, 0];
/// Maximum number of nodes. Creating a larger network fails.
const NODES_MAX: usize = 253;
/// Address of the processes that run on no node.
pub const CLIENTS: Ipv4Addr = Ipv4Addr::new(NET[0], NET[1], NET[2], 254);

/// Moves the calling thread into a network that has only a loopback device. Mounts are not affected.
///
/// Threads and processes that the thread starts later inherit the network. Existing threads stay outside, so
/// call this function before starting an async runtime.
///
/// # Errors
/// The process is not root, or `ip` is missing.
pub fn enter_loopback_only() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace, which requires root")?;
    ip("link set lo up\n")
}

/// Same as [`enter_loopback_only`], but also gives the thread private mounts and an empty `/run`, where `ip`
/// stores the namespaces of nodes.
///
/// # Errors
/// The process is not root, or `ip` is missing. The thread may then have left the machine's network, so a
/// caller with a fallback must try this function in another thread first.
pub fn enter() -> anyhow::Result<()> {
    enter_loopback_only()?;

    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    run_command(&["mount", "--make-rprivate", "/"], "")?;
    run_command(&["mount", "-t", "tmpfs", "none", "/run"], "")?;
    Ok(())
}

/// Creates nodes that a bridge connects. [`enter`] must have succeeded before.
///
/// # Errors
/// There are too many nodes, or an `ip` command failed.
pub fn create_bridged(nodes: usize) -> anyhow::Result<()> {
    ip("link add br0 type bridge\n")?;
    create(nodes, "br0", |node| {
        let port = bridge_port(node);
        let namespace = namespace(node);
        format!("link add {port} type veth peer name eth0 netns {namespace}\nlink set {port} master br0 up\n")
    })
}

/// Creates a node for each of the existing `node_devices`, such as TUN devices. The caller carries the
/// packets between the devices. [`enter`] must have succeeded before.
///
/// # Errors
/// There are too many nodes, or an `ip` command failed.
pub fn create_with_devices(node_devices: &[String], clients_device: &str) -> anyhow::Result<()> {
    create(node_devices.len(), clients_device, |node| {
        format!("link set {} netns {} name eth0\n", node_devices[node], namespace(node))
    })
}

/// Creates the namespaces and assigns all addresses. `add_eth0` returns the `ip` commands that give a node
/// its device.
fn create(nodes: usize, clients_device: &str, add_eth0: impl Fn(usize) -> String) -> anyhow::Result<()> {
    ensure!(nodes <= NODES_MAX, "cannot create a network of {nodes} nodes: the limit is {NODES_MAX}");
    ip(&format!("addr add {CLIENTS}/24 dev {clients_device}\nlink set {clients_device} up\n"))?;

    for node in 0..nodes {
        let namespace = namespace(node);
        ip(&format!("netns add {namespace}\n{}", add_eth0(node)))?;

        let batch = format!("link set lo up\naddr add {}/24 dev eth0\nlink set eth0 up\n", address(node));
        run_command(&["ip", "-n", &namespace, "-batch", "-"], &batch)?;
    }
    Ok(())
}

/// Returns the nodes' addresses, and the commands that start a process on each node.
pub fn hosts(nodes: usize) -> Vec<Host> {
    (0..nodes).map(host).collect()
}

fn host(node: usize) -> Host {
    let enter = ["ip", "netns", "exec", &namespace(node)].map(str::to_owned).to_vec();
    Host { address: address(node).into(), name: None, enter }
}

/// Returns the address of a node.
///
/// # Panics
/// The node's number does not fit into the last byte of an address.
pub fn address(node: usize) -> Ipv4Addr {
    let host = u8::try_from(node + 1).expect("a network has at most NODES_MAX nodes");
    Ipv4Addr::new(NET[0], NET[1], NET[2], host)
}

/// Connects a node to the bridge, or disconnects it from all nodes and clients. The packets of a disconnected
/// node are dropped silently, so its connections stay open.
pub fn set_connected(node: usize, is_connected: bool) -> anyhow::Result<()> {
    // State numbers of the kernel: 0 is disabled, 3 is forwarding.
    let state = if is_connected { "3" } else { "0" };
    run_command(&["bridge", "link", "set", "dev", &bridge_port(node), "state", state], "").map(drop)
}

/// Returns the processes in a node's namespace.
pub fn processes(node: usize) -> anyhow::Result<Vec<Pid>> {
    let listed = run_command(&["ip", "netns", "pids", &namespace(node)], "")?;
    Ok(listed.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect())
}

/// Runs a command in a node's namespace, see [`run_command`].
pub fn inside(node: usize, words: &[&str], input: &str) -> anyhow::Result<String> {
    run_command(&[&["ip", "netns", "exec", &namespace(node)], words].concat(), input)
}

pub(super) fn namespace(node: usize) -> String {
    format!("n{node}")
}

fn bridge_port(node: usize) -> String {
    format!("v{node}")
}

/// Runs one `ip` command for each line.
fn ip(batch: &str) -> anyhow::Result<()> {
    run_command(&["ip", "-batch", "-"], batch).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_its_own_address_and_namespace() {
        let hosts = hosts(2);
        assert_eq!(hosts.len(), 2);
        assert_eq!(hosts[1].address, Ipv4Addr::new(198, 19, 0, 2));
        assert_eq!(hosts[1].enter.join(" "), "ip netns exec n1");
    }
}
