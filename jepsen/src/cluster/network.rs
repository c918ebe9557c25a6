//! A private network for one run: a namespace for each node, and a bridge between them.
//!
//! The run itself continues in its own network and mount namespaces, see [`enter`]. The bridge and the
//! namespaces of the nodes exist only there. They disappear with the last process of the run, and the
//! machine's own network is never changed.
//!
//! A partition drops packets silently between nodes. Clients are on the bridge, so it does not affect them. A
//! [`PacketProxy`] can replace the bridge. Such a network cannot be partitioned, but delays, duplicates and
//! reorders packets. The nodes' own firewalls (`firewall.rs`) work in both networks.

use std::{
    fmt::Write as _,
    io::{ErrorKind, Write as _},
    net::Ipv4Addr,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};
use mesarch_testkit::Host;
use rustix::process::Pid;

use crate::cluster::packet_proxy::{Endpoint, PacketProxy};

/// Environment variable that marks the process inside the private network.
const INSIDE: &str = "MESARCH_JEPSEN_NETWORK";
/// Arguments with which `unshare` creates separate network and mount namespaces.
const UNSHARE: [&str; 4] = ["--net", "--mount", "--propagation", "private"];
/// Shell command that tries everything that a private network needs.
const PROBE: &str = "mount -t tmpfs none /run && ip link add br0 type bridge && ip netns add probe \
    && ip link add v0 type veth peer name eth0 netns probe && nft add table bridge cut";
/// Shell command that mounts a private `/run` and then becomes the program of the run.
const EXEC_SCRIPT: &str = "mount -t tmpfs none /run && exec \"$0\" \"$@\"";
/// Prefix of all addresses, from the range that is reserved for network tests. Forwarders use its other half,
/// 198.18.0.0/16.
const NET: [u8; 3] = [198, 19, 0];
/// Address of the clients, on the bridge or on the clients' TUN device.
pub(crate) const CLIENTS: Ipv4Addr = Ipv4Addr::new(NET[0], NET[1], NET[2], 254);

/// Restarts the program in a private network. Returns `Ok` if the program already runs in one.
///
/// # Errors
/// Namespaces, `ip` or `nft` are missing or not permitted.
pub(crate) fn enter() -> anyhow::Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }

    let probe = Command::new("unshare").args(UNSHARE).args(["sh", "-c", PROBE]).output();
    let probe = probe.context("cannot run unshare")?;
    ensure!(probe.status.success(), "{}", String::from_utf8_lossy(&probe.stderr).trim());

    let program = std::env::current_exe().context("cannot find the running program's own file")?;
    let error = Command::new("unshare")
        .args(UNSHARE)
        .args(["sh", "-c", EXEC_SCRIPT])
        .arg(program)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    Err(error).context("cannot run unshare")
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
        run_command(&["ip", "-batch", "-"], "link add br0 type bridge\n")?;
        let wire = |node| {
            format!(
                "link add v{node} type veth peer name eth0 netns n{node}\nlink set v{node} master br0 up\n"
            )
        };
        link(nodes, "br0", wire)?;
        Ok(Self { nodes, forwarder: None })
    }

    /// Creates a network in which a [`PacketProxy`] carries the packets. [`enter`] must have succeeded
    /// before.
    ///
    /// # Errors
    /// An `ip` command failed, or there are no TUN devices.
    pub(crate) fn proxied(nodes: usize) -> anyhow::Result<Self> {
        let of_nodes = (0..nodes).map(|node| Endpoint::open(&format!("t{node}"), address(node)));
        let ends = of_nodes.chain([Endpoint::open("clients", CLIENTS)]).collect::<Result<_, _>>();
        let ends = ends.context("there are no TUN devices")?;
        link(nodes, "clients", |node| format!("link set t{node} netns n{node} name eth0\n"))?;
        Ok(Self { nodes, forwarder: Some(PacketProxy::start(ends)) })
    }

    /// The nodes' addresses, and the commands that start a process in each node's namespace.
    pub(crate) fn hosts(&self) -> Vec<Host> {
        let enter = |node| ["ip", "netns", "exec"].map(str::to_owned).into_iter().chain([name(node)]);
        let host = |node| Host { address: address(node).into(), name: None, enter: enter(node).collect() };
        (0..self.nodes).map(host).collect()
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

/// Assigns addresses to the clients' device and to the nodes. `wire` returns the `ip` commands that create a
/// node's `eth0`.
fn link(nodes: usize, clients: &str, wire: impl Fn(usize) -> String) -> anyhow::Result<()> {
    let mut batch = format!("link set lo up\naddr add {CLIENTS}/24 dev {clients}\nlink set {clients} up\n");
    for node in 0..nodes {
        batch += &format!("netns add n{node}\n{}", wire(node));
    }
    run_command(&["ip", "-batch", "-"], &batch)?;

    for node in 0..nodes {
        let batch = format!("link set lo up\naddr add {}/24 dev eth0\nlink set eth0 up\n", address(node));
        run_command(&["ip", "-n", &name(node), "-batch", "-"], &batch)?;
    }
    Ok(())
}

/// Name of a node's namespace.
pub(crate) fn name(node: usize) -> String {
    format!("n{node}")
}

/// Returns the processes in a node's namespace.
pub(crate) fn processes(node: usize) -> anyhow::Result<Vec<Pid>> {
    let listed = run_command(&["ip", "netns", "pids", &name(node)], "")?;
    Ok(listed.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect())
}

/// Runs a command in a node's namespace, see [`run_command`].
pub(crate) fn inside(node: usize, words: &[&str], input: &str) -> anyhow::Result<String> {
    run_command(&[&["ip", "netns", "exec", &name(node)], words].concat(), input)
}

pub(crate) fn address(node: usize) -> Ipv4Addr {
    let host = u8::try_from(node + 1).expect("the command line allows 29 nodes");
    Ipv4Addr::new(NET[0], NET[1], NET[2], host)
}

/// Sum of all `counter packets N` in the output of `nft list`.
pub(crate) fn counted(listed: &str) -> u64 {
    let counts = listed.split("counter packets ").skip(1);
    counts.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum()
}

/// Runs a command with this standard input and returns its standard output.
fn run_command(words: &[&str], input: &str) -> anyhow::Result<String> {
    let [program, arguments @ ..] = words else { anyhow::bail!("no command") };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;

    if let Some(mut stdin) = child.stdin.take() {
        match stdin.write_all(input.as_bytes()) {
            // The command closed its input early; its exit status says why.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error.into()),
            _ => {}
        }
    }

    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}", words.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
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
