//! The first start of a node, which belongs to no cluster yet.
//!
//! All initial members of a cluster start with the same list. The one with the lowest id creates the cluster,
//! but only when all of them run and belong to no cluster. Otherwise a member that has lost its disk could
//! create a second cluster while the members of the first one are down.
//!
//! The creator also connects to itself, and compares the members' ports for clients with the list. The
//! addresses in the list become permanent with the cluster, so a wrong one must be noticed before.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mesarch_storage::types::{Entry, Membership, log_id};
use mesarch_storage::{DataDir, Log, NodeInfo};
use mesarch_types::backoff::ExponentialDelay;
use mesarch_types::{ClusterId, NodeId};
use openraft::EntryPayload;
use openraft::errors::{InitializeError, RaftError};
use openraft::storage::RaftLogStorageExt;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep};

use crate::address_check::port_of;
use crate::blocking::run_blocking;
use crate::network::client::{CallError, Dialer, Peer};
use crate::start::StartError;
use crate::state_machine::Raft;

/// First and longest time between two attempts to reach the initial members.
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_LAST: Duration = Duration::from_millis(500);
/// Time between two log messages of a node that waits for a cluster.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// The first start of a node, with everything that is needed to create a cluster.
pub(crate) struct FirstStart {
    pub(crate) node: NodeId,
    /// The addresses of this process.
    pub(crate) advertise: NodeInfo,
    /// The initial members, including this node. `None` if others will add this node to their cluster.
    pub(crate) members: Option<BTreeMap<NodeId, NodeInfo>>,
    pub(crate) dir: Arc<DataDir>,
    pub(crate) raft: Raft,
    pub(crate) dialer: Dialer,
}

impl FirstStart {
    /// Waits until this node belongs to a cluster, and creates the cluster if that is up to this node.
    pub(crate) async fn run(self) -> Result<(), StartError> {
        let Some(members) = &self.members else {
            return Ok(());
        };
        let first = members.keys().next();
        let is_creator = first == Some(&self.node);
        // No other master has to reach a single one, so it needs no address that others can use.
        let is_single = *members == BTreeMap::from([(self.node, self.advertise.clone())]);
        let needed = if !is_creator {
            // The other members wait for the creator.
            1
        } else if is_single {
            0
        } else {
            members.len()
        };
        let needed = members.iter().take(needed);
        let needed: Vec<_> = needed.map(|(id, info)| (*id, info, self.dialer.peer(*id, info))).collect();
        let mut log_at = Instant::now() + REPEAT_AFTER;
        let mut pauses = ExponentialDelay::new(RETRY_FIRST, RETRY_LAST);
        loop {
            let check = async |(id, info, peer): &(NodeId, &NodeInfo, Peer)| {
                let found = obstacle(*id, info, peer.cluster().await)?;
                let is_found = *id == self.node && self.is_own_name(info).await;
                (!is_found).then_some(found)
            };
            let obstacles = join_all(needed.iter().map(check)).await;
            let obstacles: Vec<String> = obstacles.into_iter().flatten().collect();
            if self.dir.identity().cluster.is_some() {
                return Ok(());
            }
            if is_creator && obstacles.is_empty() {
                return self.create(members).await;
            }
            if Instant::now() >= log_at {
                log_at = Instant::now() + REPEAT_AFTER;
                tracing::warn!(
                    "this master waits for its cluster to begin: {}; if an address is wrong, correct --initial-masters and \
                     restart the masters; if the cluster already exists, add this master to it with `mesarch members add`",
                    reasons(first, &obstacles)
                );
            }
            sleep(pauses.next_delay()).await;
        }
    }

    /// Returns true if the address names this machine and has the ports of this node. The hosts file often
    /// maps the own name of a machine to loopback, where this node may not listen.
    async fn is_own_name(&self, info: &NodeInfo) -> bool {
        let ports =
            |info: &NodeInfo| [&info.raft, &info.client].map(|address| port_of(address).map(str::to_owned));
        ports(info) == ports(&self.advertise)
            && info.raft.parse::<SocketAddr>().is_err()
            && resolves_to_loopback(info).await
    }

    async fn create(&self, members: &BTreeMap<NodeId, NodeInfo>) -> Result<(), StartError> {
        let members = members.iter().map(|(id, info)| (id.0, info.clone())).collect();
        let dir = self.dir.clone();
        let began = run_blocking(move || dir.begin_bootstrap(&members)).await;
        began.map_err(|error| StartError::Raft(error.to_string()))??;
        finish(&self.raft, &self.dir).await?;
        let committed =
            self.raft.wait(None).metrics(|metrics| metrics.last_applied.is_some(), "first commit").await;
        // If Raft has stopped, it reports the reason itself.
        if committed.is_ok() { finish(&self.raft, &self.dir).await } else { Ok(()) }
    }
}

/// Explains why the cluster has not begun.
fn reasons(creator: Option<&NodeId>, obstacles: &[String]) -> String {
    match creator {
        Some(creator) if obstacles.is_empty() => {
            format!("master {creator} has not created it yet, and its log says why")
        }
        _ => obstacles.join("; "),
    }
}

/// Returns the reason why the cluster cannot begin yet with a member of the list, which can be this node.
/// `answer` contains the member's cluster and its address for clients.
fn obstacle(
    id: NodeId,
    info: &NodeInfo,
    answer: Result<(Option<ClusterId>, String), CallError>,
) -> Option<String> {
    let why = match answer {
        Ok((Some(cluster), _)) => format!("already belongs to cluster {cluster}"),
        Ok((None, client)) if port_of(&client) == port_of(&info.client) => return None,
        Ok((None, client)) => format!("serves clients at {client}, not at {}", info.client),
        Err(CallError::Refused(refusal)) => format!("is another one: {refusal}"),
        Err(_) => "does not answer".to_owned(),
    };
    Some(format!("master {id} at {} {why}", info.raft))
}

/// Writes the first log entry of a cluster whose creation an earlier process began. Must run before Raft
/// starts.
///
/// Raft writes this entry and its first vote at the same time. After a crash that has left only the vote,
/// Raft would refuse to write the entry, and have no members for ever. The vote must stay, because other
/// masters may have seen it.
pub(crate) async fn restore_first_entry(dir: &DataDir, log: &Log) -> Result<(), StartError> {
    let has_only_vote = !log.is_blank() && log.entries() == 0 && log.purged().is_none();
    let Some(members) = dir.identity().bootstrap.filter(|_| has_only_vote) else {
        return Ok(());
    };
    let entry = Entry { log_id: log_id(0, 0), payload: EntryPayload::Membership(Membership::from(members)) };
    log.clone().blocking_append([entry]).await.map_err(|error| StartError::Raft(error.to_string()))
}

/// Completes the creation of a cluster that this process or an earlier one began.
pub(crate) async fn finish(raft: &Raft, dir: &Arc<DataDir>) -> Result<(), StartError> {
    let Some(members) = dir.identity().bootstrap else {
        return Ok(());
    };
    match raft.initialize(members).await {
        // Raft answers before the entry is on disk, so the identity must keep the members until a later call.
        Ok(()) => return Ok(()),
        // The log already contains the members.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        Err(error) => return Err(StartError::Raft(error.to_string())),
    }
    let dir = dir.clone();
    let finished = run_blocking(move || dir.finish_bootstrap()).await;
    Ok(finished.map_err(|error| StartError::Raft(error.to_string()))??)
}

/// Returns true if only the member's own machine can reach its Raft address.
pub(crate) async fn resolves_to_loopback(info: &NodeInfo) -> bool {
    lookup_host(&info.raft).await.is_ok_and(|mut found| found.all(|one| one.ip().is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::peer_verifier::Refusal;

    #[test]
    fn a_cluster_begins_only_with_members_at_the_listed_addresses() {
        let info = NodeInfo { raft: "h:5052".into(), client: "h:5050".into() };
        let why = |answer| obstacle(NodeId(2), &info, answer).unwrap_or_default();
        let blank = |client: &str| Ok((None, client.to_owned()));
        assert_eq!(why(blank("10.0.0.2:5050")), "");
        assert!(why(blank("10.0.0.2:5051")).contains("serves clients at 10.0.0.2:5051, not at h:5050"));
        assert!(why(Ok((Some(ClusterId([7; 16])), String::new()))).contains("already belongs to cluster"));
        assert!(why(Err(CallError::Deadline)).contains("master 2 at h:5052 does not answer"));
        let other = Refusal::OtherNode { meant: 2, this: 3 };
        assert!(why(Err(other.into())).contains("this is node 3"));
    }
}
