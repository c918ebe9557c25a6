//! Lets claims use the room and the quota of the holds that do not exist for them.
//!
//! - A new service passes the hold of a job that belongs to its team, or that is later in the order.
//! - A task with a time limit passes the hold of new work if it ends by the expected start of that hold.
//!
//! The stages that go from agent to agent see all holds. They know nothing of the quota that a rollout owns,
//! and may offer the rest of a quota on one agent before they reach the only agent of a service. This stage
//! therefore plans its own offers, each of one agent or for one gang. It leaves an agent alone if a client
//! that is earlier in the order wants what the holds have left there. But a service takes an agent that a
//! hold which it passes would otherwise get in this plan.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{Demand, DemandKind, Millis, Resources};

use super::{ClaimKey, fits_on, usable};
use crate::{allocation_cycle::AllocationCycle, allocator::Allocator, index::AgentIx};

/// Maximum number of claims that try to pass holds in one stage. The first ones in the order do.
const PASSES_MAX: usize = 64;

/// The attempt of one claim.
struct Pass {
    key: ClaimKey,
    /// The holds that still count for it, in order.
    binding: Vec<ClaimKey>,
    /// The agents that it may get.
    agents: Vec<AgentIx>,
}

/// Returns true for new work that may get more than the later stages would offer it.
pub(super) fn may_pass(demand: &Demand) -> bool {
    demand.kind == DemandKind::Service || (demand.kind == DemandKind::Job && demand.duration.is_some())
}

impl Allocator {
    /// Plans the offers for the claims of one kind that pass holds. No hold of new work may be booked.
    pub(super) fn pass_holds(&mut self, kind: DemandKind, cycle: &mut AllocationCycle) {
        let holds = self.new_work_in_order();
        let claims = self.claims_that_may_pass(kind, &holds);
        if claims.is_empty() {
            return;
        }

        let bookings = self.book_all(&holds);
        let passes = self.passes(claims, &holds);
        self.unbook_all(bookings);

        for pass in passes {
            if cycle.plans.len() < cycle.offers_max && self.holds.claims[&pass.key].open_tasks() > 0 {
                let bookings = self.book_all(&pass.binding);
                self.offer_past_holds(&pass, cycle);
                self.unbook_all(bookings);
            }
        }
    }

    /// Finds the claims for which a hold or a limit may be the only obstacle, each with the agents that have
    /// room for a task without the holds.
    fn claims_that_may_pass(&self, kind: DemandKind, holds: &[ClaimKey]) -> Vec<(ClaimKey, Vec<AgentIx>)> {
        let latest_start = holds.iter().map(|hold| self.holds.claims[hold].expected_start).max();
        let mut claims = Vec::new();
        for key in self.holds.passing.iter().filter(|key| key.id.kind == kind) {
            let claim = &self.holds.claims[key];
            let may_gain = match kind {
                DemandKind::Job => latest_start.is_some_and(|start| self.ends_by(key, start)),
                _ => !holds.is_empty() || !self.quotas.is_empty(),
            };
            if !may_gain || claim.open_tasks() == 0 {
                continue;
            }

            let role = &self.clients.get(key.client).role;
            let mut agents =
                if claim.demand.is_gang() { self.named_agents(key) } else { self.agents_to_try(key) };
            agents.retain(|agent_ix| {
                let agent = &self.agents.slots[*agent_ix];
                fits_on(&claim.demand, agent.total(), &usable(&agent.free_resources(), role))
            });
            if !agents.is_empty() {
                claims.push((key.clone(), agents));
            }
        }
        claims
    }

    /// Decides what each claim passes. All holds must be booked.
    fn passes(&mut self, mut claims: Vec<(ClaimKey, Vec<AgentIx>)>, holds: &[ClaimKey]) -> Vec<Pass> {
        let has_no_hold = |key: &ClaimKey| !self.holds.held.contains(key);
        claims.sort_by(|(left, _), (right, _)| {
            has_no_hold(left)
                .cmp(&has_no_hold(right))
                .then_with(|| self.compare_clients(left.client, right.client))
        });

        let mut passes = Vec::new();
        for (key, mut agents) in claims {
            if passes.len() == PASSES_MAX {
                break;
            }

            // A hold needs to pass only those before it.
            let earlier: Vec<_> = holds.iter().take_while(|hold| **hold != key).collect();
            let binding: Vec<_> =
                earlier.iter().copied().filter(|hold| !self.passes_hold(&key, hold)).cloned().collect();
            let competes_for_quota = key.id.kind == DemandKind::Service && !self.quotas.is_empty();
            if binding.len() == earlier.len() && !competes_for_quota {
                continue;
            }

            if !self.holds.held.contains(&key) {
                let passed: Vec<_> = earlier.into_iter().filter(|hold| !binding.contains(hold)).collect();
                agents.retain(|agent_ix| {
                    let left = self.free_for(&self.clients.get(key.client).role, *agent_ix);
                    let is_for_hold = passed.iter().any(|hold| self.fits_now(hold, *agent_ix, &left));
                    !self.may_have_changed(*agent_ix)
                        || (is_for_hold && key.id.kind == DemandKind::Service)
                        || !self.is_wanted_earlier(key.client, *agent_ix, left, None)
                });
            }
            passes.push(Pass { key, binding, agents });
        }
        passes
    }

    fn fits_now(&self, key: &ClaimKey, agent_ix: AgentIx, room: &Resources) -> bool {
        let demand = &self.holds.claims[key].demand;
        let agent = &self.agents.slots[agent_ix];
        demand.allows(&agent.id) && fits_on(demand, agent.total(), room)
    }

    /// Returns true if a hold does not exist for a claim.
    pub(super) fn passes_hold(&self, key: &ClaimKey, hold: &ClaimKey) -> bool {
        if self.ends_by(key, self.holds.claims[hold].expected_start) {
            return true;
        }
        if key.id.kind != DemandKind::Service || on(Fault::ServicesAwaitHolds) {
            return false;
        }

        // A stack orders its own services.
        let comes_first = self.team_of(key.client) == self.team_of(hold.client)
            || self.compare_clients(key.client, hold.client).is_lt();
        key.client == hold.client || (hold.id.kind == DemandKind::Job && comes_first)
    }

    /// Returns true if a task of the claim that starts now ends by this time.
    fn ends_by(&self, key: &ClaimKey, time: Millis) -> bool {
        let Some(duration) = self.holds.claims[key].demand.duration else { return false };
        !on(Fault::NoBackfill) && (self.now.saturating_add(duration) <= time || on(Fault::BackfillAnyLimit))
    }

    fn offer_past_holds(&mut self, pass: &Pass, cycle: &mut AllocationCycle) {
        let client = pass.key.client;
        if self.holds.claims[&pass.key].demand.is_gang() {
            self.offer_gang(client, Some(&pass.agents), cycle);
            return;
        }

        let bounds = self.quota_of_claim(&pass.key);
        for &agent_ix in &pass.agents {
            let Some(task) = self.room_for_task(&pass.key, agent_ix, &Resources::default(), &bounds) else {
                continue;
            };

            // A service may have more slots, and the owner of a hold would get all that this offer leaves.
            let is_service = pass.key.id.kind == DemandKind::Service;
            let whole = if is_service { self.offer_for_demand(&pass.key, agent_ix) } else { None };
            self.offer_exactly(client, agent_ix, whole.unwrap_or(task), cycle);
            return;
        }
    }
}
