//! Offers the holds that fit, and lets the others count as used for the rest of a plan.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{DemandKind, FrameworkId, Quantities, Resources, Role};

use super::{
    ClaimKey, excess, fits_on,
    room::{fixed_ports, take_up_to, usable},
};
use crate::{
    allocation_cycle::AllocationCycle,
    allocator::Allocator,
    eligibility::sum_of,
    index::{AgentIx, ClientIx},
    quota::{QuotaBounds, counts},
    resource_kinds::{Amount, FreeResources},
};

/// The amounts that one hold adds to the accounting.
#[derive(Debug)]
pub(crate) struct HoldBooking {
    client: ClientIx,
    /// The free resources that it takes on each agent.
    room: Vec<(AgentIx, Resources)>,
    /// The whole hold, which counts in shares.
    share: Vec<Amount>,
    /// The unreserved part that is free already. It is no headroom for guarantees.
    gathered: Vec<Amount>,
    /// The part that the role's guarantee covers. It needs no headroom elsewhere.
    guaranteed: Vec<Amount>,
    /// The rest, without the quota that its slots own anyway. It counts only for the limit, so that it cannot
    /// use up a guarantee that other slots own.
    kept: Vec<Amount>,
}

impl Allocator {
    /// Runs the stages that precede those that go from agent to agent. Returns the bookings of the holds that
    /// still wait.
    pub(crate) fn serve_claims(&mut self, cycle: &mut AllocationCycle) -> Vec<HoldBooking> {
        self.serve_owed_slots(cycle);
        let of_owed_slots: Vec<_> =
            self.holds_in_order().into_iter().filter(|key| key.id.kind.is_owed()).collect();
        let mut bookings = self.book_all(&of_owed_slots);
        self.withhold_arrivals();

        self.pass_holds(DemandKind::Service, cycle);

        // Only the holds that come before a hold count against it.
        let mut of_new_work = Vec::new();
        for key in self.new_work_in_order() {
            if cycle.plans.len() >= cycle.offers_max || !self.offer_hold(&key, cycle) {
                of_new_work.push(self.book_hold(&key));
            }
        }
        self.refresh_order();
        self.serve_gangs(cycle);

        if !self.holds.passing.is_empty() && !of_new_work.is_empty() {
            self.unbook_all(of_new_work);
            self.pass_holds(DemandKind::Job, cycle);
            of_new_work = self.book_all(&self.new_work_in_order());
        }
        bookings.append(&mut of_new_work);
        bookings
    }

    /// The holds of new work that wait for an offer, in order.
    pub(super) fn new_work_in_order(&self) -> Vec<ClaimKey> {
        self.holds_in_order().into_iter().filter(|key| !key.id.kind.is_owed()).collect()
    }

    /// Books the holds of all frameworks but `except`, outside of a plan.
    pub(crate) fn book_holds(&mut self, except: &FrameworkId) -> Vec<HoldBooking> {
        let except = self.clients.framework(except);
        let mut keys = self.holds_in_order();
        keys.retain(|key| Some(self.clients.get(key.client).framework) != except);
        self.book_all(&keys)
    }

    pub(super) fn book_all(&mut self, keys: &[ClaimKey]) -> Vec<HoldBooking> {
        let bookings = keys.iter().map(|key| self.book_hold(key)).collect();
        self.refresh_order();
        bookings
    }

    /// Ends the last bookings of a plan or a query.
    pub(crate) fn unbook_holds(&mut self, bookings: Vec<HoldBooking>) {
        self.unbook_all(bookings);
        self.holds.gathered.clear();
    }

    pub(super) fn unbook_all(&mut self, bookings: Vec<HoldBooking>) {
        for booking in bookings {
            self.tree.subtract_held(self.clients.get(booking.client).leaf, &booking.share);
            self.book_hold_in_quota(&booking, -1);
            for (agent_ix, room) in &booking.room {
                let gathered = self.holds.gathered.entry(*agent_ix).or_default();
                *gathered = gathered.saturating_sub(room);
            }
        }
        self.refresh_order();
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

    /// Plans the offers for the hold of new work. Returns false if its demand does not fit.
    fn offer_hold(&mut self, key: &ClaimKey, cycle: &mut AllocationCycle) -> bool {
        if self.holds.claims[key].demand.is_gang() {
            return self.offer_gang(key.client, None, cycle);
        }

        // Another agent may have room sooner. In the later stages, the hold would count against its owner.
        for agent_ix in self.agents_to_try(key) {
            if let Some(resources) = self.offer_for_demand(key, agent_ix) {
                self.offer_exactly(key.client, agent_ix, resources, cycle);
                return true;
            }
        }
        false
    }

    /// Returns all that the client of a claim may get of an agent, if that meets the demand.
    pub(super) fn offer_for_demand(&mut self, key: &ClaimKey, agent_ix: AgentIx) -> Option<Resources> {
        let demand = &self.holds.claims[key].demand;
        let agent = &mut self.agents.slots[agent_ix];
        let free = agent.free(&mut self.kinds, &self.config.min_allocatable);
        if !fits_on(demand, agent.total(), &free.resources) || !demand.allows(&agent.id) {
            return None;
        }

        // `remainder` resets the agent's marks, so the later stages must visit the agent too.
        self.agents.dirty.set(agent_ix.0);
        let remainder = self.remainder(agent_ix)?;
        let eligibility = self.eligibility(agent_ix, self.now);
        let offer = eligibility.in_any_stage(key.client, &remainder.free_resources).ok()?.resources;
        if fits_on(&self.holds.claims[key].demand, eligibility.agent.total(), &offer) {
            Some(offer)
        } else {
            None
        }
    }

    fn book_hold(&mut self, key: &ClaimKey) -> HoldBooking {
        let client = key.client;
        let claim = &self.holds.claims[key];
        let mut booking = HoldBooking {
            client,
            room: Vec::new(),
            share: Vec::new(),
            gathered: Vec::new(),
            guaranteed: Vec::new(),
            kept: Vec::new(),
        };
        let mut charged = Quantities::default();
        let mut granted = Quantities::default();

        let may_gather = self.may_gather(key);
        for agent_ix in self.places_of(key).into_iter().take(claim.open_tasks()) {
            let free = self.free_for(&self.clients.get(client).role, agent_ix);
            let mut gathered = &take_up_to(&claim.demand.size, &free) + &fixed_ports(&claim.demand, &free);
            if !may_gather {
                // No other team could use the role's reservations.
                gathered = gathered.filter(|resource| resource.reserved_role().is_some());
            }
            let gathered = self.beside_guarantees(key, gathered, &booking.gathered);

            self.kinds.amounts(&gathered, &mut booking.gathered, counts);
            for (name, amount) in claim.demand.size.iter() {
                booking.share.push((self.kinds.number(name), amount.0));
            }
            let reserved = gathered.filter(|resource| resource.reserved_role().is_some()).quantities();
            charged = charged.saturating_add(&claim.demand.size.saturating_sub(&reserved));
            granted = granted.saturating_add(&claim.demand.granted);

            *self.holds.gathered.entry(agent_ix).or_default() += &gathered;
            self.holds.booked_agents.set(agent_ix.0);
            booking.room.push((agent_ix, gathered));
        }

        if let Some(quota) = self.clients.get(client).quota {
            for (name, _) in claim.demand.size.iter() {
                let kind = self.kinds.number(name);
                let amount = charged.get(name).0;
                let granted = granted.get(name).0;
                let guaranteed = self.quotas.get(quota).usable_guarantee(kind, granted).min(amount);
                booking.guaranteed.push((kind, guaranteed));
                booking.kept.push((kind, amount.saturating_sub(guaranteed).saturating_sub(granted)));
            }
        }

        self.tree.replace_held(self.clients.get(client).leaf, &booking.share);
        self.book_hold_in_quota(&booking, 1);
        booking
    }

    /// Returns false for work that the limit of its role would not let start, even if it had the room.
    ///
    /// Such a hold first gathers quota. Any room would stay idle until a task of the role ends.
    fn may_gather(&self, key: &ClaimKey) -> bool {
        let demand = &self.holds.claims[key].demand;
        let quota = self.clients.get(key.client).quota;
        if demand.kind.is_owed() || quota.is_none() || on(Fault::GatherBeyondLimit) {
            return true;
        }

        // Reservations are a part of the role's consumption already.
        let mut needed = demand.total().saturating_sub(&demand.granted);
        for agent_ix in self.places_of(key) {
            let free = take_up_to(&demand.size, &self.free_for(&self.clients.get(key.client).role, agent_ix));
            needed = needed.saturating_sub(&free.filter(|resource| !counts(resource)).quantities());
        }

        let limit = QuotaBounds { headroom: Default::default(), ..self.quotas.room(quota) };
        excess(&needed, &limit.target(&self.kinds).unwrap_or_default()).is_empty()
    }

    /// The part of `free` that a hold can gather without the headroom for the guarantees of other roles. The
    /// hold could never use that headroom. `earlier` has the amounts in the hold's other places.
    fn beside_guarantees(&self, key: &ClaimKey, free: Resources, earlier: &[Amount]) -> Resources {
        let mut room = QuotaBounds { limit: Default::default(), ..self.bounds_of_claim(key) };
        for (kind, spare) in &mut room.headroom {
            *spare = spare.saturating_sub(sum_of(earlier, *kind)).max(0);
        }

        let Some(bounds) = room.target(&self.kinds) else { return free };
        let countable = free.filter(counts);
        free.saturating_sub(&countable).saturating_add(&countable.shrink_to_limits(&bounds))
    }

    /// The most that a claim may get now under its limit and the guarantees of other roles. Resources without
    /// an entry are unlimited.
    pub(super) fn quota_of_claim(&self, key: &ClaimKey) -> Quantities {
        self.bounds_of_claim(key).target(&self.kinds).unwrap_or_default()
    }

    fn bounds_of_claim(&self, key: &ClaimKey) -> QuotaBounds {
        let demand = &self.holds.claims[key].demand;
        let granted = |kind| demand.granted.get(self.kinds.name(kind)).0.saturating_mul(demand.tasks.into());
        self.quotas.room_with_guarantee(self.clients.get(key.client).quota, granted)
    }

    /// Takes the quota of a hold (`sign` 1), or releases it (−1).
    fn book_hold_in_quota(&mut self, booking: &HoldBooking, sign: i64) {
        for (kind, amount) in &booking.gathered {
            self.quotas.give(None, *kind, amount.wrapping_mul(sign));
        }

        let Some(quota) = self.clients.get(booking.client).quota else { return };
        for (kind, amount) in &booking.guaranteed {
            self.quotas.consume(quota, *kind, amount.wrapping_mul(sign));
        }
        for (kind, amount) in &booking.kept {
            self.quotas.keep(quota, *kind, amount.wrapping_mul(sign));
        }
    }
}
