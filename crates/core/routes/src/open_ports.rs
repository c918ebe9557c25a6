//! The ports that the containers of teams reach at the addresses of agents.
//!
//! The agent of a container refuses all other ports there, so it must know the address of every agent. The
//! API of each agent is open, and one list thus has both the addresses and the ports. The list grows with the
//! cluster, so an agent gets only its changes, and nothing from a new leader with the same list.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
};

use imbl::{OrdSet, ordset::DiffItem};
use mesarch_proto::forwarder::{self as pb, OpenPortsUpdate};

/// A published port, or the port of an API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpenPort {
    /// `None` for the addresses of all agents.
    pub address: Option<IpAddr>,
    /// The port on the agent.
    pub number: u16,
    /// False for TCP.
    pub is_udp: bool,
}

impl OpenPort {
    fn digest(self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    fn encode(self) -> pb::OpenPort {
        let address = match self.address {
            None => Vec::new(),
            Some(IpAddr::V4(address)) => address.octets().to_vec(),
            Some(IpAddr::V6(address)) => address.octets().to_vec(),
        };
        pb::OpenPort { address: address.into(), number: self.number.into(), is_udp: self.is_udp }
    }

    fn decode(port: &pb::OpenPort) -> Option<Self> {
        let bytes = &port.address[..];
        let address = match bytes.len() {
            0 => None,
            4 => Some(IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?)),
            _ => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?)),
        };
        Some(Self { address, number: port.number.try_into().ok()?, is_udp: port.is_udp })
    }
}

/// The open ports of a cluster, without those of the forwarders, which follow from the services.
#[derive(Clone, Debug, Default)]
pub struct OpenPorts {
    ports: OrdSet<OpenPort>,
    digest: u64,
}

impl PartialEq for OpenPorts {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl OpenPorts {
    /// All ports, in the order of their addresses.
    pub fn iter(&self) -> impl Iterator<Item = OpenPort> {
        self.ports.iter().copied()
    }

    /// The addresses of all agents, with repetitions.
    pub fn agent_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.iter().filter_map(|port| port.address)
    }

    /// Hash of all ports.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Replaces the ports. Earlier clones share the unchanged ones, which keeps differences cheap.
    pub fn set(&mut self, ports: &BTreeSet<OpenPort>) {
        if self.ports.iter().eq(ports) {
            return;
        }

        let closed: Vec<_> = self.iter().filter(|port| !ports.contains(port)).collect();
        for port in closed {
            self.remove(port);
        }
        for port in ports {
            self.insert(*port);
        }
    }

    /// Returns the update for a list of which only the digest is known, or `None` if the lists are equal.
    pub fn changes_since_digest(&self, digest: u64) -> Option<OpenPortsUpdate> {
        if self.digest == digest {
            return None;
        }

        let added = self.iter().map(OpenPort::encode).collect();
        Some(OpenPortsUpdate { is_complete: true, added, removed: Vec::new() })
    }

    pub(crate) fn changes_since(&self, old: &Self) -> Option<OpenPortsUpdate> {
        if self == old {
            return None;
        }

        let mut update = OpenPortsUpdate::default();
        for item in old.ports.diff(&self.ports) {
            match item {
                DiffItem::Add(port) => update.added.push(port.encode()),
                DiffItem::Remove(port) => update.removed.push(port.encode()),
            }
        }
        Some(update)
    }

    pub(crate) fn apply(&mut self, update: &OpenPortsUpdate) {
        if update.is_complete {
            *self = Self::default();
        }

        for port in update.removed.iter().filter_map(OpenPort::decode) {
            self.remove(port);
        }
        for port in update.added.iter().filter_map(OpenPort::decode) {
            self.insert(port);
        }
    }

    fn insert(&mut self, port: OpenPort) {
        if !self.ports.contains(&port) {
            self.ports.insert(port);
            self.digest = self.digest.wrapping_add(port.digest());
        }
    }

    fn remove(&mut self, port: OpenPort) {
        if self.ports.remove(&port).is_some() {
            self.digest = self.digest.wrapping_sub(port.digest());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_follows_by_changes_or_by_its_digest() {
        let port = |address: &str| OpenPort { address: address.parse().ok(), number: 53, is_udp: true };
        let mut old = OpenPorts::default();
        old.set(&["", "10.0.0.1", "10.0.0.2"].map(port).into());
        let wanted = ["", "10.0.0.1", "fd00::1"].map(port);
        let mut new = old.clone();
        new.set(&wanted.into());

        let changes = new.changes_since(&old).unwrap();
        assert_eq!((changes.added.len(), changes.removed.len()), (1, 1));
        for update in [changes, new.changes_since_digest(old.digest()).unwrap()] {
            let mut copy = old.clone();
            copy.apply(&update);
            assert!(copy.iter().eq(wanted));
            assert_eq!(new.changes_since_digest(copy.digest()), None);
        }
    }
}
