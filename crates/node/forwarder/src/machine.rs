//! The network of this machine: its addresses and routes, and the programs that change its rules. The agent
//! uses them too.

use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{io::AsyncWriteExt, process::Command, time::timeout};

const FOLDERS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];
/// Maximum time for a run of a program.
const RUN_WITHIN: Duration = Duration::from_secs(10);

/// The file with the nameservers of the machine.
const RESOLV_CONF: &str = "/etc/resolv.conf";
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The C library ignores further nameservers.
pub(crate) const NAMESERVERS_MAX: usize = 3;

/// A program that needs root.
#[derive(Clone, Copy, Debug)]
pub struct Tool {
    name: &'static str,
    /// The reason why the program is unavailable, if it is not installed.
    if_missing: &'static str,
}

/// The program for packet rules.
pub const NFT: Tool = Tool { name: "nft", if_missing: "the program nft is missing; install nftables" };
/// The program for the one packet rule that `nft` cannot add on all kernels.
pub(crate) const IPTABLES: Tool = Tool { name: "iptables", if_missing: "the program iptables is missing" };
/// The program for routes.
pub const IP: Tool = Tool { name: "ip", if_missing: "the program ip is missing; install iproute2" };

/// Reason why a run of a [`Tool`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// Contains the result of [`Tool::unavailable`].
    #[error("{0}")]
    Unavailable(&'static str),
    /// The program has not ended in time.
    #[error("{0} does not answer")]
    Timeout(&'static str),
    /// The program has not started.
    #[error("cannot run {0}: {1}")]
    Spawn(&'static str, io::Error),
    /// Contains the first line of the error output, or else the exit status.
    #[error("{0}: {1}")]
    Failed(&'static str, String),
}

impl Tool {
    /// Returns the reason why this process cannot use the program, if it is known beforehand. Blocking.
    pub fn unavailable(self) -> Option<&'static str> {
        self.path().err()
    }

    fn path(self) -> Result<PathBuf, &'static str> {
        if !rustix::process::geteuid().is_root() {
            return Err("the agent does not run as root");
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&path).chain(FOLDERS.map(PathBuf::from));
        let mut programs = folders.filter(|folder| folder.is_absolute()).map(|folder| folder.join(self.name));
        programs.find(|program| Path::is_file(program)).ok_or(self.if_missing)
    }

    /// Runs the program with the words of `arguments`, and returns its output.
    ///
    /// # Errors
    /// See [`ToolError`].
    pub async fn run(self, arguments: &str, input: &str) -> Result<String, ToolError> {
        let mut command = Command::new(self.path().map_err(ToolError::Unavailable)?);
        command.args(arguments.split(' ')).env("LC_ALL", "C").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let ended = async {
            let mut child = command.spawn()?;
            if let Some(mut stdin) = child.stdin.take() {
                // The exit status shows why a program has not read its input.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        let output = timeout(RUN_WITHIN, ended).await.map_err(|_| ToolError::Timeout(self.name))?;
        let output = output.map_err(|error| ToolError::Spawn(self.name, error))?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr).lines().next().map(str::to_owned);
            return Err(ToolError::Failed(self.name, reason.unwrap_or_else(|| output.status.to_string())));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Runs commands of `nft` as one transaction, and returns their output.
///
/// # Errors
/// See [`ToolError`].
pub async fn nft(commands: &str) -> Result<String, ToolError> {
    NFT.run("--file -", &format!("{commands}\n")).await
}

/// Returns the address of this machine at which connections to the `advertised` one arrive. They differ
/// behind NAT.
pub fn own_ip(listen: IpAddr, advertised: IpAddr) -> IpAddr {
    // Connecting a UDP socket sends nothing.
    let routed = || {
        let socket = UdpSocket::bind((listen, 0))?;
        socket.connect((advertised, 1))?;
        socket.local_addr()
    };
    routed().map_or(advertised, |local| local.ip().to_canonical())
}

/// The destination of an IPv4 route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    /// The first address.
    pub address: Ipv4Addr,
    /// A more specific route has a larger mask.
    pub mask: u32,
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.mask.count_ones())
    }
}

impl Network {
    /// Parses a text such as `10.0.0.0/8`.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let host_bits = u32::MAX.checked_shr(prefix.parse().ok()?).unwrap_or(0);
        Some(Self { address: address.parse().ok()?, mask: !host_bits })
    }

    /// Returns true if the networks have an address in common.
    pub fn overlaps(self, other: Self) -> bool {
        (self.address.to_bits() ^ other.address.to_bits()) & self.mask & other.mask == 0
    }

    pub(crate) fn contains(self, address: Ipv4Addr) -> bool {
        self.overlaps(Self { address, mask: u32::MAX })
    }
}

/// The nameservers of the machine.
pub async fn nameservers() -> Vec<IpAddr> {
    parse_nameservers(&tokio::fs::read_to_string(RESOLV_CONF).await.unwrap_or_default())
}

/// The nameservers behind the stub of systemd-resolved, which Docker gives to containers in its place.
pub async fn nameservers_behind_stub() -> Vec<IpAddr> {
    parse_nameservers(&tokio::fs::read_to_string(SYSTEMD_RESOLV_CONF).await.unwrap_or_default())
}

fn parse_nameservers(text: &str) -> Vec<IpAddr> {
    let address = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    text.lines().filter_map(address).take(NAMESERVERS_MAX).collect()
}

/// The search domains of the machine.
pub async fn search_domains() -> Vec<String> {
    parse_search_domains(&tokio::fs::read_to_string(RESOLV_CONF).await.unwrap_or_default())
}

fn parse_search_domains(text: &str) -> Vec<String> {
    // As in the C library, only the last of these lines counts.
    let line = text.lines().rfind(|line| line.starts_with("search") || line.starts_with("domain"));
    line.unwrap_or_default().split_whitespace().skip(1).map(str::to_owned).collect()
}

/// The destinations in the main routing table.
pub async fn routes() -> Vec<Network> {
    parse_routes(&tokio::fs::read_to_string("/proc/net/route").await.unwrap_or_default())
}

fn parse_routes(table: &str) -> Vec<Network> {
    // The kernel prints the bytes of an address as a number in the order of this machine.
    let address = |word: &str| Some(Ipv4Addr::from(u32::from_str_radix(word, 16).ok()?.to_ne_bytes()));
    let route = |line: &str| {
        let words: Vec<_> = line.split_whitespace().collect();
        Some(Network { address: address(words.get(1)?)?, mask: address(words.get(7)?)?.to_bits() })
    };
    table.lines().filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_other_settings_are_no_nameservers() {
        let text = "#nameserver 10.0.0.1\nsearch 10.0.0.2\nnameserver\t127.0.0.53 # stub\nnameserver ::1\n";
        assert_eq!(parse_nameservers(text), ["127.0.0.53", "::1"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    }

    #[test]
    fn the_last_list_of_search_domains_counts() {
        assert_eq!(parse_search_domains("domain a\nsearch b\tc\n#search d\n"), ["b", "c"]);
    }

    #[test]
    fn a_route_has_the_byte_order_of_the_machine() {
        let address = u32::from_ne_bytes([10, 1, 0, 0]);
        let mask = u32::from_ne_bytes([255, 255, 0, 0]);
        let table = format!(
            "Iface\tDestination\neth0\t{address:08X}\t00000000\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0\n"
        );
        assert_eq!(
            parse_routes(&table),
            [Network { address: Ipv4Addr::new(10, 1, 0, 0), mask: 0xffff_0000 }]
        );
    }
}
