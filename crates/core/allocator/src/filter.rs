//! Offer filters. Each agent stores its filters, and an index finds them by expiry time.

use std::collections::BTreeSet;

use mesarch_types::{Millis, Resources};

use crate::{
    agent::{Agent, Declined, Filter},
    client::Clients,
    index::{AgentIx, ClientIx},
};

/// Maximum number of filters of one client on one agent. At the limit, the filter that expires first is
/// removed.
const FILTERS_PER_PAIR_MAX: usize = 8;

impl Filter {
    /// Returns true if this filter blocks all resources of `other` for at least as long.
    fn covers(&self, other: &Self) -> bool {
        self.refusal.until >= other.refusal.until && self.refusal.refused.contains(&other.refusal.refused)
    }
}

/// Index of all filters by expiry time, with their number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filters {
    pub(crate) ends: BTreeSet<(Millis, AgentIx, ClientIx)>,
    pub(crate) count: usize,
    pub(crate) evicted: u64,
}

impl Filters {
    pub(crate) fn first_end(&self) -> Option<Millis> {
        self.ends.first().map(|(until, ..)| *until)
    }

    /// Adds a filter, unless the client already has one that covers the same resources for at least as long.
    pub(crate) fn insert(&mut self, agent_ix: AgentIx, agent: &mut Agent, new: Filter) {
        // Remove the filters of earlier generations, and those that the new filter makes redundant.
        self.retain(agent_ix, agent, new.client, |old| old.generation == new.generation && !new.covers(old));

        let range = range_of(agent, new.client);
        if agent.filters[range.clone()].iter().any(|old| old.covers(&new)) {
            return;
        }

        if range.len() >= FILTERS_PER_PAIR_MAX {
            let soonest = agent.filters[range.clone()].iter().map(|old| old.refusal.until).min();
            self.evicted += 1;
            self.retain(agent_ix, agent, new.client, |old| Some(old.refusal.until) != soonest);
        }

        self.ends.insert((new.refusal.until, agent_ix, new.client));
        let end = range_of(agent, new.client).end;
        agent.filters.insert(end, new);
        self.count += 1;
    }

    /// Removes the filters of `client` for which `keep` returns false.
    pub(crate) fn retain(
        &mut self,
        agent_ix: AgentIx,
        agent: &mut Agent,
        client: ClientIx,
        keep: impl Fn(&Filter) -> bool,
    ) {
        let range = range_of(agent, client);
        let removed = agent.filters[range.clone()].iter().filter(|filter| !keep(filter));
        let ends: Vec<Millis> = removed.map(|filter| filter.refusal.until).collect();
        if ends.is_empty() {
            return;
        }

        self.count -= ends.len();
        let kept: Vec<Filter> =
            agent.filters[range.clone()].iter().filter(|filter| keep(filter)).cloned().collect();
        for until in ends {
            // Two filters of one client may expire at the same time and then share an index entry.
            if !kept.iter().any(|filter| filter.refusal.until == until) {
                self.ends.remove(&(until, agent_ix, client));
            }
        }
        agent.filters.splice(range, kept);
    }

    /// Removes all filters of the agent.
    pub(crate) fn forget_all(&mut self, agent_ix: AgentIx, agent: &mut Agent) {
        self.count -= agent.filters.len();
        for filter in agent.filters.drain(..) {
            self.ends.remove(&(filter.refusal.until, agent_ix, filter.client));
        }
        agent.declined.clear();
        agent.blocked.clear_all();
    }
}

/// The range of the client's filters in the agent's list.
fn range_of(agent: &Agent, client: ClientIx) -> std::ops::Range<usize> {
    let start = agent.filters.partition_point(|filter| filter.client < client);
    let length = agent.filters[start..].iter().take_while(|filter| filter.client == client).count();
    start..start + length
}

/// The time until which a filter blocks an offer of `offerable` to `client`; `None` if no filter blocks it.
pub(crate) fn blocked_until(
    agent: &Agent,
    clients: &Clients,
    client: ClientIx,
    offerable: &Resources,
    now: Millis,
) -> Option<Millis> {
    let generation = clients.get(client).generation;
    let blocking = agent.filters[range_of(agent, client)]
        .iter()
        .filter(|filter| filter.generation == generation && filter.refusal.blocks(offerable, now));
    blocking.map(|filter| filter.refusal.until).max()
}

/// Returns true if `client` has declined all of `offerable` since the last tick.
pub(crate) fn just_declined(
    agent: &Agent,
    clients: &Clients,
    client: ClientIx,
    offerable: &Resources,
) -> bool {
    let generation = clients.get(client).generation;
    let mut own = agent.declined.iter().filter(|declined| declined.belongs_to(client, generation));
    own.any(|declined| declined.resources.contains(offerable))
}

impl Declined {
    fn belongs_to(&self, client: ClientIx, generation: u32) -> bool {
        self.client == client && self.generation == generation
    }
}

impl Agent {
    /// Records declined resources, and adds them to those declined earlier in this interval.
    pub(crate) fn note_declined(
        &mut self,
        client: ClientIx,
        generation: u32,
        resources: &Resources,
        interval: u64,
    ) {
        self.begin_interval(interval);
        match self.declined.iter_mut().find(|declined| declined.belongs_to(client, generation)) {
            Some(declined) => declined.resources += resources,
            None => self.declined.push(Declined { client, generation, resources: resources.clone() }),
        }
    }

    /// Records that a client took resources, which then no longer count as declined.
    pub(crate) fn note_taken(&mut self, client: ClientIx, resources: &Resources) {
        for declined in self.declined.iter_mut().filter(|declined| declined.client == client) {
            declined.resources = declined.resources.saturating_sub(resources);
            self.blocked.clear(client.0);
        }
        self.declined.retain(|declined| !declined.resources.is_empty());
    }
}
