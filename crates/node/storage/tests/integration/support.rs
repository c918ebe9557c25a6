//! Content of the golden data directories.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bytes::Bytes;
use mesarch_storage::types::{Entry, LogId, Membership, SnapshotMeta, StoredMembership, Vote, log_id, vote};
use mesarch_storage::{DiskId, DivergenceMarker, NodeInfo, Payload, RemovalMarker};
use mesarch_types::NodeId;
use openraft::EntryPayload;

/// Number of the newest set of released formats. Increased when one of the formats gets a new version.
pub(crate) const NEWEST: u32 = 1;

pub(crate) const NODE: NodeId = NodeId(2);
/// A peer that the node has met, and the peer's disk id.
pub(crate) const PEER: (NodeId, DiskId) = (NodeId(1), DiskId([7; 16]));
pub(crate) const STATE: &[u8] = b"the state after entry 3";
pub(crate) const DAMAGE: DivergenceMarker = DivergenceMarker { agreed: Some(3), differs: 6, again: true };
pub(crate) const REMOVAL: RemovalMarker = RemovalMarker { decided: 9 };

/// Path of an archive with all files of a data directory, by their relative paths. Format: postcard,
/// compressed with zstd.
pub(crate) fn archive(version: u32) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/sled-{version}.zst"))
}

pub(crate) fn nodes() -> BTreeMap<u64, NodeInfo> {
    let info = |node: u64| NodeInfo { raft: format!("m{node}:5052"), client: format!("m{node}:5050") };
    (1..=4).map(|node| (node, info(node))).collect()
}

/// Builds a membership. Each set of voters must have a majority; the other nodes are learners.
fn members(voters: &[[u64; 3]]) -> Membership {
    let voters = voters.iter().map(|set| BTreeSet::from(*set)).collect();
    Membership::new(voters, nodes()).expect("every voter is a node")
}

pub(crate) fn given_vote() -> Vote {
    vote(2, 3, true)
}

pub(crate) fn purged() -> LogId {
    log_id(1, 1)
}

pub(crate) fn committed() -> LogId {
    log_id(2, 6)
}

/// The log entries from index 0 on. One of them is longer than a value in sled.
pub(crate) fn entries() -> Vec<Entry> {
    let commands = |bytes: Vec<u8>| EntryPayload::Normal(Payload(Bytes::from(bytes)));
    let payloads = [
        (1, EntryPayload::Membership(members(&[[1, 2, 3]]))),
        (1, EntryPayload::Blank),
        (1, commands(b"commands".to_vec())),
        (1, EntryPayload::Membership(members(&[[1, 2, 3], [2, 3, 4]]))),
        (1, commands(vec![5; 20_000])),
        (1, EntryPayload::Membership(members(&[[2, 3, 4]]))),
        (2, EntryPayload::Blank),
        (2, commands(b"more commands".to_vec())),
    ];
    let numbered = (0..).zip(payloads);
    numbered.map(|(index, (term, payload))| Entry { log_id: log_id(term, index), payload }).collect()
}

pub(crate) fn snapshot_meta() -> SnapshotMeta {
    let last = Some(log_id(1, 3));
    let members = members(&[[1, 2, 3], [2, 3, 4]]);
    SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, members) }
}
