//! The state machine of one connection.

use std::{mem::take, sync::Arc};

use super::{
    codec::{self, Event, ReadKind, Request, Status},
    tree::Tree,
};

/// The session timeout of all clients, whatever they ask for. Clients leave a silent server after two thirds
/// of it.
const SESSION_TIMEOUT_MS: i32 = 3000;

/// Reason why a connection must be closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("the packet is not a request of ZooKeeper's protocol")]
    Malformed,
    #[error(
        "the client has seen zxid {seen}, and this master only {known}; restart the client if it comes from another \
         cluster or from a real ZooKeeper"
    )]
    ClientAhead { seen: i64, known: i64 },
}

/// The result of a request, in addition to its packets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answered,
    WriteRefused,
    /// The client has ended its session.
    Closed,
}

/// The tree that a client sees, and its watches.
///
/// Only two watches are stored, because only two things change: the children of the directory, and the
/// existence of the leader's node. Other watches are accepted and never fire.
#[derive(Debug)]
pub(crate) struct Session {
    tree: Arc<Tree>,
    watches_directory: bool,
    watches_leader: bool,
}

impl Session {
    /// Handles the first packet, and returns the reply. `new_id` is used if the client has no session yet.
    pub(crate) fn open(packet: &[u8], tree: Arc<Tree>, new_id: i64) -> Result<(Self, Vec<u8>), SessionError> {
        let connect = codec::decode_connect(packet).ok_or(SessionError::Malformed)?;
        // The client would go back to an earlier leader.
        if connect.zxid > tree.zxid() {
            return Err(SessionError::ClientAhead { seen: connect.zxid, known: tree.zxid() });
        }

        // Clients read zero, and any id other than their own, as "session expired".
        let id = if connect.session == 0 { new_id.max(1) } else { connect.session };
        let session = Self { tree, watches_directory: false, watches_leader: false };
        Ok((session, codec::encode_connected(&connect, id, SESSION_TIMEOUT_MS)))
    }

    /// Handles a request. Appends its events and then its reply to `output`.
    pub(crate) fn handle(
        &mut self,
        packet: &[u8],
        output: &mut Vec<Vec<u8>>,
    ) -> Result<Outcome, SessionError> {
        let (xid, request) = codec::decode_request(packet).ok_or(SessionError::Malformed)?;
        let zxid = self.tree.zxid();
        let header = |status| codec::encode_header(xid, zxid, status);

        let (reply, outcome) = match request {
            Request::Read { kind, path, watch } => (self.read(xid, kind, path, watch), Outcome::Answered),
            Request::SetWatches { zxid, data, children } => {
                self.restore_watches(zxid, &data, &children, output);
                (header(Status::Ok), Outcome::Answered)
            }
            Request::Sync { path } => {
                let mut reply = header(Status::Ok);
                codec::put_bytes(&mut reply, path.as_bytes());
                (reply, Outcome::Answered)
            }
            Request::Ping | Request::Auth => (header(Status::Ok), Outcome::Answered),
            Request::Unknown => (header(Status::Unimplemented), Outcome::Answered),
            Request::Write => (header(Status::NoAuth), Outcome::WriteRefused),
            Request::Close => (header(Status::Ok), Outcome::Closed),
        };

        output.push(reply);
        Ok(outcome)
    }

    /// Replaces the tree. If the term has changed, appends the events of the watches to `output`.
    pub(crate) fn advance(&mut self, tree: Arc<Tree>, output: &mut Vec<Vec<u8>>) {
        if tree.zxid() == self.tree.zxid() {
            return;
        }

        if take(&mut self.watches_leader) {
            output.push(codec::encode_event(Event::Deleted, self.tree.leader_path()));
        }
        if take(&mut self.watches_directory) {
            output.push(codec::encode_event(Event::ChildrenChanged, self.tree.directory()));
        }
        self.tree = tree;
    }

    fn read(&mut self, xid: i32, kind: ReadKind, path: &str, watch: bool) -> Vec<u8> {
        let Some(node) = self.tree.node(path) else {
            return codec::encode_header(xid, self.tree.zxid(), Status::NoNode);
        };

        let reads_children = matches!(kind, ReadKind::Children | ReadKind::ChildrenAndStat);
        self.watches_directory |= watch && reads_children && path == self.tree.directory();
        self.watches_leader |= watch && path == self.tree.leader_path();

        let mut reply = codec::encode_header(xid, self.tree.zxid(), Status::Ok);
        codec::put_node(&mut reply, kind, &node);
        reply
    }

    /// Sets the watches of an earlier connection again, or fires them if the client has missed their event.
    fn restore_watches(
        &mut self,
        seen_zxid: i64,
        data: &[&str],
        children: &[&str],
        output: &mut Vec<Vec<u8>>,
    ) {
        let directory = self.tree.directory();
        for &path in data.iter().chain(children) {
            if path == self.tree.leader_path() {
                self.watches_leader = true;
            } else if path.rsplit_once('/').is_some_and(|(parent, _)| parent == directory) {
                output.push(codec::encode_event(Event::Deleted, path));
            }
        }

        if !children.contains(&directory) {
            return;
        }
        if seen_zxid == self.tree.zxid() {
            self.watches_directory = true;
        } else {
            output.push(codec::encode_event(Event::ChildrenChanged, directory));
        }
    }
}
