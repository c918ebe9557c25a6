//! The nftables rule that leads the addresses of names to the forwarder.
//!
//! The table `mesarch_N` claims 198.18.N.0/24, and the name of its chain identifies the agent. A restarted forwarder thus finds
//! the subnet that running containers have in their `/etc/hosts`.

use std::net::Ipv4Addr;

use crate::machine::{Network, ToolError, nft, routes};

const TABLE_PREFIX: &str = "mesarch_";

/// Reason why the rule cannot be installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("other agents on this machine use all of 198.18.0.0/16")]
    NoFreeSubnet,
    #[error(transparent)]
    Nft(#[from] ToolError),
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

/// Chooses a subnet that no other agent has, from `preferred` on. Containers cannot reach a network that overlaps it, so the
/// more specific a route is, the more it counts against the subnets that it overlaps.
fn free_subnet(preferred: u8, taken: &[u8], routes: &[Network]) -> Option<u8> {
    let free =
        (0..=u8::MAX).map(|offset| preferred.wrapping_add(offset)).filter(|subnet| !taken.contains(subnet));
    free.min_by_key(|subnet| {
        let own = Network { address: Ipv4Addr::new(198, 18, *subnet, 0), mask: u32::MAX << 8 };
        routes.iter().filter(|route| route.overlaps(own)).map(|route| route.mask).max()
    })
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
    async fn subnets(&self) -> Result<(Vec<u8>, Option<u8>), ToolError> {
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

    /// Adds or replaces the rule, closes `port` for all other connections, and returns the subnet.
    /// Fails if another agent takes the same subnet at the same time.
    pub(crate) async fn install(&mut self, port: u16) -> Result<u8, InstallError> {
        let (taken, own) = self.subnets().await?;
        let free = free_subnet(self.subnet, &taken, &routes().await);
        let subnet = own.or(free).ok_or(InstallError::NoFreeSubnet)?;
        let table = format!("ip {TABLE_PREFIX}{subnet}");
        let chain = &self.chain;
        let claim = if own.is_some() { "flush" } else { "create" };
        nft(&format!(
            "{claim} table {table}; add chain {table} {chain} {{ type nat hook prerouting priority -110; }}; \
             add rule {table} {chain} ip daddr 198.18.{subnet}.0/24 meta l4proto tcp counter redirect to :{port}; \
             add chain {table} input {{ type filter hook input priority 0; }}; \
             add rule {table} input tcp dport {port} ct state new ct status & dnat == 0 reject"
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
    pub(crate) async fn remove(&self) -> Result<(), ToolError> {
        let (_, Some(subnet)) = self.subnets().await? else { return Ok(()) };
        nft(&format!("delete table ip {TABLE_PREFIX}{subnet}")).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subnet_avoids_other_agents_and_the_networks_of_the_machine() {
        let route = |third, bits: u32| Network {
            address: Ipv4Addr::new(198, 18, third, 0),
            mask: u32::MAX << (32 - bits),
        };
        assert_eq!(free_subnet(4, &[4], &[]), Some(5));
        assert_eq!(free_subnet(4, &[], &[route(4, 23), route(6, 30)]), Some(7));
        assert_eq!(free_subnet(4, &[], &[route(0, 15), route(4, 24)]), Some(5));
    }
}
