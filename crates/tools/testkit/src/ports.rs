//! Selects free ports for clusters on this machine.
//!
//! Masters need each other's ports before the first one starts, and use the same ports after a restart. Therefore the
//! ports are below the kernel's range for outgoing connections, and the clusters of a process never share a port.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    ops::Range,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, ensure};

/// Range of ports: above common services, below the kernel's range for outgoing connections.
const SEARCH: Range<u16> = 16_000..32_000;
/// Distance between the first ports of two processes, so that parallel test processes start at different ports.
const PROCESS_STEP: u32 = 7919;

static NEXT: AtomicU32 = AtomicU32::new(0);

/// Returns `count` loopback addresses with free ports.
///
/// # Errors
/// Too few ports are free.
pub fn free_addresses(count: usize) -> anyhow::Result<Vec<SocketAddr>> {
    let span = u32::from(SEARCH.end - SEARCH.start);
    let start = std::process::id().wrapping_mul(PROCESS_STEP);
    let tries = (0..span).map(|_| start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % span);
    let ports = tries.filter_map(|offset| SEARCH.start.checked_add(u16::try_from(offset).ok()?));
    let addresses = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free: Vec<SocketAddr> = addresses.filter(is_free).take(count).collect();
    ensure!(free.len() == count, "fewer than {count} free ports in {SEARCH:?}");
    Ok(free)
}

/// Returns a loopback address with a free port, for a server that is not part of a cluster.
///
/// # Errors
/// All ports are in use.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    free_addresses(1)?.pop().context("there is no free port")
}

fn is_free(address: &SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_are_unique_and_unused() {
        let first = free_addresses(3).unwrap();
        let held = TcpListener::bind(free_addresses(1).unwrap()[0]).unwrap();
        let mut all = [first, free_addresses(20).unwrap()].concat();
        assert!(all.iter().all(|address| SEARCH.contains(&address.port()) && is_free(address)));
        assert!(!is_free(&held.local_addr().unwrap()));
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 23);
    }
}
