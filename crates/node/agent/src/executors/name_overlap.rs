//! Finds networks that overlap `--name-network`.
//!
//! A container on such a network looks for the addresses of names among its neighbors, so its packets never
//! reach the forwarder.

use ipnet::Ipv4Net;
use mesarch_forwarder::machine::Network;
use tokio::sync::watch;

/// A route with a shorter prefix is a default route, or a part of one, such as the 128.0.0.0/1 of a VPN.
const NETWORK_PREFIX_MIN: u32 = 8;

/// Compares the agent's range for names with other networks.
#[derive(Default)]
pub(crate) struct NameOverlap {
    pub(crate) range: Ipv4Net,
    /// The result of the last check. The leader shows it as a fault of the forwarder.
    pub(crate) fault: watch::Sender<Option<String>>,
}

impl NameOverlap {
    /// Checks Docker's address pools, from which future networks come, and the routes of the machine.
    pub(super) fn check(&self, pools: &[Network], routes: &[Network]) {
        let range = Network { address: self.range.network(), mask: self.range.netmask().to_bits() };
        let networks = routes.iter().filter(|route| route.mask.count_ones() >= NETWORK_PREFIX_MIN);
        let overlapping = pools.iter().chain(networks).find(|network| network.overlaps(range));

        let fault = overlapping.map(|network| {
            format!(
                "uses {range} for the names of services, which overlaps the network {network} of Docker or \
                 the machine; restart the agent with an unused range in --name-network"
            )
        });
        if *self.fault.borrow() != fault {
            self.fault.send_replace(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unused_pool_or_a_network_is_a_fault_but_a_default_route_is_not() {
        let overlap = NameOverlap { range: "198.18.0.0/16".parse().unwrap(), ..NameOverlap::default() };
        for (pool, route, is_fault) in [
            ("198.18.0.0/15", "10.0.0.0/8", true),
            ("198.19.0.0/16", "198.18.0.0/24", true),
            ("198.19.0.0/16", "198.0.0.0/8", true),
            ("198.19.0.0/16", "128.0.0.0/1", false),
            ("198.19.0.0/16", "0.0.0.0/0", false),
        ] {
            overlap.check(&[Network::parse(pool).unwrap()], &[Network::parse(route).unwrap()]);
            assert_eq!(overlap.fault.borrow().is_some(), is_fault, "{pool} and {route}");
        }
    }
}
