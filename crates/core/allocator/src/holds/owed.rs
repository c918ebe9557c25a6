//! Offers room to the owed slots of services before all other work.
//!
//! An owed slot needs no quota of its own team, so it is offered exactly its size. All owed slots that fit
//! get their offers before any hold is booked. A large one that fits nowhere thus delays no small one.

use mesarch_types::{Quantities, Resources};

use super::{ClaimKey, excess, fits_on, take_up_to};
use crate::{
    allocation_cycle::AllocationCycle,
    allocator::Allocator,
    filter::blocked_until,
    index::{AgentIx, ClientIx},
    quota::counts,
};

/// Maximum number of agents besides its own that a claim tries in one plan. The later stages offer the rest.
const OTHER_AGENTS_MAX: usize = 1024;

impl Allocator {
    /// Plans the offers for the owed slots that fit: first for empty ones, and then by their waits.
    pub(super) fn serve_owed_slots(&mut self, cycle: &mut AllocationCycle) {
        let open = self.holds.owed.iter().filter(|key| self.holds.claims[key].open_tasks() > 0);
        let mut keys: Vec<ClaimKey> = open.cloned().collect();
        keys.sort_by_cached_key(|key| (key.id.kind, self.holds.claims[key].since, self.names_of(key.client)));

        for key in keys {
            if cycle.plans.len() < cycle.offers_max {
                self.serve_owed_claim(&key, cycle);
            }
            self.holds.needs_update |= self.lacks_places(&key);
        }
    }

    fn serve_owed_claim(&mut self, key: &ClaimKey, cycle: &mut AllocationCycle) {
        // Each round gives every agent one more task, because the stack spreads its instances.
        let agents = self.agents_to_try(key);
        let mut offers = vec![(0, Resources::default()); agents.len()];
        let mut open = self.holds.claims[key].open_tasks();
        let mut bounds = self.quota_of_claim(key);
        let tasks_per_agent =
            self.holds.claims[key].demand.tasks_per_agent.map_or(usize::MAX, |max| max as usize);

        let mut candidates: Vec<usize> = (0..agents.len()).collect();
        while open > 0 && !candidates.is_empty() {
            candidates.retain(|position| {
                let (tasks, offer) = &mut offers[*position];
                if open == 0 || *tasks >= tasks_per_agent {
                    return false;
                }
                let Some(task) = self.room_for_task(key, agents[*position], offer, &bounds) else {
                    return false;
                };

                bounds = bounds.saturating_sub(&task.filter(counts).quantities());
                *offer += &task;
                *tasks += 1;
                open -= 1;
                true
            });
        }

        for (agent_ix, (tasks, offer)) in agents.into_iter().zip(offers).filter(|(_, (tasks, _))| *tasks > 0)
        {
            self.offer_exactly(key.client, agent_ix, offer, cycle);
            if let Some(claim) = self.holds.claims.get_mut(key) {
                claim.offered.extend(std::iter::repeat_n(agent_ix, tasks));
                claim.offered_at = self.now;
            }
        }
    }

    /// The agents of a claim's hold, and then the others that have changed, each once.
    pub(super) fn agents_to_try(&self, key: &ClaimKey) -> Vec<AgentIx> {
        let mut agents = self.places_of(key);
        agents.dedup();

        let mut others = if self.holds.claims[key].demand.agents.is_some() {
            self.named_agents(key)
        } else {
            self.agents.dirty.ones().take(OTHER_AGENTS_MAX).map(AgentIx).collect()
        };
        others.retain(|agent_ix| self.may_have_changed(*agent_ix) && !agents.contains(agent_ix));
        agents.append(&mut others);
        agents
    }

    /// Returns false if the last plan has left an agent to nobody, and the next one would do the same.
    pub(super) fn may_have_changed(&self, agent_ix: AgentIx) -> bool {
        self.agents.dirty.has(agent_ix.0) || self.agents.withheld_for_quota.has(agent_ix.0)
    }

    /// Returns the resources for one more task of a stack's claim beside `earlier` ones, if the agent may be
    /// offered and the quota `bounds` allow that. The first task gets all ports, among which the stack
    /// chooses.
    pub(super) fn room_for_task(
        &self,
        key: &ClaimKey,
        agent_ix: AgentIx,
        earlier: &Resources,
        bounds: &Quantities,
    ) -> Option<Resources> {
        let demand = &self.holds.claims[key].demand;
        let agent = &self.agents.slots[agent_ix];
        if !self.is_offerable(agent_ix) || !demand.allows(&agent.id) {
            return None;
        }

        // Stacks do not use the volumes and disks of frameworks.
        let free = self.free_for(&self.clients.get(key.client).role, agent_ix);
        let room = free.filter(|resource| resource.disk.is_none()).saturating_sub(earlier);
        if !fits_on(demand, agent.total(), &room)
            || self.eligibility(agent_ix, self.now).admit(key.client).is_err()
        {
            return None;
        }

        let task = &take_up_to(&demand.size, &room) + &room.non_scalars();
        let is_declined =
            blocked_until(agent, &self.clients, key.client, &(earlier + &task), self.now).is_some();
        let has_quota = excess(&task.filter(counts).quantities(), bounds).is_empty();
        if has_quota && !is_declined { Some(task) } else { None }
    }

    /// Plans an offer before the stages that go from agent to agent.
    pub(crate) fn offer_exactly(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        resources: Resources,
        cycle: &mut AllocationCycle,
    ) {
        // `remainder` resets the agent's marks, so the later stages must visit the agent too.
        self.agents.dirty.set(agent_ix.0);
        if let Some(mut remainder) = self.remainder(agent_ix) {
            *self.holds.gathered.entry(agent_ix).or_default() += &resources;
            self.give(&mut remainder, client, resources, cycle);
        }
    }

    /// Returns true if a slot that owns quota could start in these resources of an agent.
    pub(crate) fn has_slot_for(&self, client: ClientIx, agent_ix: AgentIx, resources: &Resources) -> bool {
        let agent = &self.agents.slots[agent_ix];
        self.holds.claims.range(ClaimKey::range_of(client)).any(|(key, claim)| {
            let demand = &claim.demand;
            !demand.granted.is_empty()
                && demand.allows(&agent.id)
                && fits_on(demand, agent.total(), resources)
                && excess(&demand.size, &self.quota_of_claim(key)).is_empty()
        })
    }
}
