//! Keeps the resources of an expired offer from going to one hung framework after another.
//!
//! A hung framework uses little, so a policy tends to prefer it, and each offer to it costs a timeout. Two
//! kinds of frameworks are therefore *deferred*: they only get what the others leave.
//!
//! - A framework *hoards* from the expiry of an offer until its next answer. It is deferred on all agents.
//! - A framework is *quiet* if it has not called since an expired offer was made. It is deferred on the
//!   agents that an expiry has *reclaimed*, for one timeout. A stack is never quiet.
//!
//! A *call* asks for offers or answers one. Acknowledgements, reconciliation and the resumption of a stream
//! do not count, because the library of a hung scheduler may still send them.
//!
//! A working framework is quiet too while it has no offer to answer. Often its own answer has freed the
//! resources, just before the expired offer was made. The quiet framework with the latest call therefore
//! comes first.

use std::cmp::Reverse;

use mesarch_types::Millis;

use super::Accounting;
use crate::{
    bit_set::BitSet,
    client::Clients,
    index::{AgentIx, ClientIx, FrameworkIx},
};

impl Clients {
    pub(crate) fn hoards(&self, framework: FrameworkIx) -> bool {
        self.frameworks[framework].last_expiry.is_some()
    }

    fn is_quiet(&self, framework: FrameworkIx) -> bool {
        let framework = &self.frameworks[framework];
        framework.last_call < self.quiet_before
            && !framework.view.as_ref().is_some_and(|view| view.is_built_in)
    }

    /// Updates a client's membership in the sets `quiet` and `hoarding`.
    pub(crate) fn index_responsiveness(&mut self, client: ClientIx) {
        let framework = self.get(client).framework;
        let is_quiet = self.is_quiet(framework);
        let hoards = self.hoards(framework);
        self.quiet.put(client.0, is_quiet);
        self.hoarding.put(client.0, hoards);
    }

    fn index_clients_of(&mut self, framework: FrameworkIx) {
        for client in self.of(framework) {
            self.index_responsiveness(client);
        }
    }

    pub(crate) fn note_call(&mut self, framework: FrameworkIx) {
        let was_quiet = self.is_quiet(framework);
        let sequence = self.next_sequence();
        self.frameworks[framework].last_call = sequence;
        if was_quiet {
            self.index_clients_of(framework);
        }
    }

    pub(crate) fn note_answer(&mut self, framework: FrameworkIx) {
        self.note_call(framework);
        if self.hoards(framework) {
            self.frameworks[framework].last_expiry = None;
            self.index_clients_of(framework);
        }
    }

    pub(crate) fn note_expiry(&mut self, client: ClientIx) {
        let framework = self.get(client).framework;
        let sequence = self.next_sequence();
        self.frameworks[framework].last_expiry = Some(sequence);
        self.index_clients_of(framework);

        // The rate limit for idle clients must not delay the return of the resources.
        self.idle.clear(client.0);
    }
}

impl Accounting {
    /// Defers the frameworks without a call since the sequence number `offered` on `agents`, up to the time
    /// `until`.
    pub(crate) fn reclaim(&mut self, mut agents: BitSet, offered: u64, until: Millis) {
        // The quota of an expired offer can be used on any agent that waits for quota.
        agents.unite(&self.agents.withheld_for_quota);
        self.reclaimed.extend(agents.ones().map(|agent| (AgentIx(agent), until)));

        self.clients.quiet_before = self.clients.quiet_before.max(offered);
        let clients: Vec<ClientIx> = self.clients.all().collect();
        for client in clients {
            self.clients.index_responsiveness(client);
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
            preferred.subtract(&self.clients.quiet);
        }
        Some(preferred)
    }

    /// The deferred clients that may get an offer of an agent: first the quiet ones, then those that hoard.
    /// Each expiry moves a framework to the end, so that a framework that has missed one offer gets another.
    pub(crate) fn deferred(&self, agent_ix: AgentIx) -> Vec<ClientIx> {
        let Some(preferred) = self.preferred(agent_ix) else { return Vec::new() };
        let mut rest = self.clients.wanting.clone();
        rest.subtract(&preferred);
        rest.subtract(&self.agents.slots[agent_ix].blocked);

        let mut deferred: Vec<ClientIx> = rest.ones().map(ClientIx).collect();
        deferred.sort_unstable_by_key(|client| {
            let client = self.clients.get(*client);
            let framework = &self.clients.frameworks[client.framework];
            (framework.last_expiry, Reverse(framework.last_call), &client.role)
        });
        deferred
    }
}
