//! Runs for election when the [rules](mesarch_consensus_core::election) say so.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mesarch_consensus_core::election::is_quorum;
use mesarch_storage::types::vote;
use mesarch_storage::{Log, Types};
use mesarch_telemetry::names;
use mesarch_types::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::VoteRequest;
use tokio::time::{timeout, timeout_at};

use super::{Election, instant_of, monotonic_now, update};
use crate::network::client::Dialer;
use crate::state_machine::Raft;

/// Maximum number of unapplied committed entries with which a node starts an election. Under load, some
/// entries are always unapplied.
const LEFT_TO_APPLY: u64 = 32;
/// Maximum time that a node waits to apply committed entries before it starts an election.
const APPLY_WAIT: Duration = Duration::from_millis(500);

/// The candidate of this node.
pub(crate) struct Campaign {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) election: Election,
    pub(crate) dialer: Dialer,
}

impl Campaign {
    /// Runs until Raft ends.
    pub(crate) async fn run(self) {
        while self.attempt().await.is_ok() {}
    }

    async fn attempt(&self) -> Result<(), Fatal<Types>> {
        self.wait_until_due().await;

        // This node could not serve clients before it has applied the log, and another node may be ready
        // sooner.
        let mut metrics = self.raft.metrics();
        let has_applied = metrics.wait_until(|metrics| left_to_apply(metrics) <= LEFT_TO_APPLY);
        drop(timeout(APPLY_WAIT, has_applied).await);

        // Raft does not respond while it waits for the disk. It would start the election much later, and
        // depose a leader.
        self.raft.with_raft_state(|_| ()).await?;

        // A leader may have appeared during these waits.
        let now = monotonic_now();
        if self.election.borrow().campaign_at(now).is_none_or(|at| at > now) {
            return Ok(());
        }

        let voters = update(&self.election, |state| state.begin_pre_vote(now));
        let is_won = if let Some(voters) = voters { self.pre_vote(&voters).await } else { false };
        if !update(&self.election, |state| state.end_pre_vote(is_won, monotonic_now())) {
            return Ok(());
        }

        self.report();
        self.raft.trigger().elect(false).await
    }

    async fn wait_until_due(&self) {
        let mut election = self.election.subscribe();
        loop {
            let now = monotonic_now();
            let due = election.borrow_and_update().campaign_at(now);
            // The channel stays open, because `self` holds a sender.
            match due {
                Some(at) if at <= now => return,
                Some(at) => {
                    let _ = timeout_at(instant_of(at), election.changed()).await;
                }
                None => {
                    let _ = election.changed().await;
                }
            }
        }
    }

    /// Asks `others` whether they would vote for this node. Returns true if a quorum would.
    async fn pre_vote(&self, others: &[u64]) -> bool {
        let me = *self.raft.node_id();
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let raft = self.election.borrow().raft().clone();
        let request = VoteRequest::new(vote(raft.term + 1, me, false), self.log.last());

        let ask = async |node: &u64| {
            let peer = self.dialer.peer(NodeId(*node), members.get_node(node)?);
            let deadline = self.election.borrow().pre_vote_timeout(*node);
            let is_granted = peer.pre_vote(&request, deadline).await.ok()?;
            if is_granted { Some(*node) } else { None }
        };
        let mut answers: FuturesUnordered<_> = others.iter().map(ask).collect();

        let mut granted = BTreeSet::from([me]);
        while !is_quorum(&raft.voters, |node| granted.contains(&node)) {
            let Some(answer) = answers.next().await else { return false };
            if let Some(voter) = answer {
                granted.insert(voter);
            }
        }
        true
    }

    fn report(&self) {
        let state = self.election.borrow();
        let term = state.raft().term + 1;
        let round = state.round(monotonic_now());
        let has_leader_crashed = state.crashed_term().is_some();
        drop(state);

        metrics::counter!(names::RAFT_CRASH_ELECTIONS).increment(u64::from(has_leader_crashed));
        tracing::info!(term, has_leader_crashed, round_ms = round.as_millis(), "starting an election");
    }
}

fn left_to_apply(metrics: &RaftMetrics<Types>) -> u64 {
    let committed = metrics.local_committed.as_ref().map_or(0, |id| id.index);
    let applied = metrics.last_applied.as_ref().map_or(0, |id| id.index);
    committed.saturating_sub(applied)
}
