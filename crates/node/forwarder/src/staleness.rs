//! Detects that the routes are outdated, so that the published ports close and a load balancer leaves this
//! agent.
//!
//! An agent without a leader cannot tell whether the masters are down, or only out of its reach. Its peers
//! can: each forwarder whose agent has a leader reports the digest of its published routes in every request
//! and reply. A forwarder with a leader ignores these reports, so no agent can close the ports of a working
//! cluster. Learning the routes of a peer instead would let any agent redirect the clients of others.

use std::time::Duration;

use mesarch_proto::forwarder::Heartbeat;
use tokio::time::Instant;

/// Time after which a heartbeat no longer proves a leader. The agent may have ended or hang.
const HEARTBEAT_LIFETIME: Duration = Duration::from_secs(5);
/// Time for which peers must report other routes. After a failover or an outage, agents find the leader
/// within 10 s.
const STALE_AFTER: Duration = Duration::from_secs(15);
/// Time after which reports are forgotten. The peers may have lost the masters too.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Staleness {
    /// The last heartbeat of the agent, and the time of its arrival.
    heartbeat: Option<(Heartbeat, Instant)>,
    reports: Option<Reports>,
}

/// The times of a series of reports of other routes.
#[derive(Clone, Copy)]
struct Reports {
    first: Instant,
    last: Instant,
}

impl Staleness {
    pub(crate) fn record_heartbeat(&mut self, heartbeat: Heartbeat, now: Instant) {
        if heartbeat.has_leader {
            self.reports = None;
        }
        self.heartbeat = Some((heartbeat, now));
    }

    /// The digest of the published routes, if the agent has a leader.
    pub(crate) fn current_digest(&self, now: Instant) -> Option<u64> {
        let (heartbeat, at) = self.heartbeat.as_ref()?;
        (heartbeat.has_leader && now - *at < HEARTBEAT_LIFETIME).then_some(heartbeat.published_digest)
    }

    /// Records the [`current_digest`](Self::current_digest) of a peer.
    pub(crate) fn record_report(&mut self, digest: Option<u64>, now: Instant) {
        let (Some(digest), Some((own, _))) = (digest, &self.heartbeat) else { return };
        let is_behind = digest != own.published_digest && self.current_digest(now).is_none();
        let first = self.recent_reports(now).map_or(now, |reports| reports.first);
        self.reports = is_behind.then_some(Reports { first, last: now });
    }

    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        self.recent_reports(now).is_some_and(|reports| reports.last - reports.first >= STALE_AFTER)
    }

    fn recent_reports(&self, now: Instant) -> Option<Reports> {
        self.reports.filter(|reports| now - reports.last < REPORT_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u64 = 1;
    const OTHER: u64 = 2;

    /// Returns the seconds of two minutes in which the routes are stale. Each second has at most one
    /// heartbeat and one report.
    fn stale_seconds(
        has_leader: impl Fn(u64) -> Option<bool>,
        report: impl Fn(u64) -> Option<u64>,
    ) -> Vec<u64> {
        let start = Instant::now();
        let mut staleness = Staleness::default();
        let is_stale = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            if let Some(has_leader) = has_leader(*second) {
                staleness.record_heartbeat(Heartbeat { has_leader, published_digest: OWN }, now);
            }
            staleness.record_report(report(*second), now);
            staleness.is_stale(now)
        };
        (0..120).filter(is_stale).collect()
    }

    #[test]
    fn routes_are_stale_until_the_leader_is_back() {
        assert_eq!(stale_seconds(|second| Some(second >= 50), |_| Some(OTHER)), (15..50).collect::<Vec<_>>());
    }

    #[test]
    fn routes_are_no_longer_stale_when_the_peers_have_lost_the_masters_too() {
        let report = |second| (second <= 20).then_some(OTHER);
        assert_eq!(stale_seconds(|_| Some(false), report), (15..50).collect::<Vec<_>>());
    }

    #[test]
    fn an_absent_agent_has_no_leader() {
        assert_eq!(
            stale_seconds(|second| (second == 0).then_some(true), |_| Some(OTHER)),
            (20..120).collect::<Vec<_>>()
        );
    }

    #[test]
    fn a_peer_cannot_outdate_the_routes_of_an_agent_with_a_leader() {
        assert!(stale_seconds(|_| Some(true), |_| Some(OTHER)).is_empty());
    }

    #[test]
    fn routes_stay_in_use_without_masters_and_without_changes() {
        assert!(stale_seconds(|_| Some(false), |_| None).is_empty());
        assert!(stale_seconds(|_| Some(false), |_| Some(OWN)).is_empty());
    }

    #[test]
    fn the_reports_of_several_failovers_do_not_add_up() {
        assert!(stale_seconds(|second| Some(second % 14 == 0), |_| Some(OTHER)).is_empty());
        assert!(stale_seconds(|_| Some(false), |second| (second % 45 < 10).then_some(OTHER)).is_empty());
    }
}
