//! The offers that have a timeout, and the schedule of their checks. `offer_expiry.rs` makes the checks.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{Millis, OfferId, Resources};

use crate::{
    accounting::Accounting,
    index::{AgentIx, ClientIx},
    quota::counts,
};

/// Minimum time between two checks of all offers.
const CHECK_ALL_INTERVAL: Millis = Millis(1000);

#[derive(Clone, Debug)]
pub(crate) struct OutstandingOffer {
    pub(crate) id: OfferId,
    pub(crate) client: ClientIx,
    pub(crate) agent_ix: AgentIx,
    pub(crate) resources: Resources,
    pub(crate) deadline: Millis,
    /// Sequence number at which the offer was made.
    pub(crate) sequence: u64,
    /// True if the holder already hoarded at that time, and so got only what all others had left.
    pub(crate) is_leftover: bool,
}

#[derive(Clone, Debug)]
struct AgentOffers {
    offers: Vec<OutstandingOffer>,
    check_at: Millis,
}

/// Index of the outstanding offers that have not expired. Empty if offers have no timeout.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutstandingOffers {
    agent_of: BTreeMap<OfferId, AgentIx>,
    by_agent: BTreeMap<AgentIx, AgentOffers>,
    /// The time of each agent's next check, earliest first.
    checks: BTreeSet<(Millis, AgentIx)>,
    /// The end of the pause after a full batch.
    pub(crate) next_batch: Millis,
    /// The time of the next check of all offers, if one is scheduled.
    check_all_at: Option<Millis>,
    /// The time of the last check of all offers.
    checked_all: Millis,
}

impl OutstandingOffers {
    pub(crate) fn insert(&mut self, offer: OutstandingOffer) {
        let agent_ix = offer.agent_ix;
        self.agent_of.insert(offer.id.clone(), agent_ix);
        let empty = AgentOffers { offers: Vec::new(), check_at: Millis::FOREVER };
        let agent = self.by_agent.entry(agent_ix).or_insert(empty);
        let check_at = agent.check_at.min(offer.deadline);
        agent.offers.push(offer);
        self.schedule(agent_ix, check_at);
    }

    /// Sets the time of an agent's next check.
    pub(crate) fn schedule(&mut self, agent_ix: AgentIx, at: Millis) {
        if let Some(agent) = self.by_agent.get_mut(&agent_ix) {
            self.checks.remove(&(agent.check_at, agent_ix));
            agent.check_at = at;
            self.checks.insert((at, agent_ix));
        }
    }

    pub(crate) fn remove(&mut self, id: &OfferId) {
        let Some(agent_ix) = self.agent_of.remove(id) else { return };
        let Some(agent) = self.by_agent.get_mut(&agent_ix) else { return };
        agent.offers.retain(|offer| offer.id != *id);
        if agent.offers.is_empty() {
            self.remove_agent(agent_ix);
        }
    }

    pub(crate) fn remove_agent(&mut self, agent_ix: AgentIx) {
        let Some(agent) = self.by_agent.remove(&agent_ix) else { return };
        self.checks.remove(&(agent.check_at, agent_ix));
        for offer in agent.offers {
            self.agent_of.remove(&offer.id);
        }
    }

    pub(crate) fn of_agent(&self, agent_ix: AgentIx) -> Vec<OutstandingOffer> {
        self.by_agent.get(&agent_ix).map(|agent| agent.offers.clone()).unwrap_or_default()
    }

    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut OutstandingOffer> {
        self.by_agent.values_mut().flat_map(|agent| &mut agent.offers)
    }

    /// The time of the first check, without regard to a pause; `None` if there are no offers.
    pub(crate) fn first_check(&self) -> Option<Millis> {
        let (first, _) = self.checks.first()?;
        Some(self.check_all_at.map_or(*first, |all| all.min(*first)))
    }

    /// The first agent whose check is due.
    pub(crate) fn first_due(&self, now: Millis) -> Option<AgentIx> {
        let (at, agent_ix) = self.checks.first()?;
        if *at <= now { Some(*agent_ix) } else { None }
    }

    /// Schedules a check of all offers, because they may have a new competitor.
    pub(crate) fn check_all_soon(&mut self) {
        if !self.checks.is_empty() {
            self.check_all_at = Some(self.checked_all.saturating_add(CHECK_ALL_INTERVAL));
        }
    }

    /// Makes every agent due now, if the check of all offers is due.
    pub(crate) fn begin_check_of_all(&mut self, now: Millis) {
        if self.check_all_at.take_if(|at| *at <= now).is_some() {
            self.checked_all = now;
            let later: Vec<_> = self.checks.iter().filter(|(at, _)| *at > now).copied().collect();
            for (_, agent_ix) in later {
                self.schedule(agent_ix, now);
            }
        }
    }
}

/// Releases the quota of offers (`sign` −1), or takes it again (1).
pub(crate) fn book_in_quota(accounting: &mut Accounting, offers: &[OutstandingOffer], sign: i64) {
    if accounting.quotas.is_empty() {
        return;
    }
    for offer in offers {
        let quota = accounting.clients.get(offer.client).quota;
        for (kind, amount) in accounting.kinds.amounts_of(&offer.resources.without_allocation(), counts) {
            accounting.quotas.give(quota, kind, amount.wrapping_mul(sign));
        }
    }
}
