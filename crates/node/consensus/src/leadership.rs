//! Publishes the current leader and the members of the cluster, derived from Raft's metrics and from
//! heartbeats.

use mesarch_consensus_core::election::{ElectionState, RaftView};
use mesarch_storage::types::StoredMembership;
use mesarch_storage::{Fatal, NodeInfo, Types};
use mesarch_telemetry::names;
use mesarch_types::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::election::{Election, monotonic_now};
use crate::status::Members;

/// The current term and its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftLeadership {
    /// The newest term that this node knows.
    pub term: u64,
    /// The elected leader of that term, if this node knows the leader and its address. A node that has just
    /// joined learns the id of the leader before it receives the membership entry with the address.
    pub leader: Option<(NodeId, NodeInfo)>,
    /// True if this node is the established leader of that term.
    pub is_self: bool,
}

/// A watch on Raft's metrics.
pub(crate) type RaftWatch = WatchReceiverOf<Types, RaftMetrics<Types>>;

/// Publishes changes of leader and members until Raft ends. If Raft fails, the node stops with a fatal error.
pub(crate) async fn follow(
    mut raft: RaftWatch,
    election: Election,
    (leadership, members): (watch::Sender<RaftLeadership>, watch::Sender<Members>),
    stop: CancellationToken,
    fatal: Fatal,
) {
    let mut changes = election.subscribe();
    let news = |state: &ElectionState| (state.newest_claim(), state.crashed_term());
    loop {
        let (claim, crashed_term) = news(&changes.borrow());
        let (mut now, view, belong, failed) = {
            let metrics = raft.borrow_watched();
            (
                leadership_of(&metrics, claim),
                view_of(&metrics),
                Members::of(&metrics),
                metrics.running_state.clone().err(),
            )
        };
        // Without a quorum, no later term begins. Clients must still not be sent to a dead leader.
        if crashed_term == Some(now.term) && !now.is_self {
            now.leader = None;
        }
        if *election.borrow().raft() != view {
            election.send_modify(|state| state.observe(view, monotonic_now()));
        }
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
            _ = changes.wait_for(|state| news(state) != (claim, crashed_term)) => {}
            () = stop.cancelled(), if !stopping => {}
        }
    }
}

fn view_of(metrics: &RaftMetrics<Types>) -> RaftView {
    let votes_in = |members: &StoredMembership| members.voter_ids().any(|voter| voter == metrics.id);
    let runs = metrics.running_state.is_ok();
    RaftView {
        term: metrics.current_term,
        leader: metrics
            .current_leader
            .filter(|leader| runs && (*leader != metrics.id || metrics.state.is_leader())),
        voters: metrics.membership_config.membership().get_joint_config().clone(),
        is_voter: runs
            && (votes_in(&metrics.membership_config) || votes_in(&metrics.committed_membership_config)),
    }
}

/// `claim` has the newest term in which another node has claimed to lead, and this node. Raft does not learn
/// of it while it waits for the disk, but this node must still send its clients to the new leader.
fn leadership_of(metrics: &RaftMetrics<Types>, claim: Option<(u64, u64)>) -> RaftLeadership {
    let known = (metrics.current_term, metrics.current_leader.is_some());
    if let Some((term, node)) = claim.filter(|(term, _)| (*term, true) > known) {
        let leader = info(&metrics.membership_config, node).map(|info| (NodeId(node), info));
        return RaftLeadership { term, leader, is_self: false };
    }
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
        if current.leader != now.leader
            && let Some((leader, addresses)) = &now.leader
        {
            metrics::counter!(names::RAFT_LEADER_CHANGES).increment(1);
            tracing::info!(term = now.term, %leader, address = %addresses.client, is_self = now.is_self, "the leader changed");
        }
        metrics::gauge!(names::RAFT_TERM).set(now.term as f64);
        metrics::gauge!(names::RAFT_IS_LEADER).set(f64::from(u8::from(now.is_self)));
        *current = now;
        true
    });
}
