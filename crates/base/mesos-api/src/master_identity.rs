//! The identity of a master, as shown to clients.

use std::net::Ipv4Addr;

use mesarch_proto::mesos::v1;
use mesarch_types::{ClusterId, NodeId};

/// Version of the Mesos API that masters and agents implement. Clients expect three integers and enable
/// features based on them.
pub const API_VERSION: &str = "1.11.0";

/// Identity and address of a master. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MasterIdentity {
    node: NodeId,
    cluster: Option<ClusterId>,
    /// Client address as `host:port`.
    address: String,
    host: String,
    port: u16,
}

impl MasterIdentity {
    /// Creates the identity of a master. `address` has the form `host:port`.
    pub fn new(node: NodeId, address: &str) -> Self {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Self { node, cluster: None, address: address.to_owned(), host, port: port.parse().unwrap_or(0) }
    }

    /// Returns a copy with the cluster id, which is `None` before the first term.
    pub fn within(&self, cluster: Option<ClusterId>) -> Self {
        Self { cluster, ..self.clone() }
    }

    /// Returns the id of this master: the cluster id and the node id.
    pub fn id(&self) -> String {
        match self.cluster {
            Some(cluster) => format!("{cluster}-M{}", self.node),
            None => format!("M{}", self.node),
        }
    }

    /// Returns the process id in the format of Mesos: `master@host:port`.
    pub fn pid(&self) -> String {
        format!("master@{}", self.address)
    }

    /// Returns the hostname or IP address for clients.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the client address as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the port for clients.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the identity as a message.
    pub fn info(&self) -> v1::MasterInfo {
        use v1::master_info::{Capability, capability::Type};
        let ip = self.host.parse::<Ipv4Addr>().ok();
        v1::MasterInfo {
            id: self.id(),
            // In network byte order, as in Mesos.
            ip: ip.map_or(0, |ip| u32::from_le_bytes(ip.octets())),
            port: u32::from(self.port),
            pid: Some(self.pid()),
            hostname: Some(self.host.clone()),
            version: Some(API_VERSION.to_owned()),
            address: Some(v1::Address {
                hostname: Some(self.host.clone()),
                ip: ip.map(|ip| ip.to_string()),
                port: i32::from(self.port),
            }),
            domain: None,
            capabilities: [Type::AgentUpdate, Type::AgentDraining]
                .map(|capability| Capability { r#type: Some(capability as i32) })
                .into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_info_contains_the_advertised_address() {
        let info = MasterIdentity::new(NodeId(1), "127.0.0.1:5050").info();
        assert_eq!((info.ip, info.port), (16_777_343, 5050));
        assert_eq!(info.pid.as_deref(), Some("master@127.0.0.1:5050"));
        let named = MasterIdentity::new(NodeId(1), "m1.example:5050").info();
        assert_eq!((named.ip, named.hostname.as_deref()), (0, Some("m1.example")));
        let v6 = MasterIdentity::new(NodeId(1), "[::1]:5050");
        assert_eq!((v6.host(), v6.port()), ("::1", 5050));
    }

    #[test]
    fn the_master_id_contains_the_cluster_id() {
        let facts = MasterIdentity::new(NodeId(2), "h:1").within(Some(ClusterId([1; 16])));
        assert_eq!(facts.id(), "01010101-0101-0101-0101-010101010101-M2");
    }
}
