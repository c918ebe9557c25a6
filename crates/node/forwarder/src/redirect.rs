//! The nftables rule that leads the addresses of names to the forwarder.
//!
//! The table `mesarch_N` claims 198.18.N.0/24, and the name of its chain identifies the agent. A restarted forwarder thus finds
//! the subnet that running containers have in their `/etc/hosts`.

use std::{
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{process::Command, time::timeout};

const FOLDERS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];
/// Maximum time for a run of `nft`.
const NFT_WITHIN: Duration = Duration::from_secs(10);
const TABLE_PREFIX: &str = "mesarch_";

/// Reason why a run of `nft` has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NftError {
    #[error("{0}")]
    Unavailable(&'static str),
    #[error("nft does not answer")]
    Timeout,
    #[error("cannot run nft: {0}")]
    Spawn(io::Error),
    /// Contains the first line of the error output, or else the exit status.
    #[error("nft: {0}")]
    Failed(String),
}

/// Reason why the rule cannot be installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("other agents on this machine use all of 198.18.0.0/16")]
    NoFreeSubnet,
    #[error(transparent)]
    Nft(#[from] NftError),
}

/// The address of the name at this position in a container's list.
pub(crate) fn address(subnet: u8, position: usize) -> Option<Ipv4Addr> {
    Some(Ipv4Addr::new(198, 18, subnet, u8::try_from(position + 1).ok()?))
}

/// The inverse of [`address`].
pub(crate) fn position(address: Ipv4Addr) -> Option<usize> {
    match address.octets() {
        [198, 18, _, last] => usize::from(last).checked_sub(1),
        _ => None,
    }
}

/// Returns the reason why this process cannot give containers names, if it is known beforehand. Blocking.
pub fn names_unavailable() -> Option<&'static str> {
    program().err()
}

fn program() -> Result<PathBuf, &'static str> {
    if !rustix::process::geteuid().is_root() {
        return Err("the agent does not run as root");
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(FOLDERS.map(PathBuf::from));
    let mut programs = folders.filter(|folder| folder.is_absolute()).map(|folder| folder.join("nft"));
    programs.find(|program| Path::is_file(program)).ok_or("the program nft is missing; install nftables")
}

/// Runs commands as one transaction, and returns their output.
async fn nft(commands: &str) -> Result<String, NftError> {
    let mut command = Command::new(program().map_err(NftError::Unavailable)?);
    command.arg(commands).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(NFT_WITHIN, command.output()).await.map_err(|_| NftError::Timeout)?;
    let output = output.map_err(NftError::Spawn)?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr).lines().next().map(str::to_owned);
        return Err(NftError::Failed(reason.unwrap_or_else(|| output.status.to_string())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The rule of one agent.
pub(crate) struct Redirect {
    chain: String,
    /// The subnet that the agent has, or else prefers.
    subnet: u8,
}

impl Redirect {
    pub(crate) fn new(owner: u64) -> Self {
        Self { chain: format!("agent_{owner:016x}"), subnet: owner as u8 }
    }

    /// Returns the subnets of all agents on this machine, and that of this one.
    async fn subnets(&self) -> Result<(Vec<u8>, Option<u8>), NftError> {
        let chains = nft("list chains ip").await?;
        let mut all = Vec::new();
        let mut own = None;
        let mut table = None;
        for line in chains.lines() {
            match Vec::from_iter(line.split_whitespace())[..] {
                ["table", _, name, ..] => {
                    table = name.strip_prefix(TABLE_PREFIX).and_then(|number| number.parse().ok());
                    all.extend(table);
                }
                ["chain", name, ..] if name == self.chain => own = table,
                _ => {}
            }
        }
        Ok((all, own))
    }

    /// Adds or replaces the rule, and returns its subnet. Fails if another agent takes the same subnet at the same time.
    pub(crate) async fn install(&mut self, port: u16) -> Result<u8, InstallError> {
        let (taken, own) = self.subnets().await?;
        let free =
            (0..=u8::MAX).map(|offset| self.subnet.wrapping_add(offset)).find(|it| !taken.contains(it));
        let subnet = own.or(free).ok_or(InstallError::NoFreeSubnet)?;
        let table = format!("ip {TABLE_PREFIX}{subnet}");
        let chain = &self.chain;
        let claim = if own.is_some() { "flush" } else { "create" };
        nft(&format!(
            "{claim} table {table}; add chain {table} {chain} {{ type nat hook prerouting priority -110; }}; \
             add rule {table} {chain} ip daddr 198.18.{subnet}.0/24 meta l4proto tcp counter redirect to :{port}"
        ))
        .await?;
        self.subnet = subnet;
        Ok(subnet)
    }

    /// Returns the number of connections that the rule has redirected, or `None` if it is gone. A firewall that reloads its
    /// settings may delete all rules.
    pub(crate) async fn count(&self) -> Option<u64> {
        let rules = nft(&format!("list chain ip {TABLE_PREFIX}{} {}", self.subnet, self.chain)).await.ok()?;
        rules.split_once("counter packets ")?.1.split(' ').next()?.parse().ok()
    }

    /// Removes the rule, also one that a crashed forwarder has left.
    pub(crate) async fn remove(&self) -> Result<(), NftError> {
        let (_, Some(subnet)) = self.subnets().await? else { return Ok(()) };
        nft(&format!("delete table ip {TABLE_PREFIX}{subnet}")).await.map(drop)
    }
}
