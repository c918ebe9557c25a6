//! New addresses of members that the log does not contain yet.
//!
//! If a majority has moved, no leader can commit their addresses. The operator then gives each node the new
//! ones, which replace those of the log until a leader has committed them. The list has no effect afterwards,
//! so that one that stays in a configuration file cannot undo a later move.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesarch_storage::{DataDir, DiskError, NodeInfo};
use mesarch_types::NodeId;
use parking_lot::Mutex;

use crate::blocking::run_blocking;
use crate::control::{MembershipError, RaftControl};

/// Pause between two attempts to commit the addresses.
const PAUSE: Duration = Duration::from_millis(250);

/// The moves that are not committed. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Moves(Arc<Mutex<BTreeMap<NodeId, Move>>>);

struct Move {
    /// The addresses in the log at the start of this process; `None` until the member is first dialed.
    from: Option<NodeInfo>,
    to: NodeInfo,
}

fn line((node, info): (&NodeId, &NodeInfo)) -> String {
    format!("{node} {} {}\n", info.raft, info.client)
}

fn text(moved: &BTreeMap<NodeId, NodeInfo>) -> String {
    moved.iter().map(line).collect()
}

impl Moves {
    /// Returns the moves of the operator's list, except those that an earlier process has seen committed.
    /// Blocks.
    pub(crate) fn open(dir: &DataDir, moved: &BTreeMap<NodeId, NodeInfo>) -> Result<Self, DiskError> {
        let stored = dir.committed_moves()?;
        // A node that joins later gets the present addresses from its leader.
        let is_new = dir.identity().cluster.is_none();
        let is_committed = |entry: &(&NodeId, &NodeInfo)| {
            is_new || stored.split_inclusive('\n').any(|known| known == line(*entry))
        };
        let committed: String = moved.iter().filter(is_committed).map(line).collect();
        if committed != stored {
            dir.record_committed_moves(&committed)?;
        }
        if committed == text(moved) && !moved.is_empty() {
            tracing::warn!(
                "--moved-masters has no effect any more, because the cluster has these addresses or later ones; remove it"
            );
        }
        let pending = moved.iter().filter(|entry| !is_committed(entry));
        Ok(Self(Arc::new(Mutex::new(
            pending.map(|(node, to)| (*node, Move { from: None, to: to.clone() })).collect(),
        ))))
    }

    /// Returns the addresses of a member that the log knows under `info`.
    pub(crate) fn route(&self, node: NodeId, info: &NodeInfo) -> NodeInfo {
        let mut moves = self.0.lock();
        let Some(Move { from, to }) = moves.get_mut(&node) else { return info.clone() };
        if from.get_or_insert_with(|| info.clone()) == info { to.clone() } else { info.clone() }
    }

    /// Forgets the moves that are committed or overtaken. Returns the others.
    fn pending(&self, control: &RaftControl) -> Vec<(NodeId, NodeInfo)> {
        let newest = control.members();
        let committed = control.committed_members();
        let mut moves = self.0.lock();
        if !committed.is_empty() && newest.all().all(|(node, info)| committed.get(node) == Some(info)) {
            moves.retain(|node, Move { from, to }| {
                committed
                    .get(node)
                    .is_some_and(|info| info != to && info == from.get_or_insert_with(|| info.clone()))
            });
        }
        moves.iter().map(|(node, pending)| (*node, pending.to.clone())).collect()
    }
}

/// Commits the operator's list while this node leads. Returns when no move is left.
pub(crate) async fn commit(control: Arc<RaftControl>, dir: Arc<DataDir>, moved: BTreeMap<NodeId, NodeInfo>) {
    let moves = &control.dialer.moves;
    if moves.0.lock().is_empty() {
        return;
    }
    let mut warnings = BTreeMap::new();
    while let pending @ [_, ..] = &moves.pending(&control)[..] {
        for (node, info) in pending {
            match control.update(*node, info.clone()).await {
                Ok(()) | Err(MembershipError::NotLeader { .. }) => {}
                Err(error) if warnings.insert(*node, error.clone()).as_ref() == Some(&error) => {}
                Err(error) => tracing::warn!(%error, "cannot commit an address of --moved-masters yet"),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    let members = control.committed_members();
    for node in moved.keys().filter(|node| !members.contains_key(node)) {
        tracing::warn!(%node, "--moved-masters names a node that is no member, so its address has no effect");
    }
    match run_blocking(move || dir.record_committed_moves(&text(&moved))).await {
        Ok(Ok(())) => tracing::info!(
            "the cluster has committed the addresses of --moved-masters; the flag is no longer needed"
        ),
        _ => tracing::warn!(
            "the cluster has committed the addresses of --moved-masters; remove the flag before the next move"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_routes_neither_on_a_new_node_nor_after_its_commit() {
        let folder = tempfile::tempdir().unwrap();
        let dir = DataDir::open(folder.path(), NodeId(1)).unwrap();
        let at = |host: &str| NodeInfo { raft: format!("{host}:1"), client: format!("{host}:2") };
        let routes = |list: &[(u64, &str)]| {
            let list = list.iter().map(|(node, host)| (NodeId(*node), at(host))).collect();
            let moves = Moves::open(&dir, &list).unwrap();
            [2, 3].map(|node| moves.route(NodeId(node), &at("logged")) != at("logged"))
        };
        assert_eq!(routes(&[(2, "b"), (3, "c")]), [false, false]);
        dir.begin_bootstrap(&BTreeMap::from([(1, NodeInfo::default())])).unwrap();
        assert_eq!(routes(&[(2, "b"), (3, "c")]), [false, false]);
        assert_eq!(routes(&[(2, "b"), (3, "d")]), [false, true]);
        assert_eq!(routes(&[]), [false, false]);
        assert_eq!(routes(&[(2, "b")]), [true, false]);
    }
}
