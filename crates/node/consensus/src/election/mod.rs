//! Decides when a leader is replaced, and by whom. openraft only counts the votes and replicates the log.
//!
//! openraft's own timers are fixed at its start. They also limit its requests, which can wait for the disk of
//! the follower. No setting is therefore both fast on a local network and safe with a slow disk or a long
//! round trip. The [rules](mesarch_consensus_core::election) in `consensus-core` replace them, and this
//! module applies these rules:
//!
//! | part | task |
//! |---|---|
//! | [`heartbeats`] | Every member sends heartbeats to every other one, on a connection that stays open. They never wait for a disk. They measure the round trip, and carry the sender's [`Vitals`](mesarch_consensus_core::handover::Vitals), its claim to lead, and the voters that it does not [reach](mesarch_consensus_core::reachability) |
//! | [`crash_detector`] | Notices within milliseconds that the process of a member has ended |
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

use std::sync::LazyLock;
use std::time::Duration;

use mesarch_consensus_core::election::{ElectionState, MonotonicTime};
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The election state of this node, shared by the tasks that change it and wait for changes.
pub(crate) type Election = watch::Sender<ElectionState>;

/// The instant of [`MonotonicTime::ORIGIN`]. Simulated nodes have clocks of their own, which can be earlier.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the current time for the rules of elections.
pub(crate) fn monotonic_now() -> MonotonicTime {
    let origin = *ORIGIN;
    let now = Instant::now();
    MonotonicTime::ORIGIN + now.duration_since(origin) - origin.duration_since(now)
}

fn instant_of(time: MonotonicTime) -> Instant {
    *ORIGIN + time.duration_since(MonotonicTime::ORIGIN) - MonotonicTime::ORIGIN.duration_since(time)
}

/// Changes the state, and returns the result of `change`.
pub(crate) fn update<T: Default>(election: &Election, change: impl FnOnce(&mut ElectionState) -> T) -> T {
    let mut result = T::default();
    election.send_modify(|state| result = change(state));
    result
}

/// Applies the `change` for a heartbeat or an answer. Wakes no waiting task if the message only confirms a
/// working leader, as nearly all do. The tasks then see the change with the next measurement of the vitals.
pub(crate) fn record_heartbeat(
    election: &Election,
    now: MonotonicTime,
    change: impl FnOnce(&mut ElectionState),
) {
    let summary = |state: &ElectionState| (state.newest_claim(), state.unreached(now));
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
    let mut ticks = interval_at(instant_of(election.borrow().started_at), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mesarch_consensus_core::election::{Claim, Heartbeat, RaftView, Timing};

    use super::*;

    #[test]
    fn a_heartbeat_wakes_waiting_tasks_unless_it_confirms_a_working_leader() {
        let began = MonotonicTime::ORIGIN;
        let mut state = ElectionState::new(2, Timing::default(), true, None, began);
        let voters = vec![BTreeSet::from([1, 2, 3])];
        state.observe(RaftView { term: 1, leader: Some(1), voters, is_voter: true }, began);
        let election = Election::new(state);
        let wakes = |term, claim, time| {
            let waiter = election.subscribe();
            let heartbeat = Heartbeat { term, claim, ..Heartbeat::default() };
            let now = began + Duration::from_millis(time);
            record_heartbeat(&election, now, |state| state.heard(1, &heartbeat, now));
            waiter.has_changed().unwrap()
        };

        assert!(wakes(1, Claim::Leads, 0), "the first claim");
        assert!(!wakes(1, Claim::Leads, 400));
        assert!(!wakes(1, Claim::Leads, 800), "the last heartbeat has restarted the timeout");
        assert!(wakes(1, Claim::Leads, 1400), "the leader was silent");
        assert!(wakes(2, Claim::Leads, 1500), "a new term");
        assert!(wakes(2, Claim::Resigns(2), 1600));
    }
}
