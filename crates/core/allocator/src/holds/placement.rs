//! Chooses the agents of a new hold.
//!
//! An agent is *suitable* if constraints, room and quota would allow the task beside services alone. All
//! other tasks may end. Their run times are unknown, but a task that has run for long tends to run on.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesarch_types::{AgentId, Demand, LaunchId, Quantities, Resources};

use super::{excess, fits, take_up_to, usable};
use crate::{
    allocator::Allocator,
    eligibility::Refusal,
    filter::blocked_until,
    hash::mix,
    index::{AgentIx, ClientIx, QuotaIx},
    quota::counts,
};

/// Maximum number of agents that one search compares. With more, each search takes another sample.
const SEARCH_AGENTS_MAX: usize = 512;

/// The facts about running work that the allocator does not track. Resources have no allocated role.
pub trait Workload {
    /// The resources of the services on an agent.
    fn services_on(&self, agent: &AgentId) -> Resources;

    /// The quota that the services of a top-level role use.
    fn services_of(&self, team: &str) -> Quantities;

    /// The quota that the services of all roles use on the agents that `includes` accepts.
    fn all_services(&self, includes: impl Fn(&AgentId) -> bool) -> Quantities;

    /// The regular tasks and executors on an agent that belong to no service.
    fn tasks_on(&self, agent: &AgentId) -> Vec<(LaunchId, Resources)>;
}

/// Room for one task on a suitable agent.
struct Candidate {
    agent_ix: AgentIx,
    /// The oldest task that must end; `None` if no task is in the way.
    obstacle: Option<LaunchId>,
    /// The quota that the task would use.
    quota: Quantities,
}

impl Allocator {
    /// Returns true if an agent could be offered for a task of the demand, were it empty.
    pub(super) fn can_take(&self, client: ClientIx, demand: &Demand, agent_ix: AgentIx) -> bool {
        let agent = &self.agents.slots[agent_ix];
        if !self.is_offerable(agent_ix) || !demand.allows(&agent.id) || !fits(&demand.size, agent.total()) {
            return false;
        }

        match self.eligibility(agent_ix, self.now).admit(client) {
            Ok(_) => true,
            // A stack narrows its constraints to its best agent for a short time.
            Err(Refusal::Constraint) => demand.agents.is_some(),
            Err(_) => false,
        }
    }

    pub(super) fn agents_to_search(&self, client: ClientIx) -> Vec<AgentIx> {
        let demand = &self.holds.waiting[&client].demand;
        let mut agents: Vec<AgentIx> = match &demand.agents {
            Some(named) => named.iter().filter_map(|agent| self.agents.find(agent)).collect(),
            None => self.agents.slots.iter().map(|(agent_ix, _)| agent_ix).collect(),
        };

        let start = mix(self.now.0) as usize % agents.len().max(1);
        agents.rotate_left(start);
        let possible = agents.into_iter().filter(|agent_ix| self.can_take(client, demand, *agent_ix));
        possible.take(SEARCH_AGENTS_MAX).collect()
    }

    /// Returns an agent for each task of the client's demand; `None` if too few are suitable.
    pub(super) fn choose_places(
        &self,
        client: ClientIx,
        agents: &[AgentIx],
        workload: &impl Workload,
    ) -> Option<Vec<AgentIx>> {
        let mut candidates: Vec<Candidate> =
            agents.iter().flat_map(|agent_ix| self.candidates_on(client, *agent_ix, workload)).collect();

        // Prefer agents without holds, then those where nothing or only young tasks are in the way.
        let held: BTreeSet<&AgentId> = self.holds.all().flat_map(|(_, hold)| &hold.places).collect();
        candidates.sort_by_key(|candidate| {
            let agent = &self.agents.slots[candidate.agent_ix].id;
            (held.contains(agent), candidate.obstacle.map(Reverse), agent)
        });

        let bounds = self.quota_beside_services(client, workload);
        let mut quota = Quantities::default();
        let mut places = Vec::new();
        for candidate in candidates {
            let with_candidate = quota.saturating_add(&candidate.quota);
            if !excess(&with_candidate, &bounds).is_empty() {
                continue;
            }

            quota = with_candidate;
            places.push(candidate.agent_ix);
            if places.len() == self.holds.waiting[&client].demand.tasks as usize {
                return Some(places);
            }
        }
        None
    }

    /// Returns a candidate for each task of the demand that fits on an agent beside its services.
    fn candidates_on(&self, client: ClientIx, agent_ix: AgentIx, workload: &impl Workload) -> Vec<Candidate> {
        let demand = &self.holds.waiting[&client].demand;
        let role = &self.clients.get(client).role;
        let agent = &self.agents.slots[agent_ix];
        let mut room = usable(&agent.total().saturating_sub(&workload.services_on(&agent.id)), role);

        let mut tasks = workload.tasks_on(&agent.id);
        tasks.sort_by_key(|(launch, _)| *launch);
        let mut in_use = Resources::sum(tasks.iter().map(|(_, resources)| resources));

        let mut obstacle = None;
        let mut candidates = Vec::new();
        for _ in 0..demand.tasks_in(&room) {
            // A client that has declined this much does not wait because of its size.
            let place = take_up_to(&demand.size, &room);
            if blocked_until(agent, &self.clients, client, &place, self.now).is_some() {
                break;
            }

            // Let the youngest tasks end until there is room.
            while !fits(&demand.size, &room.saturating_sub(&in_use))
                && let Some((launch, resources)) = tasks.pop()
            {
                in_use = in_use.saturating_sub(&resources);
                obstacle = Some(launch);
            }

            room = room.saturating_sub(&place);
            candidates.push(Candidate { agent_ix, obstacle, quota: place.filter(counts).quantities() });
        }
        candidates
    }

    /// Returns true if the quotas would allow the tasks of a client's hold beside services alone.
    pub(super) fn quota_allows_hold(&self, client: ClientIx, workload: &impl Workload) -> bool {
        let size = &self.holds.waiting[&client].demand.size;
        let role = &self.clients.get(client).role;

        let mut rooms = BTreeMap::new();
        let mut quota = Quantities::default();
        for agent_ix in self.places_of(client) {
            let room =
                rooms.entry(agent_ix).or_insert_with(|| usable(self.agents.slots[agent_ix].total(), role));
            let place = take_up_to(size, room);
            *room = room.saturating_sub(&place);
            quota = quota.saturating_add(&place.filter(counts).quantities());
        }

        excess(&quota, &self.quota_beside_services(client, workload)).is_empty()
    }

    /// The most that a client could get under its limit and the guarantees of other roles, if all roles ran
    /// only services. Resources without an entry are unlimited.
    fn quota_beside_services(&self, client: ClientIx, workload: &impl Workload) -> Quantities {
        let entry = self.clients.get(client);
        let limits = entry.quota.map(|quota| self.quotas.get(quota).unreserved_limits(&self.kinds));
        let mut bounds = limits.unwrap_or_default();

        // Sums over services are expensive, so each is taken only if a bound needs it.
        if !bounds.is_empty() {
            bounds = bounds.saturating_sub(&workload.services_of(entry.role.top_level()));
        }

        let mut unmet = Quantities::default();
        for other in self.quotas.all().filter(|quota| Some(*quota) != entry.quota) {
            unmet = unmet.saturating_add(&self.guarantees_beside_services(other, workload));
        }
        if unmet.is_empty() {
            return bounds;
        }

        let services = workload.all_services(|agent| {
            self.agents.find(agent).is_some_and(|agent_ix| self.is_offerable(agent_ix))
        });
        let rest = self.quotas.capacity(&self.kinds).saturating_sub(&services).saturating_sub(&unmet);
        let own =
            entry.quota.map(|quota| self.guarantees_beside_services(quota, workload)).unwrap_or_default();
        for (name, _) in unmet.iter() {
            // A role is offered its own guarantee even if the cluster has become too small for all of them.
            let available = rest.get(name).max(own.get(name));
            bounds.set(name.clone(), bounds.get_exact(name).map_or(available, |limit| limit.min(available)));
        }
        bounds
    }

    /// The part of a role's guarantees that neither its reservations nor its services use.
    fn guarantees_beside_services(&self, quota_ix: QuotaIx, workload: &impl Workload) -> Quantities {
        let role_quota = self.quotas.get(quota_ix);
        let guarantees = role_quota.unreserved_guarantees(&self.kinds);
        if guarantees.is_empty() {
            return guarantees;
        }

        guarantees.saturating_sub(&workload.services_of(role_quota.quota.role().top_level()))
    }
}
