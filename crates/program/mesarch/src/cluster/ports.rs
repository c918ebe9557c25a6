//! Port assignment of a local cluster.
//!
//! The addresses of masters are part of the replicated membership. They must be known before the first
//! process starts and stay the same after a restart, so the kernel cannot choose a port at bind time.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, bail};
use mesarch_local_cluster::free_addresses;
use serde::{Deserialize, Serialize};

use mesarch_cli::exit_status::usage;

/// Distance between the client ports of two masters, if a first port was given.
const MASTER_STEP: u16 = 10;
/// Distance from a master's client port to its Raft port.
const RAFT_OFFSET: u16 = 2;
/// Distance from the first port to the port of the first agent.
const AGENT_OFFSET: u16 = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MasterPorts {
    pub(crate) client: SocketAddr,
    pub(crate) raft: SocketAddr,
}

/// Addresses of a cluster, all on loopback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ports {
    pub(crate) masters: Vec<MasterPorts>,
    pub(crate) agents: Vec<SocketAddr>,
}

impl Ports {
    /// The masters in the format of `--initial-masters`.
    pub(crate) fn initial_masters(&self) -> String {
        let members = self
            .masters
            .iter()
            .enumerate()
            .map(|(index, master)| format!("{}={}/{}", index + 1, master.raft, master.client.port()));
        members.collect::<Vec<_>>().join(",")
    }
}

/// Chooses the ports of a new cluster.
///
/// With a first port P, master i uses P+10i and P+10i+2, and agent j uses P+1000+j. Without it, any free
/// ports are used.
pub(crate) fn choose(masters: u16, agents: u16, base: Option<u16>) -> Result<Ports> {
    match base {
        Some(base) => from_base(masters, agents, base),
        None => free(masters, agents),
    }
}

fn from_base(masters: u16, agents: u16, base: u16) -> Result<Ports> {
    let highest = u32::from(base) + u32::from(AGENT_OFFSET) + u32::from(agents);
    if base == 0 || highest > u32::from(u16::MAX) {
        let highest = u16::MAX - AGENT_OFFSET - agents;
        return Err(usage(format!("--base-port {base}: must be between 1 and {highest}")));
    }
    if u32::from(masters) * u32::from(MASTER_STEP) > u32::from(AGENT_OFFSET) {
        bail!("at most {} masters fit below the agents' ports", AGENT_OFFSET / MASTER_STEP);
    }
    let master = |index| MasterPorts {
        client: loopback(base + MASTER_STEP * index),
        raft: loopback(base + MASTER_STEP * index + RAFT_OFFSET),
    };
    Ok(Ports {
        masters: (0..masters).map(master).collect(),
        agents: (0..agents).map(|index| loopback(base + AGENT_OFFSET + index)).collect(),
    })
}

fn free(masters: u16, agents: u16) -> Result<Ports> {
    let masters = usize::from(masters);
    let agents = usize::from(agents);
    let mut free = free_addresses(2 * masters + agents)?;
    let agents = free.split_off(2 * masters);
    let masters = free.chunks(2).map(|pair| MasterPorts { client: pair[0], raft: pair[1] }).collect();
    Ok(Ports { masters, agents })
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_port_gives_the_documented_ports() {
        let ports = choose(3, 2, Some(6000)).unwrap();
        assert_eq!(ports.masters[2], MasterPorts { client: loopback(6020), raft: loopback(6022) });
        assert_eq!(ports.agents, [loopback(7000), loopback(7001)]);
        assert_eq!(
            ports.initial_masters(),
            "1=127.0.0.1:6002/6000,2=127.0.0.1:6012/6010,3=127.0.0.1:6022/6020"
        );
        for wrong in [0, 65_000] {
            assert!(choose(3, 2, Some(wrong)).is_err(), "{wrong}");
        }
    }
}
