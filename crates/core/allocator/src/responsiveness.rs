//! Tracks which frameworks answer their offers, and orders those that the policy must not order.
//!
//! A framework that never answers uses nothing, so every policy would give the resources of its expired offer
//! back to it, or to the next such framework. Two kinds of clients are therefore *deferred*: they only get
//! what the others leave.
//!
//! - A framework *hoards* from the expiry of an offer until its next answer. It is deferred on all agents.
//! - For one timeout after an expiry, the agent is *reclaimed*. Frameworks that have never answered are
//!   deferred there.

use std::cmp::Reverse;

use mesarch_types::FrameworkId;

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    client::Clients,
    index::{AgentIx, ClientIx, FrameworkIx},
};

/// The result of a framework's last offer. Deferred clients are served in the order of this type. The numbers
/// come from [`Clients::next_sequence`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Responsiveness {
    Answers,
    /// No answer is known, and no offer has expired in this term. The newest framework is the most likely to
    /// work.
    Untested(Reverse<u64>),
    /// Each expiry moves the framework to the end, so that a framework that has missed one offer gets
    /// another.
    Hoards(u64),
}

impl Clients {
    pub(crate) fn set_responsiveness(&mut self, framework: FrameworkIx, new: Responsiveness) {
        let old = std::mem::replace(&mut self.frameworks[framework].responsiveness, new);
        if old != new {
            for client in self.of(framework) {
                self.index_responsiveness(client, new);
            }
        }
    }

    pub(crate) fn index_responsiveness(&mut self, client: ClientIx, responsiveness: Responsiveness) {
        self.untested.put(client.0, matches!(responsiveness, Responsiveness::Untested(_)));
        self.hoarding.put(client.0, matches!(responsiveness, Responsiveness::Hoards(_)));
    }

    pub(crate) fn note_answer(&mut self, client: ClientIx) {
        self.set_responsiveness(self.get(client).framework, Responsiveness::Answers);
    }

    pub(crate) fn note_expiry(&mut self, client: ClientIx) {
        let sequence = self.next_sequence();
        self.set_responsiveness(self.get(client).framework, Responsiveness::Hoards(sequence));
        // The rate limit for idle clients must not delay the return of the resources.
        self.idle.clear(client.0);
    }
}

impl Allocator {
    /// Records that a framework has answered an offer that no longer exists: a rescinded one, or one of an
    /// earlier leader.
    pub fn mark_responsive(&mut self, framework: &FrameworkId) {
        if let Some(framework) = self.clients.framework(framework) {
            self.clients.set_responsiveness(framework, Responsiveness::Answers);
        }
    }

    /// Returns false if no client is deferred on any agent.
    pub(crate) fn may_defer(&self) -> bool {
        !self.reclaimed.is_empty() || !self.clients.hoarding.is_empty()
    }

    /// The clients that want offers and are not deferred on an agent; `None` for all. The policy orders them.
    pub(crate) fn preferred(&self, agent_ix: AgentIx) -> Option<BitSet> {
        if !self.may_defer() {
            return None;
        }

        let mut preferred = self.clients.wanting.clone();
        preferred.subtract(&self.clients.hoarding);
        if self.reclaimed.contains_key(&agent_ix) {
            preferred.subtract(&self.clients.untested);
        }
        Some(preferred)
    }

    /// The deferred clients that may get an offer of an agent, in order.
    pub(crate) fn deferred(&self, agent_ix: AgentIx) -> Vec<ClientIx> {
        let Some(preferred) = self.preferred(agent_ix) else { return Vec::new() };
        let mut rest = self.clients.wanting.clone();
        rest.subtract(&preferred);
        rest.subtract(&self.agents.slots[agent_ix].blocked);

        let mut deferred: Vec<ClientIx> = rest.ones().map(ClientIx).collect();
        deferred.sort_unstable_by_key(|client| {
            let client = self.clients.get(*client);
            (self.clients.frameworks[client.framework].responsiveness, &client.role)
        });
        deferred
    }
}
