//! The nodes that clients see during one term.

use super::codec::Node;

/// Limit for the number in the name of the leader's node, which clients read as an `i32`.
const SEQUENCE_LIMIT: u64 = 2_000_000_000;

/// A directory with its ancestors, and the leader's node as its only child.
#[derive(Debug)]
pub(crate) struct Tree {
    /// Log index of the entry that has begun the term.
    index: u64,
    directory: String,
    leader_path: String,
    leader_data: Vec<u8>,
}

impl Tree {
    /// `directory` is an absolute path without a trailing slash.
    pub(crate) fn new(directory: &str, index: u64, leader_data: Vec<u8>) -> Self {
        let leader_path = format!("{directory}/json.info_{:010}", index % SEQUENCE_LIMIT);
        Self { index, directory: directory.to_owned(), leader_path, leader_data }
    }

    /// Returns the id of the last transaction. It comes from the log, so all masters agree on it.
    pub(super) fn zxid(&self) -> i64 {
        self.index.cast_signed()
    }

    pub(super) fn directory(&self) -> &str {
        &self.directory
    }

    pub(super) fn leader_path(&self) -> &str {
        &self.leader_path
    }

    pub(super) fn node(&self, path: &str) -> Option<Node<'_>> {
        let zxid = self.zxid();
        if path == self.leader_path {
            let data = &self.leader_data;
            return Some(Node { data, created_zxid: zxid, children_zxid: zxid, ..Node::default() });
        }

        let below = match path {
            "" => return None,
            "/" => self.leader_path.strip_prefix('/')?,
            _ => self.leader_path.strip_prefix(path)?.strip_prefix('/')?,
        };

        let mut node = Node { child: below.split('/').next(), ..Node::default() };
        if path == self.directory {
            node.children_zxid = zxid;
            node.children_version = (self.index % SEQUENCE_LIMIT) as i32;
        }
        Some(node)
    }
}
