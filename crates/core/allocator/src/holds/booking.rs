//! Offers the holds that fit, and lets the others count as used for the rest of a plan.

use mesarch_types::{DemandKind, FrameworkId, Millis, Quantities, Resources, Role};

use super::{excess, fits, take_up_to, usable};
use crate::{
    allocation_cycle::{AgentRemainder, AllocationCycle},
    allocator::Allocator,
    index::{AgentIx, ClientIx},
    quota::{QuotaBounds, counts},
    resource_kinds::{Amount, FreeResources},
};

/// Maximum number of agents besides its own that a hold tries in one plan. The later stages offer the rest.
const OTHER_AGENTS_MAX: usize = 1024;

/// The amounts that one hold adds to the accounting.
#[derive(Debug)]
pub(crate) struct HoldBooking {
    client: ClientIx,
    /// The whole hold, which counts in shares.
    share: Vec<Amount>,
    /// The unreserved part that is free already, or the whole demand of a replacement without a hold. It uses
    /// quota, and is no headroom for guarantees.
    gathered: Vec<Amount>,
    /// The part that others still use. It only uses quota.
    missing: Vec<Amount>,
}

impl Allocator {
    /// Offers or books each hold. Only the holds that come before a hold count against it.
    pub(crate) fn serve_holds(&mut self, cycle: &mut AllocationCycle) -> Vec<HoldBooking> {
        let (mut replacements, others): (Vec<ClientIx>, Vec<ClientIx>) = self
            .owners_in_order()
            .into_iter()
            .partition(|client| self.holds.waiting[client].demand.kind == DemandKind::Replacement);
        replacements.extend(self.replacements_in_line());

        let mut bookings = self.offer_or_book(replacements, cycle);
        self.book_lost_quota(1);
        bookings.extend(self.offer_or_book(others, cycle));
        bookings
    }

    /// The replacements in roles with quota that wait for their turn to get a hold.
    ///
    /// A lost agent can free the quota of several services, but a role has one hold at a time. The other
    /// replacements are therefore served like holds without a place, so that no waiting task takes their
    /// quota.
    fn replacements_in_line(&self) -> Vec<ClientIx> {
        if self.quotas.is_empty() {
            return Vec::new();
        }

        let mut replacements = Vec::new();
        for (client, waiting) in self.holds.without_hold() {
            let has_quota = self.clients.get(client).quota.is_some();
            if waiting.demand.kind == DemandKind::Replacement && has_quota && !waiting.is_paused(self.now) {
                replacements.push(client);
            }
        }
        replacements
    }

    fn offer_or_book(&mut self, clients: Vec<ClientIx>, cycle: &mut AllocationCycle) -> Vec<HoldBooking> {
        let mut bookings = Vec::new();
        for client in clients {
            if cycle.plans.len() >= cycle.offers_max || !self.offer_hold(client, cycle) {
                bookings.push(self.book_hold(client));
            }
        }
        bookings
    }

    /// Books the holds of all frameworks but `except`.
    pub(crate) fn book_holds(&mut self, except: &FrameworkId) -> Vec<HoldBooking> {
        let except = self.clients.framework(except);
        let mut bookings = Vec::new();
        for client in self.owners_in_order().into_iter().chain(self.replacements_in_line()) {
            if Some(self.clients.get(client).framework) != except {
                bookings.push(self.book_hold(client));
            }
        }
        self.book_lost_quota(1);
        bookings
    }

    pub(crate) fn unbook_holds(&mut self, bookings: &[HoldBooking]) {
        self.book_lost_quota(-1);
        for booking in bookings {
            self.tree.subtract_held(self.clients.get(booking.client).leaf, &booking.share);
            self.book_hold_in_quota(booking, -1);
        }
        self.holds.gathered.clear();
    }

    /// Removes what the booked holds have gathered from the free resources of an agent.
    pub(crate) fn without_holds(&mut self, agent_ix: AgentIx, free: FreeResources) -> FreeResources {
        let Some(gathered) = self.holds.gathered.get(&agent_ix) else { return free };
        self.kinds.free_resources(free.resources.saturating_sub(gathered), &self.config.min_allocatable)
    }

    /// The free resources of an agent that a role can use beside the booked holds.
    pub(crate) fn free_for(&self, role: &Role, agent_ix: AgentIx) -> Resources {
        let free = usable(&self.agents.slots[agent_ix].free_resources(), role);
        match self.holds.gathered.get(&agent_ix) {
            Some(gathered) => free.saturating_sub(gathered),
            None => free,
        }
    }

    /// The known agents of a client's hold, once for each task.
    pub(super) fn places_of(&self, client: ClientIx) -> Vec<AgentIx> {
        let places = self.holds.waiting[&client].wait.hold.iter().flat_map(|hold| &hold.places);
        places.filter_map(|agent| self.agents.find(agent)).collect()
    }

    /// Plans the offers for a hold. Returns false if its demand does not fit.
    fn offer_hold(&mut self, client: ClientIx, cycle: &mut AllocationCycle) -> bool {
        if self.holds.waiting[&client].demand.tasks > 1 {
            return self.offer_gang(client, cycle);
        }

        // Another agent may have room sooner. In the later stages, the hold would count against its owner.
        let mut agents = self.places_of(client);
        agents.extend(self.agents.dirty.ones().take(OTHER_AGENTS_MAX).map(AgentIx));
        for agent_ix in agents {
            if let Some((mut remainder, resources)) = self.offer_for_demand(client, agent_ix, cycle.now) {
                *self.holds.gathered.entry(agent_ix).or_default() += &resources;
                self.give(&mut remainder, client, resources, cycle);
                return true;
            }
        }
        false
    }

    fn offer_for_demand(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        now: Millis,
    ) -> Option<(AgentRemainder, Resources)> {
        let demand = &self.holds.waiting[&client].demand;
        let agent = &mut self.agents.slots[agent_ix];
        let free = agent.free(&mut self.kinds, &self.config.min_allocatable);
        if !fits(&demand.size, &free.resources) || !demand.allows(&agent.id) {
            return None;
        }

        // `remainder` resets the agent's marks, so the later stages must visit the agent too.
        self.agents.dirty.set(agent_ix.0);
        let remainder = self.remainder(agent_ix)?;
        let offer = self.eligibility(agent_ix, now).in_any_stage(client, &remainder.free_resources).ok()?;
        let size = &self.holds.waiting[&client].demand.size;
        if fits(size, &offer.resources) { Some((remainder, offer.resources)) } else { None }
    }

    fn book_hold(&mut self, client: ClientIx) -> HoldBooking {
        let size = self.holds.waiting[&client].demand.size.clone();
        let mut booking =
            HoldBooking { client, share: Vec::new(), gathered: Vec::new(), missing: Vec::new() };
        if !self.holds.owners.has(client.0) {
            booking.gathered =
                size.iter().map(|(name, amount)| (self.kinds.number(name), amount.0)).collect();
            // No event marks the end of this booking, so the next interval plans again.
            self.quotas.loosened = true;
        }

        let may_gather = self.may_gather(client);
        for agent_ix in self.places_of(client) {
            let mut gathered = take_up_to(&size, &self.free_for(&self.clients.get(client).role, agent_ix));
            if !may_gather {
                // No other team could use the role's reservations.
                gathered = gathered.filter(|resource| !counts(resource));
            }
            let gathered = self.beside_guarantees(client, gathered, &booking.gathered);
            self.kinds.amounts(&gathered, &mut booking.gathered, counts);
            for (name, amount) in size.iter() {
                let kind = self.kinds.number(name);
                booking.share.push((kind, amount.0));
                booking.missing.push((kind, amount.saturating_sub(gathered.size_of(name)).0));
            }
            *self.holds.gathered.entry(agent_ix).or_default() += &gathered;
        }

        self.tree.replace_held(self.clients.get(client).leaf, &booking.share);
        self.book_hold_in_quota(&booking, 1);
        booking
    }

    /// Returns false for new work that the limit of its role would not let start, even if it had the room.
    ///
    /// Such a hold first gathers quota. Any room would stay idle until a task of the role ends.
    fn may_gather(&self, client: ClientIx) -> bool {
        let demand = &self.holds.waiting[&client].demand;
        if demand.kind == DemandKind::Replacement || self.clients.get(client).quota.is_none() {
            return true;
        }

        // Reservations are a part of the role's consumption already.
        let mut needed = demand.total();
        for agent_ix in self.places_of(client) {
            let free = take_up_to(&demand.size, &self.free_for(&self.clients.get(client).role, agent_ix));
            needed = needed.saturating_sub(&free.filter(|resource| !counts(resource)).quantities());
        }
        excess(&needed, &self.unused_limit(client)).is_empty()
    }

    /// The amounts that the limit of a client's role has left. Resources without an entry are unlimited.
    pub(super) fn unused_limit(&self, client: ClientIx) -> Quantities {
        let room = self.quotas.room(self.clients.get(client).quota);
        QuotaBounds { headroom: Default::default(), ..room }.target(&self.kinds).unwrap_or_default()
    }

    /// Takes the quota of a hold (`sign` 1), or releases it (−1).
    fn book_hold_in_quota(&mut self, booking: &HoldBooking, sign: i64) {
        let quota = self.clients.get(booking.client).quota;
        for (kind, amount) in &booking.gathered {
            self.quotas.give(quota, *kind, amount.wrapping_mul(sign));
        }

        let Some(quota) = quota else { return };
        for (kind, amount) in &booking.missing {
            self.quotas.consume(quota, *kind, amount.wrapping_mul(sign));
        }
    }
}
