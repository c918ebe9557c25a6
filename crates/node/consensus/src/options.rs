//! Options of a node. [`Options::validate`] checks them once at start.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use mesarch_consensus_core::election::Timing;
use mesarch_storage::NodeInfo;
use mesarch_types::NodeId;
use mesarch_types::address::is_host_port;

/// All options of a node.
#[derive(Clone, Debug)]
pub struct Options {
    /// Directory for the log, the snapshots and the identity of the node.
    pub data_dir: PathBuf,
    /// Id of the node. An id must not be reused after the disk of its node is lost.
    pub node_id: NodeId,
    /// Address of the Raft listener. Ignored if the caller supplies a bound listener.
    pub raft_listen: SocketAddr,
    /// Addresses at which other nodes and clients reach this node.
    pub advertise: NodeInfo,
    /// Initial members of the cluster, including this node. Use the same list on all of them, at every start:
    /// it is ignored once the node belongs to a cluster.
    pub bootstrap: Option<BTreeMap<NodeId, NodeInfo>>,
    /// New addresses of members. They replace those in the log until a leader has committed them.
    pub moved: BTreeMap<NodeId, NodeInfo>,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
    /// Replaces a leader at once if it refuses the connections of a quorum. Disable this if a proxy or
    /// firewall between the masters may refuse connections to a running master, which causes needless
    /// elections.
    pub crash_detector: bool,
    /// Thresholds for snapshots and for purging the log.
    pub compaction: Compaction,
    /// Resources that must stay free. Proposals are refused before this reserve is used.
    pub reserve: Reserve,
    /// The highest feature level of commands that the machine supports. Must be above zero. Other nodes can
    /// query this value.
    pub feature_level: u32,
}

impl Options {
    /// Creates options with default values for all other fields.
    pub fn new(data_dir: PathBuf, node_id: NodeId, raft_listen: SocketAddr, advertise: NodeInfo) -> Self {
        Self {
            data_dir,
            node_id,
            raft_listen,
            advertise,
            bootstrap: None,
            moved: BTreeMap::new(),
            timing: Timing::default(),
            crash_detector: true,
            compaction: Compaction::default(),
            reserve: Reserve::default(),
            feature_level: 1,
        }
    }

    /// Checks that the options are consistent.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let Timing { heartbeat, election_min, election_max } = self.timing;
        if heartbeat.is_zero() || election_min < heartbeat * 2 || election_max <= election_min {
            return Err(OptionsError::Timing);
        }
        if self.compaction.snapshot_entries == 0 || self.compaction.snapshot_bytes == 0 {
            return Err(OptionsError::Compaction);
        }
        for info in std::iter::once(&self.advertise)
            .chain(self.bootstrap.iter().flat_map(BTreeMap::values))
            .chain(self.moved.values())
        {
            check_address(&info.raft)?;
        }
        match &self.bootstrap {
            Some(members) if !members.contains_key(&self.node_id) => {
                Err(OptionsError::NotAMember { node: self.node_id })
            }
            _ => Ok(()),
        }
    }
}

/// Thresholds for snapshots, and for the entries that remain in the log after a snapshot. Followers that lag
/// slightly read these entries instead of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Number of entries after which a snapshot is taken.
    pub snapshot_entries: u64,
    /// Size of entries in bytes after which a snapshot is taken.
    pub snapshot_bytes: u64,
    /// Number of entries that stay in the log after a snapshot covers them.
    pub keep_entries: u64,
    /// Maximum size of the log in bytes. Entries that a snapshot covers are purged above this size, even if
    /// `keep_entries` allows more.
    pub keep_bytes: u64,
}

impl Compaction {
    /// Takes a snapshot after every `entries` entries, and keeps a fifth of them in the log.
    pub fn every(entries: u64) -> Self {
        let default = Self::default();
        Self { snapshot_entries: entries, keep_entries: entries / KEPT_PART, ..default }
    }
}

/// Divisor of the snapshot interval that gives the number of entries to keep in the log.
const KEPT_PART: u64 = 5;

impl Default for Compaction {
    fn default() -> Self {
        Self {
            snapshot_entries: 50_000,
            snapshot_bytes: 128 << 20,
            keep_entries: 50_000 / KEPT_PART,
            keep_bytes: 64 << 20,
        }
    }
}

/// Resources that stay free for Raft itself and for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reserve {
    /// Free bytes on the file system of the data directory.
    pub disk_bytes: u64,
    /// Available memory in bytes.
    pub memory_bytes: u64,
    /// Free file descriptors of the process.
    pub descriptors: u64,
}

impl Default for Reserve {
    fn default() -> Self {
        Self { disk_bytes: 256 << 20, memory_bytes: 128 << 20, descriptors: 64 }
    }
}

/// Invalid or inconsistent options.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// The heartbeat interval and the election timeouts are inconsistent.
    #[error("the minimum election timeout must be at least two heartbeats, and below the maximum")]
    Timing,
    /// A snapshot threshold is zero, so that snapshots would never stop.
    #[error("the thresholds for snapshots must be above zero, in entries and in bytes")]
    Compaction,
    /// The initial members do not include this node.
    #[error("the initial members must contain node {node}")]
    NotAMember {
        /// Id of this node.
        node: NodeId,
    },
    /// An address is not `host:port`.
    #[error("{0:?} is not a Raft address: expected host:port")]
    Address(String),
}

fn check_address(address: &str) -> Result<(), OptionsError> {
    if is_host_port(address) { Ok(()) } else { Err(OptionsError::Address(address.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> Options {
        let info = NodeInfo { raft: "localhost:5052".into(), client: "localhost:5050".into() };
        Options::new("/data".into(), NodeId(1), ([127, 0, 0, 1], 5052).into(), info)
    }

    #[test]
    fn inconsistent_options_are_rejected() {
        assert_eq!(options().validate(), Ok(()));
        let mut timing = options();
        timing.timing.election_min = timing.timing.heartbeat;
        assert_eq!(timing.validate(), Err(OptionsError::Timing));
        let mut compaction = options();
        compaction.compaction.snapshot_entries = 0;
        assert_eq!(compaction.validate(), Err(OptionsError::Compaction));
        let mut bootstrap = options();
        bootstrap.bootstrap = Some(BTreeMap::from([(NodeId(2), options().advertise)]));
        assert_eq!(bootstrap.validate(), Err(OptionsError::NotAMember { node: NodeId(1) }));
        for address in ["", "host", "host:", ":5052", "host:0", "host:99999"] {
            let mut wrong = options();
            wrong.advertise.raft = address.into();
            assert_eq!(wrong.validate(), Err(OptionsError::Address(address.into())));
        }
    }
}
