//! The stages that go from agent to agent: first for quota guarantees, then for all roles.
//!
//! They offer whatever the earlier stages of a plan have not set aside, and know nothing of claims.

use mesarch_types::Resources;

use crate::{
    accounting::Accounting,
    allocation_cycle::{AgentRemainder, AllocationCycle, remainder},
    bit_set::BitSet,
    hash::mix,
    index::{AgentIx, ClientIx},
    selection::{guaranteed_roles, pick, pick_guaranteed},
};

/// Number of agents that a plan visits for each allowed offer, and the minimum for the whole plan. This
/// bounds the work of plans with few allowed offers.
const VISITS_PER_OFFER: usize = 4;
const VISITS_MIN: usize = 1024;

/// Number of agents that are loaded into the CPU cache together. Agents are visited in a random-looking
/// order, so that a plan over a large cluster would otherwise mostly wait for memory.
const PREFETCH_AGENTS: usize = 16;

/// The resources that one stage has given to a client. An offer can have a part from each stage.
#[derive(Debug)]
pub(crate) struct OfferPart {
    pub(crate) client: ClientIx,
    pub(crate) agent_ix: AgentIx,
    pub(crate) resources: Resources,
}

/// The inputs and outputs of the stages.
pub(crate) struct AgentStages<'a> {
    pub(crate) accounting: &'a mut Accounting,
    pub(crate) cycle: &'a mut AllocationCycle,
    /// The clients that get no offers in these stages.
    pub(crate) excluded: &'a BitSet,
    /// Receives the parts of all offers; `None` if the caller does not need them.
    pub(crate) parts: Option<&'a mut Vec<OfferPart>>,
}

impl AgentStages<'_> {
    /// Adds the offers of the dirty agents to the cycle.
    pub(crate) fn run(mut self) {
        self.cycle.update_exhausted(self.accounting);
        if self.accounting.quotas.has_unmet_guarantee() || self.accounting.may_defer() {
            self.run_all_stages();
        } else {
            self.run_one_stage();
        }
    }

    /// Plans without unmet guarantees and deferred clients: visits each agent once.
    fn run_one_stage(&mut self) {
        let order = dirty_in_order(self.accounting, self.cycle);
        self.cycle.reserve(order.len());

        for (position, agent_ix) in order.iter().enumerate() {
            if self.cycle.is_full() {
                return;
            }
            if position % PREFETCH_AGENTS == 0 {
                self.accounting
                    .agents
                    .prefetch(&order[position..order.len().min(position + PREFETCH_AGENTS)]);
            }

            self.accounting.agents.dirty.clear(agent_ix.0);
            if let Some(mut remainder) = remainder(self.accounting, *agent_ix) {
                self.serve_all(&mut remainder, None);
            }
        }
    }

    /// Serves unmet guarantees, then all roles, then deferred clients. Each stage ends on all agents before
    /// the next one starts, because quota applies to the whole cluster.
    fn run_all_stages(&mut self) {
        self.cycle.guaranteed = guaranteed_roles(self.accounting);
        let order = dirty_in_order(self.accounting, self.cycle);

        // First stage: unmet guarantees.
        let mut remainders = Vec::with_capacity(order.len());
        for agent_ix in order {
            if self.cycle.is_full() {
                return;
            }
            let Some(mut remainder) = remainder(self.accounting, agent_ix) else {
                self.accounting.agents.dirty.clear(agent_ix.0);
                continue;
            };
            let preferred = self.accounting.preferred(agent_ix);
            self.serve_guarantees(&mut remainder, preferred.as_ref());
            remainders.push(remainder);
        }

        // Second stage: all roles. Agents that this stage does not reach stay dirty for the next plan.
        for remainder in &mut remainders {
            if self.cycle.is_full() {
                break;
            }
            self.accounting.agents.dirty.clear(remainder.agent_ix.0);
            let preferred = self.accounting.preferred(remainder.agent_ix);
            self.serve_all(remainder, preferred.as_ref());
        }

        // Deferred clients get the rest. Each one goes through both stages.
        for remainder in
            remainders.iter_mut().filter(|remainder| !remainder.free_resources.resources.is_empty())
        {
            // The headroom has kept the guaranteed amounts for these clients.
            for client in self.accounting.deferred(remainder.agent_ix) {
                let only = BitSet::only(client.0);
                self.serve_guarantees(remainder, Some(&only));
                self.serve_all(remainder, Some(&only));
                if remainder.free_resources.resources.is_empty() {
                    break;
                }
            }
        }
    }

    /// First stage for one agent: serves the roles with unmet guarantees, including their descendants. With a
    /// `group`, only its clients are served.
    fn serve_guarantees(&mut self, remainder: &mut AgentRemainder, group: Option<&BitSet>) {
        while !self.cycle.is_full()
            && self.accounting.quotas.has_unmet_guarantee()
            && !remainder.free_resources.resources.is_empty()
        {
            let Some((client, offerable)) =
                pick_guaranteed(self.accounting, remainder, group, self.excluded, self.cycle)
            else {
                return;
            };
            self.give(remainder, client, offerable.resources);
        }
    }

    /// Second stage for one agent: serves all roles, as far as limits and unmet guarantees allow. With a
    /// `group`, only its clients are served.
    fn serve_all(&mut self, remainder: &mut AgentRemainder, group: Option<&BitSet>) {
        while !remainder.free_resources.resources.is_empty() {
            if self.cycle.is_full() {
                // The next plan offers the rest.
                self.accounting.agents.dirty.set(remainder.agent_ix.0);
                return;
            }

            let Some((client, offerable)) =
                pick(self.accounting, remainder, group, self.excluded, self.cycle)
            else {
                return;
            };
            if offerable.withheld {
                self.accounting.agents.withheld_for_quota.set(remainder.agent_ix.0);
            }
            self.give(remainder, client, offerable.resources);
        }
    }

    fn give(&mut self, remainder: &mut AgentRemainder, client: ClientIx, resources: Resources) {
        if let Some(parts) = &mut self.parts {
            parts.push(OfferPart { client, agent_ix: remainder.agent_ix, resources: resources.clone() });
        }
        self.cycle.give(self.accounting, remainder, client, resources);
    }
}

/// The agents to visit, in an order that depends only on the tick and their ids.
///
/// If there are many more agents than allowed offers, only the first ones are returned. The others stay
/// pending, which avoids sorting all agents for each of many small plans.
fn dirty_in_order(accounting: &Accounting, cycle: &AllocationCycle) -> Vec<AgentIx> {
    let key =
        |number: u32| (mix(accounting.agents.salts[number as usize] ^ accounting.round), AgentIx(number));
    let mut keyed: Vec<(u64, AgentIx)> = accounting.agents.dirty.ones().map(key).collect();
    let compare = |&(left_rank, left): &(u64, AgentIx), &(right_rank, right): &(u64, AgentIx)| {
        let by_id = || accounting.agents.slots[left].id.cmp(&accounting.agents.slots[right].id);
        left_rank.cmp(&right_rank).then_with(by_id)
    };

    let visits_max = cycle.offers_max.saturating_mul(VISITS_PER_OFFER).max(VISITS_MIN);
    if visits_max < keyed.len() {
        keyed.select_nth_unstable_by(visits_max, compare);
        keyed.truncate(visits_max);
    }

    keyed.sort_unstable_by(compare);
    keyed.into_iter().map(|(_, agent_ix)| agent_ix).collect()
}
