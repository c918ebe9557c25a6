//! The part of the API for demands, waits and holds.

use std::collections::BTreeMap;

use mesarch_types::{AgentId, ClaimId, Demand, FrameworkId, Millis, Resources, Role, Wait};

use super::Allocator;
use crate::{
    claims::ClaimKey,
    client::Clients,
    holds::{fit::named_agents, forecast::Workload, review::review},
    index::{AgentIx, ClientIx},
    queue::{self, QueuedClient, smallest_offer},
};

/// A demand with its wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// Id of the framework.
    pub framework: FrameworkId,
    /// The tasks that it wants to launch.
    pub demand: Demand,
    /// The start of the wait, and the hold.
    pub wait: Wait,
}

impl Allocator {
    /// Updates what a framework waits for. Call it after [`Allocator::set_framework`].
    ///
    /// A stack has `declared` demands, which also order it within its role. The demand of any other framework
    /// is its smallest minimum offer.
    pub fn set_demands(
        &mut self,
        framework: &FrameworkId,
        declared: &BTreeMap<ClaimId, Demand>,
        now: Millis,
    ) {
        let Self { accounting, claims, gangs, .. } = self;
        let Some(framework_ix) = accounting.clients.framework(framework) else { return };
        for client in accounting.clients.of(framework_ix) {
            let entry = accounting.clients.get(client);
            accounting.tree.set_demand(entry.leaf, declared.values().next());
            match declared.values().find(|demand| demand.is_gang()) {
                Some(demand) if entry.wanting => gangs.set(client, demand, now),
                _ => gangs.remove(client),
            }

            let demands = demands_of(&accounting.clients, client, declared);
            if claims.set_demands(client, framework, &entry.role, demands, now) {
                accounting.revisit_booked_agents();
            }
        }
    }

    /// Returns true if the offers that a plan has for this framework are of use only together.
    pub fn waits_with_gang(&self, framework: &FrameworkId) -> bool {
        let Some(framework_ix) = self.accounting.clients.framework(framework) else { return false };
        self.accounting.clients.of(framework_ix).into_iter().any(|client| self.gangs.clients().has(client.0))
    }

    /// Records that a framework's offer of an agent has ended. If new work was offered its demand there, its
    /// hold ends, and a new wait begins.
    pub fn end_served_waits(&mut self, framework: &FrameworkId, agent: &AgentId, now: Millis) {
        if self.claims.is_empty() {
            return;
        }

        let Some(framework_ix) = self.accounting.clients.framework(framework) else { return };
        let Some(agent_ix) = self.accounting.agents.find(agent) else { return };
        for client in self.accounting.clients.of(framework_ix) {
            for key in self.claims.offered_on(client, agent_ix) {
                self.end_offer(&key, agent_ix, now);
            }
        }
    }

    fn end_offer(&mut self, key: &ClaimKey, agent_ix: AgentIx, now: Millis) {
        if self.claims[key].demand.kind.is_owed() {
            self.claims.end_owed_offer(key, agent_ix);
            // If the stack has declined the offer, it needs another agent.
            for agent_ix in named_agents(&self.accounting, &self.claims[key]) {
                self.accounting.agents.dirty.set(agent_ix.0);
            }
        } else if self.claims.restart(key, now) {
            self.accounting.revisit_booked_agents();
        }
    }

    /// Records the size of a launched task, which may have overtaken waiting frameworks.
    pub fn note_task_size(&mut self, framework: &FrameworkId, role: &Role, resources: &Resources) {
        if !self.claims.is_empty()
            && let Some(client) = self.accounting.clients.by_names(framework, role)
        {
            self.claims.note_launch(client, &resources.quantities());
        }
    }

    /// The time at which [`Allocator::review_holds`] has work. It may be in the past.
    pub fn next_hold_review(&self) -> Option<Millis> {
        self.claims.next_review(self.accounting.now)
    }

    /// Ends and grants holds, if a review is due. No plan may be in flight: its offers would look unused.
    pub fn review_holds(&mut self, now: Millis, workload: &dyn Workload) {
        self.accounting.now = self.accounting.now.max(now);
        if self.next_hold_review().is_some_and(|due| due <= self.accounting.now) {
            review(&mut self.accounting, &mut self.claims, workload);
        }
    }

    /// Returns up to `max` frameworks whose waits the caller must store for the next leader.
    pub fn take_changed_waits(&mut self, max: usize) -> Vec<(FrameworkId, Vec<Wait>)> {
        let clients = &self.accounting.clients;
        let mut changed = Vec::new();
        while changed.len() < max
            && let Some(framework) = self.claims.pop_changed()
        {
            let own = clients.framework(&framework).map(|framework_ix| clients.of(framework_ix));
            let waits = own.into_iter().flatten().flat_map(|client| self.claims.recorded_waits(client));
            changed.push((framework, waits.collect()));
        }
        changed
    }

    /// Lets [`Allocator::take_changed_waits`] return a framework again, because its waits were not stored.
    pub fn mark_waits_changed(&mut self, framework: FrameworkId) {
        self.claims.mark_changed(framework);
    }

    /// Continues a wait that an earlier leader has stored. Call it after [`Allocator::set_demands`].
    pub fn restore_wait(&mut self, framework: &FrameworkId, wait: &Wait) {
        let client = self.accounting.clients.by_names(framework, &wait.role);
        let is_restored = client.is_some_and(|client| self.claims.restore(client, wait));
        if !is_restored {
            self.claims.mark_changed(framework.clone());
        }
    }

    /// Lists the clients that seem to have work: first those with holds, then the others in the order of
    /// offers. `now` is cluster time.
    pub fn queue(&mut self, now: Millis) -> Vec<QueuedClient> {
        self.accounting.refresh_order();
        queue::list(&self.accounting, &self.claims, now)
    }

    /// Lists the demands with their waits and holds, for tests. Users see [`Allocator::queue`].
    pub fn waiters(&self) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        for claim in self.claims.all() {
            waiters.push(Waiter {
                framework: claim.framework.clone(),
                demand: claim.demand.clone(),
                wait: claim.to_wait(),
            });
        }
        waiters.sort_by(|left, right| left.framework.cmp(&right.framework));
        waiters
    }
}

/// The demands for which a client gets claims.
fn demands_of(
    clients: &Clients,
    client: ClientIx,
    declared: &BTreeMap<ClaimId, Demand>,
) -> BTreeMap<ClaimId, Demand> {
    let entry = clients.get(client);
    let mut demands = BTreeMap::new();
    let Some(view) = clients.view_of(client) else { return demands };
    if !entry.wanting || entry.role.is_preemptible() {
        return demands;
    }

    if !declared.is_empty() {
        demands.clone_from(declared);
    } else if let Some(size) = view.min_allocatable.get(&entry.role).and_then(|sizes| smallest_offer(sizes)) {
        demands.insert(ClaimId::default(), Demand::one_task(size.clone()));
    }
    demands.retain(|_, demand| !demand.size.is_empty() || !demand.ports.is_empty());
    demands
}
