//! Publishes the current leader and the members of the cluster, derived from Raft's metrics.

use mesarch_storage::types::StoredMembership;
use mesarch_storage::{Fatal, NodeInfo, Types};
use mesarch_types::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::metrics::{IS_LEADER, LEADER_CHANGES, TERM};
use crate::status::Members;

/// The current term and its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftLeadership {
    /// The newest term that this node knows.
    pub term: u64,
    /// The elected leader of that term, if this node knows the leader and its address. A node that has just joined
    /// learns the id of the leader before it receives the membership entry with the address.
    pub leader: Option<(NodeId, NodeInfo)>,
    /// True if this node is the established leader of that term.
    pub is_self: bool,
}

/// A watch on Raft's metrics.
pub(crate) type RaftWatch = WatchReceiverOf<Types, RaftMetrics<Types>>;

/// Publishes changes of leader and members until Raft ends. If Raft fails, the node stops with a fatal error.
pub(crate) async fn follow(
    mut raft: RaftWatch,
    (leadership, members): (watch::Sender<RaftLeadership>, watch::Sender<Members>),
    stop: CancellationToken,
    fatal: Fatal,
) {
    loop {
        let (now, belong, failed) = {
            let metrics = raft.borrow_watched();
            (leadership_of(&metrics), Members::of(&metrics), metrics.running_state.clone().err())
        };
        members.send_if_modified(|known| {
            let news = *known != belong;
            *known = belong;
            news
        });
        let stopping = stop.is_cancelled();
        if let Some(failed) = failed {
            publish(&leadership, RaftLeadership { leader: None, is_self: false, ..now });
            if !stopping {
                fatal.report(format_args!("Raft ended: {failed}"));
            }
            return;
        }
        publish(&leadership, now);
        tokio::select! {
            changed = raft.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = stop.cancelled(), if !stopping => {}
        }
    }
}

fn leadership_of(metrics: &RaftMetrics<Types>) -> RaftLeadership {
    let leader =
        metrics.current_leader.and_then(|id| Some((NodeId(id), info(&metrics.membership_config, id)?)));
    let is_self = metrics.state.is_leader() && metrics.current_leader == Some(metrics.id);
    RaftLeadership { term: metrics.current_term, leader, is_self }
}

fn info(members: &StoredMembership, id: u64) -> Option<NodeInfo> {
    members.get_node(&id).cloned()
}

fn publish(leadership: &watch::Sender<RaftLeadership>, now: RaftLeadership) {
    leadership.send_if_modified(|current| {
        if *current == now {
            return false;
        }
        if current.leader != now.leader && now.leader.is_some() {
            metrics::counter!(LEADER_CHANGES).increment(1);
            tracing::info!(term = now.term, leader = ?now.leader, is_self = now.is_self, "the leader changed");
        }
        metrics::gauge!(TERM).set(now.term as f64);
        metrics::gauge!(IS_LEADER).set(f64::from(u8::from(now.is_self)));
        *current = now;
        true
    });
}
