//! The `identity` file: the node, cluster and disk that a data directory belongs to.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use mesarch_types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::codec::{CodecError, from_bytes, to_bytes};
use crate::disk::{seal, unseal};
use crate::{DiskError, NodeInfo};

const MAGIC: [u8; 8] = *b"MSRHNODE";
const VERSION: u32 = 1;

/// Returns 16 unique bytes for a new id.
pub fn unique_bytes() -> [u8; 16] {
    #[cfg(not(feature = "turmoil"))]
    {
        uuid::Uuid::new_v4().into_bytes()
    }
    // In a simulation, the ids must be the same in each run with the same seed.
    #[cfg(feature = "turmoil")]
    {
        crate::turmoil_runtime::unique_bytes()
    }
}

/// Unique id of a data directory, generated when the directory is created. Other nodes use it to detect a
/// node that comes back with an empty disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DiskId(pub [u8; 16]);

impl DiskId {
    /// Generates a new id.
    pub fn draw() -> Self {
        Self(unique_bytes())
    }
}

impl fmt::Debug for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", uuid::Uuid::from_bytes(self.0))
    }
}

/// Content of the `identity` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The node that owns the directory. Another node must not use its vote.
    pub node: NodeId,
    /// The disk id, generated when the directory was created.
    pub disk: DiskId,
    /// The cluster, if the node has joined one.
    pub cluster: Option<ClusterId>,
    /// Incarnation of the cluster, increased by each restore. 0 if the node has no cluster.
    pub incarnation: u64,
    /// The members of a bootstrap that has started. `None` once the bootstrap is in the log.
    pub bootstrap: Option<BTreeMap<u64, NodeInfo>>,
    /// The disk id with which each peer was first seen. A node id must not move to another disk.
    pub peers: BTreeMap<u64, DiskId>,
}

/// Format of the log. A directory in another format is not opened.
#[derive(Serialize, Deserialize)]
enum LogFormat {
    Sled,
}

/// Format version 1 on disk.
#[derive(Serialize, Deserialize)]
struct Stored {
    node: u64,
    log: LogFormat,
    disk: DiskId,
    cluster: Option<[u8; 16]>,
    incarnation: u64,
    bootstrap: Option<BTreeMap<u64, NodeInfo>>,
    peers: BTreeMap<u64, DiskId>,
}

impl Identity {
    /// Returns the identity of a new node without a cluster, with a new disk id.
    pub fn blank(node: NodeId) -> Self {
        let disk = DiskId::draw();
        Self { node, disk, cluster: None, incarnation: 0, bootstrap: None, peers: BTreeMap::new() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let stored = Stored {
            node: self.node.0,
            log: LogFormat::Sled,
            disk: self.disk,
            cluster: self.cluster.map(|cluster| cluster.0),
            incarnation: self.incarnation,
            bootstrap: self.bootstrap.clone(),
            peers: self.peers.clone(),
        };
        seal(MAGIC, VERSION, &to_bytes(&stored))
    }

    pub(crate) fn decode(path: &Path, bytes: &[u8]) -> Result<Self, DiskError> {
        match unseal(path, MAGIC, bytes)? {
            (1, body) => {
                Self::of_version_1(body).map_err(|error| DiskError::corrupt(path, error.to_string()))
            }
            (newer, _) => Err(DiskError::newer(path, newer, VERSION)),
        }
    }

    fn of_version_1(body: &[u8]) -> Result<Self, CodecError> {
        let stored: Stored = from_bytes(body, "identity")?;
        Ok(Self {
            node: NodeId(stored.node),
            disk: stored.disk,
            cluster: stored.cluster.map(ClusterId),
            incarnation: stored.incarnation,
            bootstrap: stored.bootstrap,
            peers: stored.peers,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_version_is_reported() {
        let error = Identity::decode(Path::new("x"), &seal(MAGIC, 7, b"")).unwrap_err();
        assert!(matches!(error, DiskError::Version { found: 7, known: VERSION, .. }), "{error}");
    }
}
