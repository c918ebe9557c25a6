//! The operator of a simulated cluster, who asks for handovers and replaces members.
//!
//! A request does not wait for its result, so the next fault can hit it. Whichever node leads continues it.

use std::collections::BTreeSet;

use mesarch_consensus::{Handle, NodeId};
use parking_lot::Mutex;

use crate::node::info;
use crate::story::Story;

/// Feature level that a new member must support.
const LEVEL: u32 = 1;

/// The open requests, shared by all nodes.
pub(crate) struct Operator(Mutex<Requests>);

struct Requests {
    wants_handover: bool,
    /// The nodes that are to be the voters.
    voters: BTreeSet<u64>,
    /// True if a leader has had exactly these members since the last change of `voters`.
    is_done: bool,
}

impl Operator {
    pub(crate) fn new(voters: BTreeSet<u64>) -> Self {
        Self(Mutex::new(Requests { wants_handover: false, voters, is_done: true }))
    }

    /// Returns the nodes that are to be the voters.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.0.lock().voters.clone()
    }

    /// Returns true if all replacements are complete.
    pub(crate) fn is_done(&self) -> bool {
        self.0.lock().is_done
    }

    pub(crate) fn request_handover(&self) {
        self.0.lock().wants_handover = true;
    }

    pub(crate) fn request_replacement(&self, old: u64, new: u64) {
        let mut requests = self.0.lock();
        requests.voters.remove(&old);
        requests.voters.insert(new);
        requests.is_done = false;
    }

    /// Lets a node that leads take the next step of the open requests. A failed change of the members is
    /// repeated by a later call.
    pub(crate) async fn step(&self, leader: &Handle<usize>, story: &Story) {
        let wants_handover = std::mem::take(&mut self.0.lock().wants_handover);
        if wants_handover {
            let outcome = leader.transfer(None).await;
            return story.record(&format!("handover: {outcome:?}"));
        }
        if self.is_done() {
            return;
        }

        let wanted = self.voters();
        let members = leader.membership();
        let missing = wanted.iter().map(|id| NodeId(*id)).find(|node| !members.voters.contains_key(node));
        let surplus = members.all().map(|(node, _)| *node).find(|node| !wanted.contains(&node.0));

        let (what, node, outcome) = match (missing, surplus) {
            (Some(node), _) if members.contains(node) => ("promoted", node, leader.promote(node).await),
            (Some(node), _) => ("added", node, leader.add_learner(node, info(node.0), LEVEL).await),
            (None, Some(node)) => ("removed", node, leader.remove(node).await),
            (None, None) => return self.finish(leader, &wanted).await,
        };
        if outcome.is_ok() {
            story.record(&format!("node {node} is {what}"));
        }
    }

    /// Ends the replacements if the leader has committed its list of members.
    async fn finish(&self, leader: &Handle<usize>, voters: &BTreeSet<u64>) {
        let last_index = leader.status().last_log.unwrap_or_default();
        if leader.read_barrier().await.is_ok() && leader.applied_index() >= last_index {
            let mut requests = self.0.lock();
            requests.is_done = requests.voters == *voters;
        }
    }
}
