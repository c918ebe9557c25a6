//! The packet rules that lead the addresses of names to the forwarder.
//!
//! The nftables table `mesarch_N` claims a block of addresses, and the name of its chain identifies the
//! agent. A restarted forwarder thus finds the block that running containers use.
//!
//! The forwarder knows a container only by its address, and acts on its first packet. So the block takes
//! packets only from the bridge to which their source belongs.

use std::net::Ipv4Addr;

use crate::machine::{IPTABLES, Network, ToolError, nft, routes};

/// The prefix length of a block. The range of an agent must have at least this size.
pub const BLOCK_PREFIX: u8 = 22;
const HOST_BITS: u8 = 32 - BLOCK_PREFIX;
/// The offsets of the resolver and of the first destination within a block.
const RESOLVER: u32 = 1;
const FIRST_DESTINATION: u32 = 2;
/// Maximum number of destinations of a container.
pub(crate) const DESTINATIONS_MAX: usize = (1 << HOST_BITS) - FIRST_DESTINATION as usize;
/// The mark of a SYN that gets a reset.
pub(crate) const REFUSED_MARK: u32 = 4250;
/// Maximum number of DNS queries of one container in a second. Further ones are dropped, so that they cannot
/// fill the socket.
const QUERIES_PER_SECOND_MAX: u32 = 2000;
const TABLE_PREFIX: &str = "mesarch_";

/// Reason why the rule cannot be installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("other agents on this machine use all of --name-network")]
    NoFreeBlock,
    #[error(transparent)]
    Nft(#[from] ToolError),
}

/// The addresses of one agent, as the bits that they have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VirtualIpBlock(pub(crate) u32);

impl VirtualIpBlock {
    fn at(self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits((self.0 << HOST_BITS) + offset)
    }

    pub(crate) fn network(self) -> Network {
        Network { address: self.at(0), mask: u32::MAX << HOST_BITS }
    }

    fn cidr(self) -> String {
        self.network().to_string()
    }

    pub(crate) fn contains(self, address: Ipv4Addr) -> bool {
        address.to_bits() >> HOST_BITS == self.0
    }

    /// The address at which containers send their DNS queries.
    pub(crate) fn resolver(self) -> Ipv4Addr {
        self.at(RESOLVER)
    }

    /// The address of the destination at this position in a container's list.
    pub(crate) fn address(self, position: usize) -> Ipv4Addr {
        self.at(FIRST_DESTINATION + position as u32)
    }

    /// The number of the netfilter queue. Other programs use low numbers.
    pub(crate) fn queue(self) -> u16 {
        self.0 as u16 | 0x8000
    }

    /// Changes or checks the rule that sends each SYN to the queue. Without a forwarder, the rule does
    /// nothing.
    ///
    /// Some kernels that run Docker have the queue only for `iptables`.
    async fn queue_rule(self, action: &str) -> Result<String, ToolError> {
        let arguments = format!(
            "--wait --table mangle {action} PREROUTING --destination {} --protocol tcp --syn \
             --jump NFQUEUE --queue-num {} --queue-bypass",
            self.cidr(),
            self.queue()
        );
        IPTABLES.run(&arguments, "").await
    }

    /// Adds the rule for the queue, unless it exists.
    pub(crate) async fn ensure_queue_rule(self) -> Result<(), ToolError> {
        match self.queue_rule("--check").await {
            Err(ToolError::Failed(..)) => self.queue_rule("--append").await.map(drop),
            checked => checked.map(drop),
        }
    }
}

/// The inverse of [`VirtualIpBlock::address`]. Returns `None` for the resolver.
pub(crate) fn position(address: Ipv4Addr) -> Option<usize> {
    let offset = address.to_bits() % (1 << HOST_BITS);
    offset.checked_sub(FIRST_DESTINATION).map(|position| position as usize)
}

/// Chooses a block of `range` that no other agent has, from `preferred` on. Containers cannot reach a network
/// that overlaps it, so the more specific a route is, the more it counts against the blocks that it overlaps.
fn free_block(
    range: Network,
    preferred: VirtualIpBlock,
    taken: &[VirtualIpBlock],
    routes: &[Network],
) -> Option<VirtualIpBlock> {
    let first = (range.address.to_bits() & range.mask) >> HOST_BITS;
    let last_offset = !range.mask >> HOST_BITS;
    let blocks = (0..=last_offset)
        .map(|offset| VirtualIpBlock(first + (preferred.0.wrapping_add(offset) & last_offset)));
    blocks.filter(|block| !taken.contains(block)).min_by_key(|block| {
        let own = block.network();
        routes.iter().filter(|route| route.overlaps(own)).map(|route| route.mask).max()
    })
}

/// The ports on which the forwarder serves containers.
#[derive(Clone, Copy)]
pub(crate) struct Ports {
    pub(crate) tcp: u16,
    pub(crate) udp: u16,
}

/// The rules of one agent.
pub(crate) struct Redirect {
    chain: String,
    /// The block that the agent has, or else prefers.
    block: VirtualIpBlock,
}

impl Redirect {
    pub(crate) fn new(owner: u64) -> Self {
        Self { chain: format!("agent_{owner:016x}"), block: VirtualIpBlock(owner as u32) }
    }

    /// Returns the blocks of all agents on this machine, and that of this one.
    async fn blocks(&self) -> Result<(Vec<VirtualIpBlock>, Option<VirtualIpBlock>), ToolError> {
        let chains = nft("list chains ip").await?;
        let mut all = Vec::new();
        let mut own = None;
        let mut table = None;
        for line in chains.lines() {
            let words: Vec<_> = line.split_whitespace().collect();
            match words[..] {
                ["table", _, name, ..] => {
                    table = name
                        .strip_prefix(TABLE_PREFIX)
                        .and_then(|number| number.parse().ok())
                        .map(VirtualIpBlock);
                    all.extend(table);
                }
                ["chain", name, ..] if name == self.chain => own = table,
                _ => {}
            }
        }
        Ok((all, own))
    }

    /// Adds or replaces the table, closes the `ports` for all other senders, and returns the block.
    /// Fails if another agent takes the same block at the same time.
    pub(crate) async fn install(
        &mut self,
        range: Network,
        ports: Ports,
    ) -> Result<VirtualIpBlock, InstallError> {
        let (taken, own) = self.blocks().await?;
        let free = free_block(range, self.block, &taken, &routes().await);
        let block = own.or(free).ok_or(InstallError::NoFreeBlock)?;
        let table = format!("ip {TABLE_PREFIX}{}", block.0);
        let chain = &self.chain;
        let claim = if own.is_some() { "flush" } else { "create" };
        let to_block = format!("ip daddr {}", block.cidr());
        let is_query = format!("ip daddr {} udp dport 53", block.resolver());
        let Ports { tcp, udp } = ports;
        nft(&format!(
            "{claim} table {table}
            add chain {table} sources {{ type filter hook prerouting priority -300; }}
            add rule {table} sources {to_block} meta iifkind \"bridge\" fib saddr . iif oif exists accept
            add rule {table} sources {to_block} drop
            add set {table} senders {{ type ipv4_addr; flags dynamic, timeout; timeout 1m; size 65535; }}
            add chain {table} refusals {{ type filter hook prerouting priority -120; }}
            add rule {table} refusals {to_block} meta mark {REFUSED_MARK} reject with tcp reset
            add rule {table} refusals {is_query} \
                update @senders {{ ip saddr limit rate over {QUERIES_PER_SECOND_MAX}/second burst 200 packets }} drop
            add chain {table} {chain} {{ type nat hook prerouting priority -110; }}
            add rule {table} {chain} {to_block} meta l4proto tcp counter redirect to :{tcp}
            add rule {table} {chain} {is_query} counter redirect to :{udp}
            add chain {table} input {{ type filter hook input priority 0; }}
            add rule {table} input tcp dport {tcp} ct state new ct status & dnat == 0 reject
            add rule {table} input udp dport {udp} ct state new ct status & dnat == 0 reject"
        ))
        .await?;
        self.block = block;
        Ok(block)
    }

    /// Returns the number of connections and queries that the rules have redirected, or `None` if they are
    /// gone. A firewall that reloads its settings may delete all rules.
    pub(crate) async fn count(&self) -> Option<u64> {
        let rules = self.rules(self.block).await?;
        let counters = rules.split("counter packets ").skip(1);
        counters.filter_map(|rest| rest.split(' ').next()?.parse().ok()).reduce(u64::wrapping_add)
    }

    /// Returns the ports in the rules of an earlier forwarder.
    pub(crate) async fn installed_ports(&self) -> Option<Ports> {
        let (_, own) = self.blocks().await.ok()?;
        let rules = self.rules(own?).await?;
        let targets = rules.split("redirect to :").skip(1);
        let mut ports = targets.filter_map(|rest| rest.split_whitespace().next()?.parse::<u16>().ok());
        Some(Ports { tcp: ports.next()?, udp: ports.next()? })
    }

    /// Lists the rules that redirect: first for TCP, then for UDP.
    async fn rules(&self, block: VirtualIpBlock) -> Option<String> {
        nft(&format!("list chain ip {TABLE_PREFIX}{} {}", block.0, self.chain)).await.ok()
    }

    /// Removes the rules, also those that a crashed forwarder has left.
    pub(crate) async fn remove(&self) -> Result<(), ToolError> {
        let (_, Some(block)) = self.blocks().await? else { return Ok(()) };
        // The rule is missing on a machine without the queue.
        let _ = block.queue_rule("--delete").await;
        nft(&format!("delete table ip {TABLE_PREFIX}{}", block.0)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_is_in_the_range_and_avoids_other_agents_and_the_networks_of_the_machine() {
        let network = |text: &str| Network::parse(text).unwrap();
        let chosen = |range: &str, taken: &[VirtualIpBlock], routes: &[&str]| {
            let routes: Vec<_> = routes.iter().copied().map(network).collect();
            free_block(network(range), VirtualIpBlock(65), taken, &routes)
        };
        let first = chosen("198.18.0.0/16", &[], &[]).unwrap();
        assert_eq!(first.cidr(), "198.18.4.0/22");
        assert_eq!(chosen("198.18.0.0/16", &[first], &[]).unwrap().cidr(), "198.18.8.0/22");
        let routes = ["198.18.0.0/15", "198.18.4.0/23", "198.18.9.0/30"];
        assert_eq!(chosen("198.18.0.0/16", &[], &routes).unwrap().cidr(), "198.18.12.0/22");
        assert_eq!(chosen("100.99.0.0/22", &[], &[]).unwrap().cidr(), "100.99.0.0/22");
        assert_eq!(chosen("198.18.4.0/22", &[first], &[]), None);
    }

    #[test]
    fn an_address_leads_back_to_its_position() {
        let block = VirtualIpBlock(7);
        assert_eq!(position(block.resolver()), None);
        for expected in [0, 300, DESTINATIONS_MAX - 1] {
            assert_eq!(position(block.address(expected)), Some(expected));
        }
    }
}
