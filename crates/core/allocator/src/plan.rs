//! The stages of one plan, in order.
//!
//! The stages in `holds.rs` and `gang_search.rs` find offers and bookings, and return them as data. Only this
//! module adds those offers to the plan, and records them with the claims and gangs.

use mesarch_types::{DemandKind, Millis, Resources};

use crate::{
    accounting::Accounting,
    agent_stages::{AgentStages, OfferPart},
    allocation_cycle::{AllocationCycle, PlannedOffer, remainder},
    claims::{Claim, ClaimKey, Claims},
    gang_search::{Scope, find_room},
    gangs::{FAILURES_IN_ORDER, FAILURES_MAX, Gangs},
    holds::{
        backfill::{self, Pass},
        booking::{HoldBooking, book_all, book_hold, end_bookings, unbook_all},
        fit::{meets, offer_for_hold},
        owed::{self, OwedOffer},
    },
    index::{AgentIx, ClientIx},
};

/// Makes a plan; see [`Allocator::plan`](crate::Allocator::plan).
pub(crate) fn plan_offers(
    accounting: &mut Accounting,
    claims: &mut Claims,
    gangs: &mut Gangs,
    now: Millis,
    offers_max: usize,
) -> Vec<PlannedOffer> {
    let offers_max = offers_max.min(accounting.rate_limit.available(now));
    let mut cycle = AllocationCycle::new(now, offers_max, accounting.seed());
    if offers_max > 0 && (gangs.is_due() || !accounting.agents.dirty.is_empty()) {
        accounting.sequence += 1;
        PlanRun { accounting, claims, gangs, cycle: &mut cycle }.run();
    }

    accounting.rate_limit.spend(cycle.plans.len());
    cycle.plans
}

/// The parts that a plan changes.
struct PlanRun<'a> {
    accounting: &'a mut Accounting,
    claims: &'a mut Claims,
    gangs: &'a mut Gangs,
    cycle: &'a mut AllocationCycle,
}

impl PlanRun<'_> {
    /// Runs all stages. Each one sees the offers and the bookings of the earlier ones as used.
    fn run(mut self) {
        self.serve_owed_slots();
        let mut bookings = self.book(|claim| !claim.is_new_work());
        self.accounting.withhold_arrivals();

        self.pass_holds(DemandKind::Service);
        let mut of_new_work = self.serve_holds();
        self.serve_gangs();

        if self.claims.has_passing() && !of_new_work.is_empty() {
            unbook_all(self.accounting, of_new_work);
            self.pass_holds(DemandKind::Job);
            of_new_work = self.book(Claim::is_new_work);
        }
        bookings.append(&mut of_new_work);

        self.serve_agents();

        self.cycle.undo_bookings(self.accounting);
        end_bookings(self.accounting, bookings);
    }

    /// Offers room to the owed slots that fit.
    fn serve_owed_slots(&mut self) {
        let now = self.accounting.now;
        for key in owed::in_order(self.claims) {
            if !self.cycle.is_full() {
                for OwedOffer { agent_ix, tasks, resources } in
                    owed::offers_for(self.accounting, &self.claims[&key])
                {
                    self.offer_exactly(key.client, agent_ix, resources);
                    self.claims.note_owed_offer(&key, agent_ix, tasks, now);
                }
            }
            if self.claims[&key].lacks_places(now) {
                self.claims.request_review();
            }
        }
    }

    /// Books the holds that wait, for the claims that `select` accepts.
    fn book(&mut self, select: impl Fn(&Claim) -> bool) -> Vec<HoldBooking> {
        book_all(self.accounting, self.claims, &self.claims.holds_in_order(select))
    }

    /// Serves the claims of one kind that pass holds. No hold of new work may be booked.
    fn pass_holds(&mut self, kind: DemandKind) {
        for pass in backfill::passes(self.accounting, self.claims, self.gangs.clients(), kind) {
            if !self.cycle.is_full() && self.claims[&pass.key].open_tasks() > 0 {
                let bookings = book_all(self.accounting, self.claims, &pass.binding);
                self.offer_past_holds(&pass);
                unbook_all(self.accounting, bookings);
            }
        }
    }

    fn offer_past_holds(&mut self, pass: &Pass) {
        let claim = &self.claims[&pass.key];
        if claim.demand.is_gang() {
            self.offer_gang(pass.key.client, Scope::Chosen(&pass.agents));
        } else if let Some((agent_ix, resources)) = backfill::offer_for(self.accounting, claim, &pass.agents)
        {
            self.offer_exactly(pass.key.client, agent_ix, resources);
        }
    }

    /// Serves the holds of new work that fit, and books the others. Only the holds that come before a hold
    /// count against it.
    fn serve_holds(&mut self) -> Vec<HoldBooking> {
        let mut bookings = Vec::new();
        for key in self.claims.holds_in_order(Claim::is_new_work) {
            if self.cycle.is_full() || !self.offer_hold(&key) {
                bookings.push(book_hold(self.accounting, &self.claims[&key]));
            }
        }
        self.accounting.refresh_order();
        bookings
    }

    /// Plans the offers for a hold of new work. Returns false if its demand does not fit.
    fn offer_hold(&mut self, key: &ClaimKey) -> bool {
        let claim = &self.claims[key];
        if claim.demand.is_gang() {
            return self.offer_gang(key.client, Scope::Held);
        }

        let Some((agent_ix, resources)) = offer_for_hold(self.accounting, claim) else { return false };
        self.offer_exactly(key.client, agent_ix, resources);
        true
    }

    /// Serves the gangs that have no hold. The holds must be booked.
    fn serve_gangs(&mut self) {
        self.gangs.mark_served();
        let mut open = self.gangs.clients().clone();
        for client in self.gangs.clients().ones() {
            if self.claims.has_hold_for_new_work(ClientIx(client)) {
                open.clear(client);
            }
        }

        let mut failures = 0;
        while failures < FAILURES_MAX && !self.cycle.is_full() {
            let takes_turns = failures >= FAILURES_IN_ORDER;
            let turn = |client: &ClientIx| if takes_turns { self.gangs.searched_in(*client) } else { 0 };
            let next = open.ones().map(ClientIx).min_by(|left, right| {
                turn(left).cmp(&turn(right)).then_with(|| self.accounting.compare_clients(*left, *right))
            });
            let Some(client) = next else { return };

            open.clear(client.0);
            if self.gangs.needs_offers(client, self.accounting.round)
                && !self.offer_gang(client, Scope::InOrder)
            {
                failures += 1;
            }
        }
    }

    /// Plans the offers for all tasks of a gang. Returns false, and plans none, if a task has no room.
    fn offer_gang(&mut self, client: ClientIx, scope: Scope<'_>) -> bool {
        let offers = find_room(self.accounting, self.gangs, client, scope, &[]);
        self.gangs.note_search(client, self.accounting.sequence);
        let Some(offers) = offers else { return false };

        self.gangs.note_offers(client, self.accounting.round, self.accounting.now);
        for (agent_ix, resources) in offers {
            self.offer_exactly(client, agent_ix, resources);
        }
        true
    }

    /// Offers the rest, from agent to agent. These offers can meet claims too.
    fn serve_agents(&mut self) {
        let mut parts = Vec::new();
        let stages = AgentStages {
            accounting: self.accounting,
            cycle: self.cycle,
            excluded: self.gangs.clients(),
            parts: if self.claims.is_empty() { None } else { Some(&mut parts) },
        };
        stages.run();

        for OfferPart { client, agent_ix, resources } in parts {
            self.note_offer(client, agent_ix, &resources);
        }
    }

    /// Plans an offer before the stages that go from agent to agent.
    fn offer_exactly(&mut self, client: ClientIx, agent_ix: AgentIx, resources: Resources) {
        // `remainder` resets the agent's marks, so the later stages must visit the agent too.
        self.accounting.agents.dirty.set(agent_ix.0);
        if let Some(mut remainder) = remainder(self.accounting, agent_ix) {
            self.accounting.set_aside(agent_ix, &resources);
            self.note_offer(client, agent_ix, &resources);
            self.cycle.give(self.accounting, &mut remainder, client, resources);
        }
    }

    fn note_offer(&mut self, client: ClientIx, agent_ix: AgentIx, resources: &Resources) {
        self.claims.note_offer(client, agent_ix, self.accounting.now, |demand| {
            meets(self.accounting, client, demand, agent_ix, resources)
        });
    }
}
