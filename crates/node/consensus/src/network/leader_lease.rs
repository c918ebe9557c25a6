//! The leader lease: tracks which requests of this leader the other voters have answered, and thus until when
//! a quorum has accepted this node as the leader.
//!
//! openraft's own lease is fixed at its start, and is much longer than the time for which our voters refuse
//! candidates. A leader that trusted it could serve stale reads. This module matches each answer to its own
//! request, and a read must pass both checks, openraft's and this one.
//!
//! Each answer says for how long the voter refuses all candidates. The lease counts this time from the moment
//! at which the request was sent, which is earlier than its arrival.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::election::peers::is_quorum;

/// A point in time on the two clocks that measure a lease and the age of a state.
///
/// [`Instant`] stops while the machine is suspended, but the other nodes elect a new leader in this time. The
/// boot-time clock continues. If a hypervisor pauses a machine without notifying it, both clocks may stop,
/// and no clock of the machine can detect this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseTime {
    instant: Instant,
    since_boot: Duration,
}

impl LeaseTime {
    pub(crate) fn now() -> Self {
        Self { instant: Instant::now(), since_boot: since_boot() }
    }

    /// Returns the time since this point, including the time in which the machine was suspended.
    pub(crate) fn elapsed(self) -> Duration {
        Self::now().since(self)
    }

    /// Returns the time from `earlier` to this point, including the time in which the machine was suspended.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        let awake = self.instant.saturating_duration_since(earlier.instant);
        awake.max(self.since_boot.saturating_sub(earlier.since_boot))
    }

    /// Returns a later point, after which the machine was awake and suspended for these times.
    #[cfg(test)]
    pub(crate) fn after(self, awake: Duration, suspended: Duration) -> Self {
        Self { instant: self.instant + awake, since_boot: self.since_boot + awake + suspended }
    }
}

/// A simulated machine (feature `turmoil`) is never suspended, and its time does not depend on real clocks.
fn since_boot() -> Duration {
    if cfg!(feature = "turmoil") {
        return Duration::ZERO;
    }
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// A request that the leader of `term` is about to send.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct LeaseRequest {
    term: u64,
    /// Sequence number among all requests of this process.
    pub(crate) number: u64,
    pub(crate) at: LeaseTime,
}

/// The newest request that each other node has answered without reporting a later leader. Clones share their
/// data.
#[derive(Clone, Default)]
pub(crate) struct QuorumLease(Arc<Inner>);

#[derive(Default)]
struct Inner {
    next: AtomicU64,
    /// The requests, each with the lease that its answer has promised.
    newest: Mutex<BTreeMap<u64, (LeaseRequest, Duration)>>,
}

impl QuorumLease {
    /// Registers a request that is about to be sent in `term`.
    pub(crate) fn ask(&self, term: u64) -> LeaseRequest {
        LeaseRequest { term, number: self.0.next.fetch_add(1, Ordering::SeqCst), at: LeaseTime::now() }
    }

    /// Returns the number of the next request. All later requests have this number or a higher one.
    pub(crate) fn next(&self) -> u64 {
        self.0.next.load(Ordering::SeqCst)
    }

    /// Records that `node` has answered `lease_request`, accepts this leader, and has promised `lease`. An
    /// answer to an older request than the newest answered one changes nothing.
    pub(crate) fn grant(&self, node: u64, lease_request: LeaseRequest, lease: Duration) {
        let mut newest = self.0.newest.lock();
        let known = newest.entry(node).or_insert((lease_request, lease));
        if lease_request.number > known.0.number {
            *known = (lease_request, lease);
        }
    }

    /// Returns true if a quorum of every set in `voters` still keeps its promise to this node (`me`), the
    /// leader of `term`.
    pub(crate) fn is_valid(&self, me: u64, term: u64, voters: &[BTreeSet<u64>]) -> bool {
        let newest = self.0.newest.lock();
        let now = LeaseTime::now();
        is_quorum(voters, |voter| {
            if voter == me {
                return true;
            }
            let Some((request, lease)) = newest.get(&voter) else { return false };
            request.term == term && now.since(request.at) < *lease
        })
    }

    /// Returns the newest request that a quorum of every set in `voters` has answered, with this node (`me`)
    /// as the leader of `term`. Returns `None` if there is no such request.
    ///
    /// Two sets of voters exist during a membership change.
    pub(crate) fn of_quorum(&self, me: u64, term: u64, voters: &[BTreeSet<u64>]) -> Option<LeaseRequest> {
        let newest = self.0.newest.lock();
        let myself = LeaseRequest { term, number: u64::MAX, at: LeaseTime::now() };

        let mut quorum_requests = Vec::new();
        for set in voters {
            let mut answered: Vec<LeaseRequest> = Vec::new();
            for voter in set {
                if *voter == me {
                    answered.push(myself);
                } else if let Some((request, _)) = newest.get(voter)
                    && request.term == term
                {
                    answered.push(*request);
                }
            }

            // With the newest first, a majority has answered the request at this position or a newer one.
            answered.sort_by_key(|request| Reverse(request.number));
            quorum_requests.push(*answered.get(set.len() / 2)?);
        }

        quorum_requests.into_iter().min_by_key(|request| request.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_clock_includes_suspended_time() {
        let at_boot = LeaseTime { since_boot: Duration::ZERO, ..LeaseTime::now() };
        let since_boot = since_boot();
        assert!(at_boot.elapsed() >= since_boot, "{:?} of {since_boot:?}", at_boot.elapsed());
    }

    #[test]
    fn the_lease_lasts_as_long_as_the_voters_have_promised() {
        let lease = QuorumLease::default();
        let hour = Duration::from_secs(3600);
        let is_valid = |term| lease.is_valid(1, term, &[BTreeSet::from([1, 2, 3])]);
        lease.grant(2, lease.ask(7), Duration::ZERO);
        assert!(!is_valid(7), "an answer without a promise");
        lease.grant(3, lease.ask(7), hour);
        assert!(is_valid(7) && !is_valid(8));
    }

    #[test]
    fn the_slowest_member_of_the_fastest_quorum_sets_the_lease() {
        let lease = QuorumLease::default();
        let number = |voters: &[&[u64]]| {
            let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            lease.of_quorum(1, 7, &voters).map(|lease_request| lease_request.number)
        };
        assert_eq!(number(&[&[1]]), Some(u64::MAX), "alone it needs nobody");
        assert_eq!(number(&[&[1, 2, 3]]), None);
        let requests: Vec<LeaseRequest> = (0..4).map(|_| lease.ask(7)).collect();
        lease.grant(2, requests[3], Duration::ZERO);
        lease.grant(3, requests[1], Duration::ZERO);
        lease.grant(3, requests[0], Duration::ZERO);
        assert_eq!(number(&[&[1, 2, 3]]), Some(3), "one other is enough");
        assert_eq!(number(&[&[1, 2, 3, 4, 5]]), Some(1), "an older answer takes nothing back");
        assert_eq!(number(&[&[2, 3]]), Some(1), "it does not vote itself");
        assert_eq!(number(&[&[1, 2, 3], &[1, 3, 4]]), Some(1), "both sets have to grant it");
        assert_eq!(number(&[&[1, 2, 3], &[1, 4, 5]]), None);
        lease.grant(2, lease.ask(6), Duration::ZERO);
        assert_eq!(number(&[&[1, 2, 3]]), Some(1), "what was granted in another term does not count");
        assert_eq!(lease.next(), 5);
    }
}
