//! Verifies the header of every request and reply between masters.
//!
//! A message is refused before its body is read if it comes from another cluster or incarnation, or if it is
//! meant for another node. A node is also refused if it returns with another disk than the one on which it
//! was first seen. The votes and the log of such a node are lost, so counting it as the same voter could lose
//! acknowledged data.
//!
//! Only members may send requests. A node that has missed changes of the membership does not know all
//! members. Every node therefore also admits senders that name its disk id, or the one that it has stored for
//! them. Disk ids are random, and a new member receives them before it is added. It can therefore vote before
//! it has received the entries that add the candidates. A node without a membership admits every sender, and
//! reveals its disk id in the reply.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mesarch_proto::raft as pb;
use mesarch_storage::restore::TERMS_SKIPPED;
use mesarch_storage::types::LogId;
use mesarch_storage::{DataDir, DiskId, Identity};
use mesarch_telemetry::names;
use mesarch_types::{ClusterId, NodeId};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Status};

use super::convert::{log_id_of, to_log_id};
use crate::blocking::run_blocking;

const KEY: &str = "mesarch-raft-bin";

/// Reason for refusing a message of another master.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the message has no valid header")]
    NoHeader,
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("the sender belongs to cluster {theirs}, this node to {ours}")]
    OtherCluster { theirs: ClusterId, ours: ClusterId },
    #[error("the sender belongs to incarnation {theirs} of the cluster, this node to {ours}")]
    OtherIncarnation { theirs: u64, ours: u64 },
    #[error("the message is for node {meant}, this is node {this}")]
    OtherNode { meant: u64, this: u64 },
    #[error("node {node} is not a member of this cluster")]
    NotMember { node: u64 },
    #[error("the term {theirs} is more than {TERMS_SKIPPED} above the term {ours} of this node")]
    TermTooHigh { theirs: u64, ours: u64 },
    #[error(
        "the sender does not have the key with which node {node} joined; a master that has lost its key needs a new node id"
    )]
    OtherKey { node: u64 },
    #[error("node {node} returned with another disk: it needs a new node id")]
    OtherDisk { node: u64 },
    #[error(
        "master {node} already has another data directory, so this one needs a new node id: restore the old directory, or \
         start with an empty --data-dir and a --node-id that was never used, and run `mesarch members add`"
    )]
    NewDisk { node: u64 },
    #[error("the identity cannot be written: {0}")]
    Disk(String),
}

/// A decoded header.
struct PeerHeader {
    cluster: ClusterId,
    incarnation: u64,
    from: u64,
    to: u64,
    disk: DiskId,
    /// The disk with which the sender has seen this node.
    to_disk: Option<DiskId>,
    /// The newest entry that this node has confirmed to the sender.
    confirmed: Option<LogId>,
}

/// Checks of a header against the identity of the receiving node.
impl PeerHeader {
    fn check_target(&self, own: &Identity) -> Result<(), Refusal> {
        let this = own.node.0;
        if self.to == this { Ok(()) } else { Err(Refusal::OtherNode { meant: self.to, this }) }
    }

    fn check_cluster(&self, own: &Identity) -> Result<(), Refusal> {
        let ours = own.cluster.ok_or(Refusal::NoCluster)?;
        if self.cluster != ours {
            return Err(Refusal::OtherCluster { theirs: self.cluster, ours });
        }
        if self.incarnation != own.incarnation {
            return Err(Refusal::OtherIncarnation { theirs: self.incarnation, ours: own.incarnation });
        }
        Ok(())
    }

    fn check_member(&self, own: &Identity, members: &[u64]) -> Result<(), Refusal> {
        let knows_disk = self.to_disk == Some(own.disk) || own.peers.get(&self.from) == Some(&self.disk);
        let is_member = members.is_empty() || members.contains(&self.from) || knows_disk;
        // No disk id is stored for this node itself, so a stranger could use its node id with any disk.
        if is_member && self.from != self.to { Ok(()) } else { Err(Refusal::NotMember { node: self.from }) }
    }

    fn check_own_disk(&self, own: &Identity) -> Result<(), Refusal> {
        match self.to_disk {
            Some(disk) if disk != own.disk => Err(Refusal::NewDisk { node: self.to }),
            _ => Ok(()),
        }
    }
}

/// Minimum time between two log messages about the same refusal.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of refusals whose last message is remembered.
const LOGGED_MAX: usize = 100;

/// Writes and verifies headers. Clones share their data.
#[derive(Clone)]
pub(crate) struct PeerVerifier {
    dir: Arc<DataDir>,
    /// Time of the last log message about each refusal.
    logged: Arc<Mutex<HashMap<String, Instant>>>,
    /// Reason why this node cannot join its cluster.
    obstacle: Arc<Mutex<Option<String>>>,
    /// The newest entry that each node has confirmed to this process, in any term.
    confirmed: Arc<Mutex<BTreeMap<u64, LogId>>>,
    /// Random id of this process.
    pub(crate) process: [u8; 16],
}

impl PeerVerifier {
    pub(crate) fn new(dir: Arc<DataDir>) -> Self {
        Self {
            dir,
            logged: Arc::default(),
            obstacle: Arc::default(),
            confirmed: Arc::default(),
            process: mesarch_storage::unique_bytes(),
        }
    }

    /// Creates a request to the node `to`.
    pub(crate) fn request<T>(&self, to: u64, message: T) -> Result<Request<T>, Refusal> {
        let mut request = Request::new(message);
        self.write(to, request.metadata_mut())?;
        Ok(request)
    }

    /// Creates the header of a reply to the node `to`.
    pub(crate) fn reply_header(&self, to: u64) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        // A node without a cluster accepts no request, so writing the header of a reply cannot fail.
        let _ = self.write(to, &mut metadata);
        metadata
    }

    /// Verifies the header of a request and returns the id of the sender. A node without a cluster joins the
    /// cluster that the header names. `members` is empty if this node has not received a membership yet.
    pub(crate) async fn admit(&self, metadata: &MetadataMap, members: Vec<u64>) -> Result<u64, Status> {
        let claim = read(metadata);
        let verifier = self.clone();
        let checked = run_blocking(move || {
            let claim = claim?;
            claim.check_target(&verifier.dir.identity())?;
            if verifier.dir.identity().cluster.is_none() {
                claim.check_own_disk(&verifier.dir.identity())?;
                let adopted = verifier.dir.adopt(claim.cluster, claim.incarnation);
                adopted.map_err(|error| Refusal::Disk(error.to_string()))?;
                *verifier.obstacle.lock() = None;
            }

            claim.check_cluster(&verifier.dir.identity())?;
            claim.check_member(&verifier.dir.identity(), &members)?;
            verifier.check_disk(&claim)?;
            // This check comes last, because its failure tells the operator to replace this master.
            claim.check_own_disk(&verifier.dir.identity())?;
            Ok(claim.from)
        });

        let checked: Result<u64, Refusal> =
            checked.await.map_err(|error| Status::internal(error.to_string()))?;
        checked.map_err(|refusal| self.refuse(&refusal))
    }

    /// Verifies the header of a request that a removed master may send, and returns the id of the sender.
    /// Stores nothing: an invented disk id would block the master that later gets this node id.
    pub(crate) fn admit_former_member(&self, metadata: &MetadataMap, members: &[u64]) -> Result<u64, Status> {
        let own = self.dir.identity();
        let checked = read(metadata).and_then(|claim| {
            claim.check_target(&own)?;
            claim.check_cluster(&own)?;
            claim.check_member(&own, members)?;
            Ok(claim.from)
        });
        checked.map_err(|refusal| self.refuse(&refusal))
    }

    /// Records a refusal, and returns the status for the sender.
    pub(crate) fn refuse(&self, refusal: &Refusal) -> Status {
        self.record_refusal(refusal);
        Status::failed_precondition(refusal.to_string())
    }

    /// Verifies the header of a reply, which must come from the node `from`.
    pub(crate) async fn check_reply(&self, from: u64, metadata: &MetadataMap) -> Result<(), Refusal> {
        let claim = read(metadata);
        let verifier = self.clone();
        let checked = run_blocking(move || {
            let claim = claim?;
            if claim.from != from {
                return Err(Refusal::OtherNode { meant: from, this: claim.from });
            }

            claim.check_target(&verifier.dir.identity())?;
            claim.check_cluster(&verifier.dir.identity())?;
            verifier.check_disk(&claim)?;
            claim.check_own_disk(&verifier.dir.identity())
        });

        let checked = checked.await.map_err(|error| Refusal::Disk(error.to_string()))?;
        checked.inspect_err(|refusal| self.record_refusal(refusal))
    }

    /// Returns the reason why this node cannot join its cluster, if there is one. Only another data directory
    /// or node id helps.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Describes this node, which serves clients at `client`, to a node without a cluster.
    pub(crate) fn cluster(&self, client: String) -> pb::ClusterReply {
        let identity = self.dir.identity();
        let cluster = identity.cluster.map(|cluster| cluster.0.to_vec().into()).unwrap_or_default();
        pb::ClusterReply { node: identity.node.0, cluster, client, process: self.process.to_vec().into() }
    }

    /// Returns the known disk id of each other master.
    pub(crate) fn disks(&self) -> BTreeMap<u64, DiskId> {
        self.dir.identity().peers
    }

    /// Stores the disk ids that another master knows. A node with a stored disk id is refused if it uses
    /// another disk, even if this master has never seen the node.
    pub(crate) async fn learn_disks(&self, theirs: BTreeMap<u64, DiskId>) -> Result<(), Refusal> {
        let dir = self.dir.clone();
        let learned = run_blocking(move || {
            theirs.into_iter().try_for_each(|(node, disk)| dir.know_peer(NodeId(node), disk).map(drop))
        });
        let learned = learned.await.map_err(|error| Refusal::Disk(error.to_string()))?;
        learned.map_err(|error| Refusal::Disk(error.to_string()))
    }

    /// Records that `node` has reported the entry `stored` to be on its disk. Later headers name the entry,
    /// for the node's [`RollbackGuard`](super::rollback_guard::RollbackGuard).
    pub(super) fn record_confirmation(&self, node: u64, stored: LogId) {
        let mut confirmed = self.confirmed.lock();
        let newest = confirmed.entry(node).or_insert(stored);
        *newest = stored.max(*newest);
    }

    /// Returns the newest entry that `node` has confirmed to this process.
    pub(super) fn confirmed_by(&self, node: u64) -> Option<LogId> {
        self.confirmed.lock().get(&node).copied()
    }

    fn write(&self, to: u64, metadata: &mut MetadataMap) -> Result<(), Refusal> {
        let identity = self.dir.identity();
        let cluster = identity.cluster.ok_or(Refusal::NoCluster)?;
        let header = pb::Header {
            cluster: cluster.0.to_vec().into(),
            incarnation: identity.incarnation,
            from: identity.node.0,
            to,
            disk: identity.disk.0.to_vec().into(),
            to_disk: identity.peers.get(&to).map(|disk| disk.0.to_vec().into()).unwrap_or_default(),
            confirmed: self.confirmed_by(to).as_ref().map(to_log_id),
        };
        metadata.insert_bin(KEY, MetadataValue::from_bytes(&header.encode_to_vec()));
        Ok(())
    }

    /// Counts a refusal, and logs it unless the same one was logged recently.
    fn record_refusal(&self, refusal: &Refusal) {
        metrics::counter!(names::RAFT_REFUSED_PEERS).increment(1);

        let text = refusal.to_string();
        let now = Instant::now();
        let mut logged = self.logged.lock();
        logged.retain(|_, last| now.duration_since(*last) < REPEAT_AFTER);
        if logged.contains_key(&text) || logged.len() >= LOGGED_MAX {
            return;
        }

        match refusal {
            Refusal::NewDisk { .. } => {
                tracing::error!("this master cannot join: {text}");
                *self.obstacle.lock() = Some(text.clone());
            }
            _ => tracing::warn!(refusal = %text, "rejected a message of a master"),
        }
        logged.insert(text, now);
    }

    fn check_disk(&self, claim: &PeerHeader) -> Result<(), Refusal> {
        let known = self.dir.know_peer(NodeId(claim.from), claim.disk);
        let known = known.map_err(|error| Refusal::Disk(error.to_string()))?;
        if known == claim.disk { Ok(()) } else { Err(Refusal::OtherDisk { node: claim.from }) }
    }
}

/// Returns the node id that the sender claims to have.
pub(super) fn claimed_sender(metadata: &MetadataMap) -> Option<u64> {
    read(metadata).ok().map(|header| header.from)
}

/// Returns the entry that this node has confirmed, according to the sender.
pub(super) fn claimed_confirmation(metadata: &MetadataMap) -> Option<LogId> {
    read(metadata).ok()?.confirmed
}

fn read(metadata: &MetadataMap) -> Result<PeerHeader, Refusal> {
    let bytes = metadata.get_bin(KEY).and_then(|value| value.to_bytes().ok()).ok_or(Refusal::NoHeader)?;
    let header = pb::Header::decode(bytes).map_err(|_| Refusal::NoHeader)?;
    let cluster = ClusterId::try_from(&header.cluster[..]).map_err(|_| Refusal::NoHeader)?;
    let disk = <[u8; 16]>::try_from(&header.disk[..]).map_err(|_| Refusal::NoHeader)?;
    let to_disk = <[u8; 16]>::try_from(&header.to_disk[..]).ok().map(DiskId);
    let confirmed = header.confirmed.map(log_id_of);

    let pb::Header { incarnation, from, to, .. } = header;
    Ok(PeerHeader { cluster, incarnation, from, to, disk: DiskId(disk), to_disk, confirmed })
}

#[cfg(test)]
mod tests {
    use mesarch_storage::NodeInfo;

    use super::*;

    struct Node {
        _folder: tempfile::TempDir,
        dir: Arc<DataDir>,
        verifier: PeerVerifier,
    }

    fn node(id: u64) -> Node {
        let folder = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(folder.path(), NodeId(id)).unwrap());
        Node { _folder: folder, verifier: PeerVerifier::new(dir.clone()), dir }
    }

    fn bootstrapped(id: u64) -> Node {
        let node = node(id);
        node.dir.begin_bootstrap(&BTreeMap::from([(id, NodeInfo::default())])).unwrap();
        node
    }

    async fn send(from: &Node, to: u64, at: &Node) -> Result<u64, Status> {
        at.verifier.admit(from.verifier.request(to, ()).unwrap().metadata(), Vec::new()).await
    }

    #[tokio::test]
    async fn a_new_node_joins_the_first_cluster_that_contacts_it() {
        let ours = bootstrapped(1);
        let theirs = bootstrapped(3);
        let blank = node(2);
        assert!(blank.verifier.request(1, ()).is_err(), "without a cluster it has nothing to say");
        assert!(send(&ours, 9, &blank).await.unwrap_err().message().contains("is for node 9"));
        assert_eq!(blank.dir.identity().cluster, None);
        assert_eq!(send(&ours, 2, &blank).await.unwrap(), 1);
        assert_eq!(blank.dir.identity().cluster, ours.dir.identity().cluster);
        let refused = send(&theirs, 2, &blank).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        assert!(refused.message().contains("the sender belongs to cluster"));
        let bare = blank.verifier.admit(&MetadataMap::new(), Vec::new()).await.unwrap_err();
        assert_eq!(bare.code(), tonic::Code::FailedPrecondition);
    }

    #[tokio::test]
    async fn a_node_id_with_another_disk_is_rejected_in_both_directions() {
        let leader = bootstrapped(1);
        let follower = node(2);
        let replaced = node(2);
        send(&leader, 2, &follower).await.unwrap();
        send(&leader, 2, &replaced).await.unwrap();
        let reply = |from: &Node| from.verifier.reply_header(1);
        assert_eq!(leader.verifier.check_reply(2, &reply(&follower)).await, Ok(()));
        assert_eq!(
            leader.verifier.check_reply(2, &reply(&replaced)).await,
            Err(Refusal::OtherDisk { node: 2 })
        );
        assert!(send(&replaced, 1, &leader).await.unwrap_err().message().contains("needs a new node id"));
        assert_eq!(send(&follower, 1, &leader).await.unwrap(), 2);
    }

    #[tokio::test]
    async fn a_new_disk_under_an_old_number_is_told_what_to_do() {
        let leader = bootstrapped(1);
        let lost = node(2);
        let empty = node(2);
        send(&leader, 2, &lost).await.unwrap();
        send(&lost, 1, &leader).await.unwrap();
        assert_eq!(send(&leader, 2, &lost).await.unwrap(), 1);
        let refused = send(&leader, 2, &empty).await.unwrap_err();
        assert!(refused.message().contains("mesarch members add"), "{refused}");
        assert_eq!(empty.dir.identity().cluster, None, "it must not join");
    }

    #[tokio::test]
    async fn disk_ids_learned_from_the_leader_are_enforced() {
        let leader = bootstrapped(1);
        let new = node(3);
        let lost = node(2);
        let empty = node(2);
        for (to, at) in [(3, &new), (2, &lost), (2, &empty)] {
            send(&leader, to, at).await.unwrap();
        }
        send(&lost, 1, &leader).await.unwrap();
        new.verifier.learn_disks(leader.verifier.disks()).await.unwrap();
        assert!(send(&empty, 3, &new).await.unwrap_err().message().contains("needs a new node id"));
        assert_eq!(send(&lost, 3, &new).await.unwrap(), 2);
    }

    /// Returns a valid header from node 2 to `receiver`, which is node 1, after `change` has edited it.
    fn header_for(receiver: &Node, change: impl FnOnce(&mut pb::Header)) -> MetadataMap {
        let own = receiver.dir.identity();
        let mut header = pb::Header {
            cluster: own.cluster.unwrap().0.to_vec().into(),
            incarnation: own.incarnation,
            from: 2,
            to: 1,
            disk: vec![2; 16].into(),
            to_disk: Default::default(),
            confirmed: None,
        };
        change(&mut header);
        let mut metadata = MetadataMap::new();
        metadata.insert_bin(KEY, MetadataValue::from_bytes(&header.encode_to_vec()));
        metadata
    }

    #[tokio::test]
    async fn each_wrong_field_is_refused_in_requests_and_in_replies() {
        let receiver = bootstrapped(1);
        let valid = header_for(&receiver, |_| {});
        assert_eq!(receiver.verifier.admit(&valid, vec![1, 2]).await.unwrap(), 2);
        assert_eq!(receiver.verifier.check_reply(2, &valid).await, Ok(()));
        assert!(matches!(receiver.verifier.check_reply(3, &valid).await, Err(Refusal::OtherNode { .. })));
        for (header, reason) in [
            (header_for(&receiver, |header| header.cluster = vec![9; 16].into()), "belongs to cluster"),
            (header_for(&receiver, |header| header.incarnation += 1), "belongs to incarnation"),
            (header_for(&receiver, |header| header.to = 3), "is for node 3"),
            (header_for(&receiver, |header| header.disk = vec![9; 16].into()), "returned with another disk"),
            (header_for(&receiver, |header| header.to_disk = vec![9; 16].into()), "another data directory"),
            (header_for(&receiver, |header| header.disk.clear()), "no valid header"),
        ] {
            let of_request = receiver.verifier.admit(&header, vec![1, 2]).await.unwrap_err();
            let of_reply = receiver.verifier.check_reply(2, &header).await.unwrap_err();
            assert!(of_request.message().contains(reason), "{of_request}");
            assert!(of_reply.to_string().contains(reason), "{of_reply}");
        }
    }

    #[tokio::test]
    async fn a_sender_must_be_a_member_or_know_the_disk_of_the_receiver() {
        let receiver = bootstrapped(1);
        let disk = receiver.dir.identity().disk.0.to_vec();
        for (header, members, is_admitted) in [
            (header_for(&receiver, |_| {}), vec![1, 3], false),
            (header_for(&receiver, |header| header.to_disk = disk.into()), vec![1, 3], true),
            (header_for(&receiver, |header| header.from = 3), vec![1, 3], true),
            (header_for(&receiver, |header| header.from = 1), vec![1, 2], false),
        ] {
            assert_eq!(receiver.verifier.admit(&header, members).await.is_ok(), is_admitted);
        }
    }

    /// The leader may promote the new node and crash. The others then need its vote, and have never heard
    /// from it.
    #[tokio::test]
    async fn a_new_node_with_an_old_membership_admits_the_members_that_the_leader_has_named() {
        let leader = bootstrapped(1);
        let follower = node(2);
        let new = node(3);
        let stranger = node(2);
        for (to, at) in [(2, &follower), (3, &new), (2, &stranger)] {
            send(&leader, to, at).await.unwrap();
        }
        send(&follower, 1, &leader).await.unwrap();
        new.verifier.learn_disks(leader.verifier.disks()).await.unwrap();
        let admit = async |from: &Node| {
            new.verifier.admit(from.verifier.request(3, ()).unwrap().metadata(), vec![1]).await
        };
        assert_eq!(admit(&follower).await.unwrap(), 2);
        assert!(admit(&stranger).await.unwrap_err().message().contains("is not a member"));
    }

    #[test]
    fn a_former_member_must_know_the_cluster_and_leaves_no_disk_id() {
        let receiver = bootstrapped(1);
        let disk = receiver.dir.identity().disk.0.to_vec();
        let admit = |change: fn(&mut pb::Header)| {
            let header = header_for(&receiver, |header| {
                header.to_disk = disk.clone().into();
                change(header);
            });
            receiver.verifier.admit_former_member(&header, &[1]).ok()
        };
        assert_eq!(admit(|_| {}), Some(2));
        assert_eq!(receiver.verifier.disks(), BTreeMap::new());
        assert_eq!(admit(|header| header.to = 3), None);
        assert_eq!(admit(|header| header.incarnation += 1), None);
        assert_eq!(admit(|header| header.to_disk.clear()), None);
    }
}
