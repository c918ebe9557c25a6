//! Watches the followers for leader changes. This detects a leader that is sick or whose machine has failed,
//! because such a leader closes no connection. All followers are watched, because a sick one reports nothing
//! new.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mesarch_proto::link::WatchLeaderRequest;
use mesarch_proto::link::agent_link_client::AgentLinkClient;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::Access;
use crate::backoff::Backoff;

/// Interval and timeout of HTTP/2 keep-alive pings to the watched master.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Timeout for the response to the watch request, and again for the first message.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Longest pause between attempts to start a watch.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Id of the framework's cluster, known after the first SUBSCRIBED.
pub(super) type OwnCluster = Arc<OnceLock<String>>;

/// A master's report about the current leader. `leader` is empty if the master knows none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) term: u64,
    /// The address that the leader advertises, `host:port`.
    pub(super) leader: String,
    /// Addresses of all members (`host:port`); empty if the master does not report them.
    pub(super) masters: Vec<String>,
    /// Id of the master's cluster; empty if the master does not report it.
    pub(super) cluster: String,
}

impl Report {
    /// Returns true if the report comes from another cluster. Terms of different clusters cannot be compared.
    fn is_foreign(&self, own: &OwnCluster) -> bool {
        !self.cluster.is_empty() && own.get().is_some_and(|own| *own != self.cluster)
    }

    /// Returns true if this report has a later term, adds the leader of the same term, or has a new list of
    /// members.
    fn says_more_than(&self, known: &Self) -> bool {
        let is_same_term = self.term == known.term;
        let adds_leader = is_same_term && known.leader.is_empty() && !self.leader.is_empty();
        let lists_others = self.masters != known.masters && !self.masters.is_empty();
        let changes_members = is_same_term && lists_others && self.leader == known.leader;
        self.term > known.term || adds_leader || changes_members
    }
}

/// The newest report, which a background task updates until the watch is dropped.
#[derive(Debug)]
pub(super) struct LeaderWatch {
    pub(super) reports: watch::Receiver<Report>,
    cluster: OwnCluster,
    task: JoinHandle<()>,
}

impl Drop for LeaderWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl LeaderWatch {
    /// Watches these masters and the members that they report, except the leader.
    pub(super) fn start(access: Access, masters: Vec<String>, cluster: OwnCluster) -> Self {
        let (sender, reports) = watch::channel(Report::default());
        Self { reports, cluster: cluster.clone(), task: tokio::spawn(run(access, masters, cluster, sender)) }
    }

    /// Returns true if a report of another cluster may have hidden those of the framework's own cluster.
    pub(super) fn follows_other_cluster(&self) -> bool {
        self.reports.borrow().is_foreign(&self.cluster)
    }

    /// The newest report from the framework's own cluster.
    pub(super) fn newest(&self) -> Report {
        let newest = self.reports.borrow();
        if newest.is_foreign(&self.cluster) { Report::default() } else { newest.clone() }
    }
}

async fn run(access: Access, masters: Vec<String>, cluster: OwnCluster, reports: watch::Sender<Report>) {
    let mut changes = reports.subscribe();
    let mut watches = FuturesUnordered::new();
    let mut watched = BTreeSet::new();
    loop {
        let known = known(&masters, &changes.borrow_and_update());
        for master in known.into_iter().filter(|master| watched.insert(master.clone())) {
            watches.push(watch_while_known(&access, master, &masters, &cluster, &reports));
        }
        tokio::select! {
            Some(master) = watches.next() => drop(watched.remove(&master)),
            _ = changes.changed() => {}
        }
    }
}

/// Watches `master` whenever it does not lead. Returns it when it is neither configured nor a member.
async fn watch_while_known(
    access: &Access,
    master: String,
    given: &[String],
    cluster: &OwnCluster,
    reports: &watch::Sender<Report>,
) -> String {
    let mut backoff = Backoff::up_to(PAUSE_MAX);
    while known(given, &reports.borrow()).contains(&master) {
        match follow(access, &master, cluster, reports, &mut backoff).await {
            Ok(Some(term)) => drop(reports.subscribe().wait_for(|newest| newest.term != term).await),
            Ok(None) => {}
            // Masters of Apache Mesos do not have this service and do not name their cluster. Heartbeats must
            // suffice then. If the cluster is known, only this address serves something else.
            Err(error) if error.code() == tonic::Code::Unimplemented => {
                while cluster.get().is_none() {
                    sleep(PAUSE_MAX).await;
                }
            }
            Err(error) => tracing::debug!(%master, %error, "the watch on the leader failed"),
        }
        sleep(backoff.next()).await;
    }
    master
}

/// The configured masters, followed by members that are not among them.
pub(super) fn known(given: &[String], report: &Report) -> Vec<String> {
    let others = report.masters.iter().filter(|master| !given.contains(master));
    given.iter().chain(others).cloned().collect()
}

/// Forwards the reports of `master` until the watch breaks or the master leads itself. Returns the term in
/// which it leads.
async fn follow(
    access: &Access,
    master: &str,
    cluster: &OwnCluster,
    reports: &watch::Sender<Report>,
    backoff: &mut Backoff,
) -> Result<Option<u64>, tonic::Status> {
    let endpoint = crate::endpoint(master)
        .map_err(|error| tonic::Status::internal(error.to_string()))?
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true);
    let channel =
        access.channel(&endpoint).await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let late = |_| tonic::Status::deadline_exceeded("it reports no leader");
    let mut client = AgentLinkClient::new(channel);
    let asked = timeout(ANSWER_WITHIN, client.watch_leader(WatchLeaderRequest {}));
    let mut changes = asked.await.map_err(late)??.into_inner();
    // The master sends the current state at once, and then every change. Later messages have no timeout;
    // keep-alive detects a dead connection.
    let mut next = timeout(ANSWER_WITHIN, changes.message()).await.map_err(late)??;
    while let Some(change) = next {
        let leads_in = change.here.then_some(change.term);
        let report = Report {
            term: change.term,
            leader: change.leader,
            masters: change.masters,
            cluster: change.cluster,
        };
        if report.is_foreign(cluster) {
            return Err(tonic::Status::failed_precondition("it belongs to another cluster"));
        }
        if leads_in.is_none() {
            backoff.reset();
        }
        reports.send_if_modified(|newest| {
            let news = newest.is_foreign(cluster) || report.says_more_than(newest);
            if news {
                *newest = report;
            }
            news
        });
        if leads_in.is_some() {
            return Ok(leads_in);
        }
        next = changes.message().await?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(term: u64, leader: &str) -> Report {
        Report { term, leader: leader.to_owned(), ..Report::default() }
    }

    #[test]
    fn a_report_with_a_leader_is_newer_than_one_without() {
        for (known, reported, news) in [
            ((1, "a"), (2, ""), true),
            ((2, ""), (2, "b"), true),
            ((2, "b"), (2, ""), false),
            ((2, "b"), (2, "b"), false),
            ((2, "b"), (1, "a"), false),
            ((2, ""), (2, ""), false),
        ] {
            let known = report(known.0, known.1);
            let reported = report(reported.0, reported.1);
            assert_eq!(reported.says_more_than(&known), news, "{reported:?} after {known:?}");
        }
    }

    #[test]
    fn reported_members_are_added_to_the_configured_masters() {
        let given = ["a".to_owned(), "b".to_owned()];
        let before = report(3, "a");
        let reported = Report { masters: vec!["b".to_owned(), "c".to_owned()], ..report(3, "a") };
        assert!(
            reported.says_more_than(&before)
                && !reported.says_more_than(&reported)
                && !before.says_more_than(&reported)
        );
        assert!(!Report { masters: vec!["x".to_owned()], ..report(2, "a") }.says_more_than(&before));
        assert_eq!(known(&given, &before), given);
        assert_eq!(known(&given, &reported), ["a", "b", "c"]);
    }
}
