//! Moves the leadership to another voter: on request, or because the [`HandoverRule`] says that this node
//! cannot work.
//!
//! The leader stops appending, lets the successor catch up, and then resigns in its heartbeats. The successor
//! runs for election at once. None of this needs the old leader's disk or its Raft. If no node takes over,
//! the leader continues.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, OptionFuture};
use mesarch_consensus_core::election::{Handover, MonotonicTime};
use mesarch_consensus_core::handover::{
    AgentContacts, DELAY_MAX, HandoverDecision, HandoverRule, LeaderView, Trouble, Vitals,
};
use mesarch_consensus_core::reachability::{self, BlockedPath};
use mesarch_consensus_core::replication_progress::StallTimer;
use mesarch_fault_injection::{Fault, on};
use mesarch_storage::Types;
use mesarch_telemetry::names;
use mesarch_types::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Election, aligned_ticks, monotonic_now};
use crate::control::RaftControl;
use crate::membership_health::may_take_over;
use crate::network::APPEND_RATE;
use crate::resource_guard::ResourceExhausted;

/// Maximum wait for the successor to receive the whole log, in addition to two replication rounds.
const CATCH_UP_DEADLINE: Duration = Duration::from_millis(500);
/// Timeout for the successor's election, in addition to [`TRANSFER_ROUNDS`] replication rounds.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);
const TRANSFER_ROUNDS: u32 = 5;
/// Maximum replication round that these timeouts take into account.
const ROUND_MAX: Duration = Duration::from_secs(3);
/// Interval between two measurements of the vitals.
const MEASURE_EVERY: Duration = Duration::from_millis(100);

/// Time of a write from which a disk is reported as slow.
pub const SLOW_WRITE: Duration = Duration::from_millis(500);
/// Time without a write after which a slow disk is measured again. A write that arrives meanwhile has to
/// wait.
const MEASURE_SLOW_DISK_EVERY: Duration = Duration::from_secs(5);

/// Returns the numbers of the agents that reach this master. Must not block.
pub type CountAgents = Arc<dyn Fn() -> AgentContacts + Send + Sync>;

/// Reason why the leadership was not transferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// No other voter is available.
    #[error("no other voter could take over")]
    NoTarget,
    /// The target is not another voter of the cluster.
    #[error("node {0} is not another voter")]
    NotAVoter(NodeId),
    /// No other node took over in time. This node may still be the leader.
    #[error("no other node became leader in time")]
    TimedOut,
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// Lets the leader of a term continue when a transfer ends or is cancelled.
struct ResumeOnDrop<'a> {
    election: &'a Election,
    term: u64,
}

impl Drop for ResumeOnDrop<'_> {
    fn drop(&mut self) {
        self.election.send_modify(|state| state.set_handover(self.term, None));
    }
}

impl RaftControl {
    pub(crate) fn transfer(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<(), TransferError>> {
        Box::pin(async move {
            let mut leadership = self.leadership.clone();
            let began = leadership.borrow().clone();
            if !began.is_self {
                return Err(TransferError::NotLeader);
            }

            let taken_over =
                leadership.wait_for(|current| current.leader.is_some() && current.leader != began.leader);
            tokio::select! {
                biased;
                taken_over = taken_over => taken_over.map(drop).map_err(|_| TransferError::Stopped),
                error = self.resign(began.term, to) => Err(error),
            }
        })
    }

    /// Asks a successor to take over. Returns only if none does.
    async fn resign(&self, term: u64, to: Option<NodeId>) -> TransferError {
        let _one_at_a_time = self.transferring.lock().await;
        let _resume = ResumeOnDrop { election: &self.election, term };

        let round = self.election.borrow().round(monotonic_now()).min(ROUND_MAX);
        let mut election = self.election.subscribe();
        let mut metrics = self.raft.metrics();
        let mut ended = BTreeSet::new();
        loop {
            let target = match self.target(to, &ended) {
                Ok(target) => target,
                Err(error) => return error,
            };

            let hand_over = async {
                self.election.send_modify(|state| state.set_handover(term, Some(Handover::Preparing)));
                let has_all = metrics
                    .wait_until(|metrics| matched(metrics, target) >= self.log.last().map(|id| id.index));
                drop(timeout(CATCH_UP_DEADLINE + 2 * round, has_all).await);
                self.election.send_modify(|state| state.set_handover(term, Some(Handover::Resigned(target))));
                sleep(TRANSFER_DEADLINE + TRANSFER_ROUNDS * round).await;
            };

            // Masters that shut down at the same time must not wait for each other.
            let has_ended = election.wait_for(|state| state.peers.dead_since(target).is_some()).map(drop);
            tokio::select! {
                () = hand_over => return TransferError::TimedOut,
                () = has_ended => {
                    ended.insert(target);
                }
            }
        }
    }

    /// Selects the successor: `to`, or by default a fit voter with the longest log. Voters in `ended` are
    /// skipped.
    fn target(&self, to: Option<NodeId>, ended: &BTreeSet<u64>) -> Result<u64, TransferError> {
        if let Some(to) = to {
            if to.0 == *self.raft.node_id() || !self.members().voters.contains_key(&to) {
                return Err(TransferError::NotAVoter(to));
            }
            let has_ended = ended.contains(&to.0) || self.election.borrow().peers.dead_since(to.0).is_some();
            return if has_ended { Err(TransferError::NoTarget) } else { Ok(to.0) };
        }

        let own = self.election.borrow().vitals;
        let voters = self.other_voters();
        let all = || voters.iter().map(|(_, vitals)| vitals).chain([&own]);
        let candidates = voters.iter().filter(|(node, _)| !ended.contains(&node.0));
        // The first fit voter wins, or the first voter if none is fit.
        let best = candidates.min_by_key(|(_, vitals)| !vitals.is_fit(all()));
        best.map(|(node, _)| node.0).ok_or(TransferError::NoTarget)
    }

    /// Returns the vitals of this node and of the members that it hears.
    pub(crate) fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        let members = self.members();
        let now = monotonic_now();
        let state = self.election.borrow();
        members.all().filter_map(|(node, _)| Some((*node, state.report_of(node.0, now)?.vitals))).collect()
    }

    /// Returns the blocked paths between the voters, as far as this node hears of them.
    pub(crate) fn blocked_paths(&self) -> Vec<BlockedPath> {
        let voters = self.members().voters;
        let now = monotonic_now();
        let state = self.election.borrow();
        let reports = voters.keys().filter_map(|node| Some((*node, state.report_of(node.0, now)?.unreached)));
        let mut paths = reachability::blocked_paths(&reports.collect());

        // A report can be older than a change of the members.
        paths.retain(|path| voters.contains_key(&path.to));
        paths
    }

    /// Returns the other voters that respond and could take over, the one with the longest log first.
    fn other_voters(&self) -> Vec<(NodeId, Vitals)> {
        let mut voters: Vec<_> = {
            let state = self.election.borrow();
            state
                .responsive_voters(monotonic_now())
                .map(|(node, answer)| (NodeId(node), answer.vitals))
                .collect()
        };

        let status = self.status();
        let health = self.health_tracker.health(&status);
        voters.retain(|(node, _)| may_take_over(&status, &health, *node));

        let metrics = self.raft.metrics();
        voters.sort_by_cached_key(|(node, _)| Reverse(matched(&metrics.borrow_watched(), node.0)));
        voters
    }
}

fn matched(metrics: &RaftMetrics<Types>, node: u64) -> Option<u64> {
    metrics.replication.as_ref()?.get(&node)?.map(|id| id.index)
}

/// Measures this node's vitals, and applies the handover rule.
pub(crate) struct Supervisor {
    pub(crate) control: Arc<RaftControl>,
    pub(crate) full: watch::Receiver<Option<ResourceExhausted>>,
    pub(crate) count_agents: CountAgents,
    pub(crate) heartbeat: Duration,
}

impl Supervisor {
    /// Runs until Raft ends.
    pub(crate) async fn run(self) {
        let asked_at = Mutex::new(None);
        tokio::select! {
            () = self.tick_raft(&asked_at) => {}
            () = self.supervise(&asked_at) => {}
        }
    }

    /// Lets the leader send an empty append after each heartbeat interval, for the commit index and the
    /// staleness. `asked_at` has the time since which Raft has not responded.
    async fn tick_raft(&self, asked_at: &Mutex<Option<MonotonicTime>>) {
        let RaftControl { raft, election, .. } = &*self.control;
        let mut ticks = aligned_ticks(election, self.heartbeat);
        loop {
            ticks.tick().await;
            let now = monotonic_now();
            *asked_at.lock() = Some(now);

            let sends = election.borrow().sends_empty_appends(now);
            if sends && raft.trigger().heartbeat().await.is_err() {
                return;
            }

            // This empty request returns as soon as Raft responds.
            if raft.with_raft_state(|_| ()).await.is_err() {
                return;
            }
            *asked_at.lock() = None;
        }
    }

    async fn supervise(&self, asked_at: &Mutex<Option<MonotonicTime>>) {
        let began = monotonic_now();
        let mut rule = HandoverRule::default();
        let mut timers: [StallTimer; 2] = Default::default();
        let mut transfer = None;
        let mut last_decision = HandoverDecision::Lead;
        let mut ticks = aligned_ticks(&self.control.election, MEASURE_EVERY);
        let mut last_delay = Duration::ZERO;
        let mut last_write_at = began;

        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Some(()) = OptionFuture::from(transfer.as_mut()) => transfer = None,
            }

            let now = monotonic_now();
            let uptime = now.duration_since(began);
            let raft_delay = asked_at.lock().map_or(Duration::ZERO, |at| now.duration_since(at));
            let quorum_delay = self.control.election.borrow().quorum_delay(now);
            let is_misplaced = self.control.election.borrow().is_misplaced;
            let vitals = Vitals {
                delay: self.control.log.write_latency().max(raft_delay),
                quorum_delay,
                stall: self.stall(&mut timers, uptime).max(raft_delay),
                lacks_resources: self.full.borrow().is_some(),
                agents: (self.count_agents)(),
                is_on_probation: is_misplaced || rule.is_on_probation(uptime),
                is_misplaced,
            };
            self.control.election.send_modify(|state| state.vitals = vitals);

            if vitals.delay != last_delay {
                last_delay = vitals.delay;
                last_write_at = now;
            }
            if vitals.delay > DELAY_MAX
                || (vitals.delay > SLOW_WRITE && now > last_write_at + MEASURE_SLOW_DISK_EVERY)
            {
                // In a quiet cluster, no other write would show that the disk has recovered.
                self.control.log.sync_if_idle();
            }

            if transfer.is_some() || on(Fault::HandoverSkipped) {
                continue;
            }
            let decision = self.decide(&mut rule, uptime, vitals);
            match decision {
                HandoverDecision::HandOver(trouble, to) => {
                    transfer = Some(self.hand_over(trouble, to).boxed())
                }
                HandoverDecision::NoSuccessor(trouble) if decision != last_decision => {
                    tracing::warn!(
                        "keeping the leadership, although {trouble}: no other master would do better"
                    );
                }
                _ => {}
            }
            last_decision = decision;
        }
    }

    /// Returns the time for which committing or applying has made no progress, although entries wait.
    fn stall(&self, [commit, apply]: &mut [StallTimer; 2], now: Duration) -> Duration {
        let RaftControl { raft, log, applied, leadership, .. } = &*self.control;
        let committed = raft.metrics().borrow_watched().local_committed.map_or(0, |id| id.index);
        let appended = if leadership.borrow().is_self { log.last().map_or(0, |id| id.index) } else { 0 };

        // The time that the network needs for the uncommitted entries is no stall.
        let mut uncommitted = commit.measure(committed, appended, now);
        if !uncommitted.is_zero() {
            let transfer = Duration::from_millis(log.bytes_after(committed) * 1000 / APPEND_RATE);
            uncommitted = uncommitted.saturating_sub(transfer);
        }

        uncommitted.max(apply.measure(*applied.borrow(), committed, now))
    }

    fn decide(&self, rule: &mut HandoverRule, uptime: Duration, own: Vitals) -> HandoverDecision {
        let (term_age, round) = {
            let state = self.control.election.borrow();
            let now = monotonic_now();
            (state.term_age(now), state.round(now))
        };
        let Some(term_age) = term_age else { return rule.decide(uptime, None) };

        let others = self.control.other_voters();
        rule.decide(uptime, Some(&LeaderView { term_age, own, others: &others, round }))
    }

    async fn hand_over(&self, trouble: Trouble, to: NodeId) {
        self.control.election.send_modify(|state| state.trouble = Some(trouble));
        let transferred = self.control.transfer(Some(to)).await;
        self.control.election.send_modify(|state| state.trouble = None);

        // The new leader does not reach a misplaced node, which learns only that its own term has ended.
        let has_ended = trouble == Trouble::Misplaced && !self.control.leadership.borrow().is_self;
        let result = if has_ended { Ok(()) } else { transferred };
        match result {
            Ok(()) => {
                metrics::counter!(names::RAFT_HANDOVERS, "trouble" => trouble.label()).increment(1);
                tracing::warn!(node = %to, "transferred the leadership, because {trouble}");
            }
            Err(error) => {
                tracing::warn!(node = %to, %error, "cannot transfer the leadership, although {trouble}")
            }
        }
    }
}
