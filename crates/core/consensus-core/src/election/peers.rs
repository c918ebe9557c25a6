//! The other members, as their heartbeats and the crash detector show them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesarch_fault_injection::{Fault, on};

use super::{Heartbeat, MonotonicTime};
use crate::handover::Vitals;
use crate::reachability::Blockage;

/// Time for which heartbeats can still arrive from a process that has ended.
const LATE_HEARTBEAT_MAX: Duration = Duration::from_millis(500);
/// The estimate of a round trip rises by at most this time plus a quarter for each answer, and falls at once.
/// Answers that were held up together therefore change it little.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(10);
/// Number of round trips for a new connection and its first request.
const CONNECT_ROUND_TRIPS: u32 = 4;

/// Sets of voters, as Raft reports them. A quorum needs a majority of each. Our changes of the membership
/// never create a second set.
pub type Voters = Vec<BTreeSet<u64>>;

/// Returns true if the nodes for which `agrees` is true form a quorum.
pub fn is_quorum(voters: &[BTreeSet<u64>], agrees: impl Fn(u64) -> bool) -> bool {
    lowest_of_quorum(voters, |node| agrees(node).then_some(())).is_some()
}

/// Returns the lowest value that is at least as high as those of a quorum; `None` if no quorum has values.
pub(super) fn lowest_of_quorum<T: Ord + Copy>(
    voters: &[BTreeSet<u64>],
    value: impl Fn(u64) -> Option<T>,
) -> Option<T> {
    let mut highest = None;
    for set in voters {
        let mut values: Vec<T> = set.iter().filter_map(|node| value(*node)).collect();
        values.sort();
        // The values up to this position belong to a majority of the set.
        let of_majority = *values.get(set.len() / 2)?;
        highest = Some(of_majority).max(highest);
    }
    highest
}

/// The newest answer of a member to a heartbeat of this node.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// Time of the arrival.
    pub at: MonotonicTime,
    /// Estimate of the round trip to the member.
    pub round_trip: Duration,
    /// The member's term.
    pub term: u64,
    /// The member's vitals.
    pub vitals: Vitals,
}

#[derive(Clone, Debug, Default)]
struct Peer {
    answer: Option<Answer>,
    /// The member's newest heartbeat or answer, and the time of its arrival.
    newest: Option<(MonotonicTime, Heartbeat)>,
    /// Time of the first large request since the last one that the member has answered.
    probed_since: Option<MonotonicTime>,
    /// Time since which the member's port refuses connections.
    refused_since: Option<MonotonicTime>,
}

/// The members that this node watches.
#[derive(Clone, Debug, Default)]
pub struct Peers(BTreeMap<u64, Peer>);

impl Peers {
    /// Forgets the nodes that are no members.
    pub fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.0.retain(|node, _| is_member(*node));
    }

    /// Records an answer to a heartbeat that was sent at `sent`.
    pub fn answered(&mut self, node: u64, heartbeat: &Heartbeat, sent: MonotonicTime, now: MonotonicTime) {
        let peer = self.0.entry(node).or_default();
        let highest = peer.answer.map_or(Duration::MAX, |last| last.round_trip * 5 / 4 + ROUND_TRIP_STEP);
        let round_trip = now.duration_since(sent).min(highest);
        peer.answer = Some(Answer { at: now, round_trip, term: heartbeat.term, vitals: heartbeat.vitals });
        self.heard(node, heartbeat, now);
    }

    pub(super) fn heard(&mut self, node: u64, heartbeat: &Heartbeat, now: MonotonicTime) {
        if let Some(peer) = self.0.get_mut(&node) {
            peer.newest = Some((now, heartbeat.clone()));
        }
    }

    /// Records that a large request was sent to the member.
    pub fn probe_sent(&mut self, node: u64, now: MonotonicTime) {
        self.0.entry(node).or_default().probed_since.get_or_insert(now);
    }

    /// Records that the member has answered a large request.
    pub fn probe_answered(&mut self, node: u64) {
        self.0.entry(node).or_default().probed_since = None;
    }

    /// Returns the messages of this node that the member has not answered for `silence_max` and some round
    /// trips.
    pub(super) fn blockage(&self, node: u64, silence_max: Duration, now: MonotonicTime) -> Option<Blockage> {
        let is_overdue =
            |since: MonotonicTime| now > since + silence_max + CONNECT_ROUND_TRIPS * self.round_trip(node);
        if self.answer(node).is_none_or(|answer| is_overdue(answer.at)) {
            return Some(Blockage::All);
        }

        let probed_since = self.0.get(&node)?.probed_since?;
        if is_overdue(probed_since) { Some(Blockage::LargePackets) } else { None }
    }

    /// Returns the member's newest heartbeat or answer, and the time of its arrival.
    pub(super) fn newest(&self, node: u64) -> Option<&(MonotonicTime, Heartbeat)> {
        self.0.get(&node)?.newest.as_ref()
    }

    /// Records that the member's port has refused a connection.
    pub fn refused(&mut self, node: u64, now: MonotonicTime) {
        self.0.entry(node).or_default().refused_since.get_or_insert(now);
    }

    /// Records that the member's port has accepted a connection, or has not answered.
    pub fn not_refused(&mut self, node: u64) {
        self.0.entry(node).or_default().refused_since = None;
    }

    /// Returns the time since which the member's process seems to have ended. A member that refuses
    /// connections but still sends heartbeats runs behind a firewall.
    pub fn dead_since(&self, node: u64) -> Option<MonotonicTime> {
        let peer = self.0.get(&node)?;
        let since = peer.refused_since?;
        let is_alive = peer.newest.as_ref().is_some_and(|(at, _)| *at > since + LATE_HEARTBEAT_MAX);
        if is_alive && !on(Fault::RefusalTrusted) {
            return None;
        }
        Some(since)
    }

    /// Returns the member's newest answer, however old it is.
    pub fn answer(&self, node: u64) -> Option<Answer> {
        self.0.get(&node)?.answer
    }

    /// Returns the estimated round trip to the member; zero if it has never answered.
    pub(super) fn round_trip(&self, node: u64) -> Duration {
        self.answer(node).map_or(Duration::ZERO, |answer| answer.round_trip)
    }
}
