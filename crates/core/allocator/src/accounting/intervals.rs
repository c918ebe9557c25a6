//! Handles ticks, and decides when agents are visited again.

use mesarch_types::Millis;

use super::Accounting;
use crate::index::{AgentIx, ClientIx};

impl Accounting {
    /// Handles all ticks up to `now`. Returns true if there was any.
    #[must_use]
    pub(crate) fn advance_interval(&mut self, now: Millis) -> bool {
        self.now = self.now.max(now);
        let round = self.config.round(now);
        let has_ticked = round > self.round;
        if has_ticked {
            self.round = round;
            self.end_waits();
            self.interval_ended = true;
        }

        if std::mem::take(&mut self.interval_ended) {
            self.end_old_filters(now);
            self.reclaimed.retain(|_, until| *until > now);
            self.inverse.advance_interval(now);
        }
        has_ticked
    }

    /// Ends the interval before its tick.
    pub(crate) fn end_interval(&mut self) {
        self.end_waits();
        self.interval_ended = true;
        self.agents.dirty.unite(&self.agents.may_have_free);
    }

    /// Starts a new interval. The next plan visits the agents that have waited for it.
    fn end_waits(&mut self) {
        let waiting = std::mem::take(&mut self.agents.waiting);
        self.agents.dirty.unite(&waiting);
        self.agents.interval += 1;
        self.inverse.end_waits();

        if std::mem::take(&mut self.quotas.loosened) {
            self.agents.dirty.unite(&self.agents.withheld_for_quota);
        }
    }

    /// Handles clients that were added, revived or changed. The next plan visits all agents with free
    /// resources, and each visited agent unblocks these clients. Returns true if one of them wants offers.
    #[must_use]
    pub(crate) fn revisit_for_renewed(&mut self) -> bool {
        if self.clients.renewed.is_empty() {
            return false;
        }

        let mut wanted = self.clients.take_renewed();
        for client in wanted.ones().map(ClientIx) {
            // The current tick replaces `NOT_SEEN`. An earlier tick stays.
            let since = &mut self.clients.get_mut(client).unserved_since;
            *since = self.round.min(*since);
        }

        wanted.intersect(&self.clients.wanting);
        if wanted.is_empty() {
            return false;
        }
        self.agents.dirty.unite(&self.agents.may_have_free);
        true
    }

    /// Makes the next plan visit an agent on which a client has freed resources.
    pub(crate) fn revisit_freed(&mut self, client: ClientIx, agent_ix: AgentIx) {
        self.agents.dirty.set(agent_ix.0);
        if self.clients.hoarding.has(client.0) {
            // If other agents waited for the next tick, the client would take the released quota again.
            self.agents.dirty.unite(&self.agents.withheld_for_quota);
        }
    }

    /// Makes the next plan visit an agent whose planned offer was not issued.
    pub(crate) fn revisit_rejected(&mut self, agent_ix: AgentIx) {
        self.agents.may_have_free.set(agent_ix.0);
        self.agents.dirty.set(agent_ix.0);
        self.inverse.mark_due(agent_ix);
        // The resources that the plan reserved for this offer are available to others again.
        self.quotas.loosened |= !self.quotas.is_empty();
    }
}
