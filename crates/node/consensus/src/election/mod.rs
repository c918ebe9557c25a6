//! Decides when a leader is replaced, and by whom. openraft only counts the votes and replicates the log.
//!
//! openraft's own timers are fixed at its start. They also limit its requests, which can wait for the disk of
//! the follower. No setting is therefore both fast on a local network and safe with a slow disk or a long
//! round trip. This module replaces them:
//!
//! | part | task |
//! |---|---|
//! | [`heartbeats`] | Every member sends heartbeats to every other one, on a connection that stays open. They never wait for a disk. They measure the round trip, and carry the sender's [`Vitals`](mesarch_consensus_core::handover::Vitals), its claim to lead, and the voters that it does not [reach](mesarch_consensus_core::reachability) |
//! | [`crash_detector`] | Notices within milliseconds that the process of a member has ended |
//! | [`state`] | The rules, without I/O: when this node votes, and when it runs for election |
//! | [`campaign`] | Runs for election: first a pre-vote, then Raft's vote |
//! | [`handover`] | Measures the vitals, and hands the leadership over if this node cannot work |
//!
//! The safety of the log and of reads depends on none of this: openraft applies its rules for terms and logs
//! to every vote, and a quorum confirms every linearizable read. Masters can therefore have different
//! timeouts.

pub(crate) mod campaign;
pub(crate) mod crash_detector;
pub(crate) mod handover;
pub(crate) mod heartbeats;
pub(crate) mod peers;
pub(crate) mod state;

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The election state of this node, shared by the tasks that change it and wait for changes.
pub(crate) type Election = watch::Sender<state::ElectionState>;

/// Changes the state, and returns the result of `change`.
pub(crate) fn update<T: Default>(
    election: &Election,
    change: impl FnOnce(&mut state::ElectionState) -> T,
) -> T {
    let mut result = T::default();
    election.send_modify(|state| result = change(state));
    result
}

/// Applies the `change` for a heartbeat or an answer. Wakes no waiting task if the message only confirms a
/// working leader, as nearly all do. The tasks then see the change with the next measurement of the vitals.
pub(crate) fn record_heartbeat(
    election: &Election,
    now: Instant,
    change: impl FnOnce(&mut state::ElectionState),
) {
    let summary = |state: &state::ElectionState| (state.newest_claim(), state.unreached(now));
    election.send_if_modified(|state| {
        let had_leader = state.has_leader(now);
        let before = summary(state);
        change(state);
        !had_leader || !state.has_leader(now) || summary(state) != before
    });
}

/// Returns a timer that ticks at once, and then at the multiples of `period` since the start of this node.
/// All periodic work thus shares one wake-up of the threads.
fn aligned_ticks(election: &Election, period: Duration) -> Interval {
    let mut ticks = interval_at(election.borrow().started_at, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
