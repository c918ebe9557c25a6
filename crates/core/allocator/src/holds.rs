//! Serves owed slots first, and keeps small tasks from starving large ones.
//!
//! Freed resources are offered at once, so a busy cluster never has much room on one agent. A *claim* is a
//! demand that waits. A *hold* books a claim on suitable agents, where the resources of ending tasks then
//! gather. The hold also counts in shares and quota. Barring only the clients that are later in the order
//! would not be enough, because the order keeps changing.
//!
//! | stage | file | result |
//! |---|---|---|
//! | track who waits, and for what | this one | a [`Claim`] for each demand |
//! | estimate when agents have room | `forecast.rs` | the possible starts on each agent |
//! | choose among them | `choice.rs` | the places of a hold |
//! | end and grant holds, once per second | `review.rs` | the hold of each claim, and its expected start |
//! | offer room to owed slots | `owed.rs` | offers |
//! | offer the holds that fit, and book the others | `booking.rs` | offers and bookings |
//! | let services and short tasks pass holds | `backfill.rs` | offers |
//!
//! The last three begin each plan. A hold is booked only for the duration of a plan, so the permanent
//! accounting always equals that of the state. The leader copies waits to the state, from which its successor
//! restores them. An outdated copy is safe: its hold ends like any other.

mod backfill;
mod booking;
mod choice;
mod forecast;
mod owed;
mod queue;
mod review;
mod room;

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{
    AgentId, ClaimId, Demand, DemandKind, FrameworkId, Hold, Millis, Quantities, Resources, Role, Wait,
};

pub use forecast::{Occupant, Workload};
pub use queue::{QueuedClient, smallest_offer};
pub(crate) use room::{excess, fits_on, take_up_to, usable};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    index::{AgentIx, ClientIx},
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

/// Identifies a claim in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClaimKey {
    pub(crate) client: ClientIx,
    id: ClaimId,
}

/// The claims and their holds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holds {
    claims: BTreeMap<ClaimKey, Claim>,
    /// The claims that have a hold.
    held: BTreeSet<ClaimKey>,
    /// The claims of owed slots.
    owed: BTreeSet<ClaimKey>,
    /// The claims of new work that may pass holds.
    passing: BTreeSet<ClaimKey>,
    /// The least amounts with which each client has launched a task since the last review.
    launches: BTreeMap<ClientIx, Quantities>,
    /// The time at which the hold of a job was last served, by top-level role.
    served_at: BTreeMap<Role, Millis>,
    /// The frameworks whose waits the state does not know yet.
    changed: BTreeSet<FrameworkId>,
    next_review: Millis,
    /// True if the next plan must wait for a review of the holds whose agents have changed.
    needs_update: bool,
    /// The agents on which holds have been booked since the last change of a hold.
    booked_agents: BitSet,
    /// The free resources that holds and their planned offers have taken. Empty between two plans.
    pub(crate) gathered: BTreeMap<AgentIx, Resources>,
}

/// A demand that waits.
#[derive(Clone, Debug)]
struct Claim {
    demand: Demand,
    since: Millis,
    hold: Option<Hold>,
    /// The time at which the agents of the hold are expected to have room.
    expected_start: Millis,
    /// The agents of the planned and outstanding offers that meet the demand. They stand in for the hold.
    offered: Vec<AgentIx>,
    offered_at: Millis,
    /// True if a client that is later in the order has launched a smaller task during the wait, or if any
    /// client has kept an offer that the claim could have used until it expired.
    is_overtaken: bool,
    /// True if the wait is long or has had a hold. Others are not worth a log entry.
    is_recorded: bool,
    /// The earliest time of the next search for suitable agents.
    next_search: Millis,
    /// The time at which the agents of the hold were last found suitable.
    checked_at: Millis,
}

impl Claim {
    fn new(demand: Demand, now: Millis) -> Self {
        Self {
            demand,
            since: now,
            hold: None,
            expected_start: Millis::ZERO,
            offered: Vec::new(),
            offered_at: Millis::ZERO,
            is_overtaken: false,
            is_recorded: false,
            next_search: Millis::ZERO,
            checked_at: Millis::ZERO,
        }
    }

    fn places(&self) -> &[AgentId] {
        self.hold.as_ref().map_or(&[], |hold| &hold.places)
    }

    /// Number of tasks that have no offer.
    fn open_tasks(&self) -> usize {
        let tasks = self.demand.tasks as usize;
        if self.demand.kind.is_owed() {
            tasks.saturating_sub(self.offered.len())
        } else if self.offered.is_empty() {
            tasks
        } else {
            0
        }
    }

    /// Returns true if the wait goes on with another demand.
    fn continues_with(&self, demand: &Demand) -> bool {
        self.demand.size == demand.size && (demand.kind.is_owed() || self.demand.tasks == demand.tasks)
    }
}

impl Allocator {
    /// Updates what a framework waits for. Call it after [`Allocator::set_framework`].
    ///
    /// A stack has `declared` demands, which also order it within its role. The demand of any other
    /// framework is its smallest minimum offer.
    pub fn set_demands(
        &mut self,
        framework: &FrameworkId,
        declared: &BTreeMap<ClaimId, Demand>,
        now: Millis,
    ) {
        let Some(framework_ix) = self.clients.framework(framework) else { return };
        for client in self.clients.of(framework_ix) {
            self.tree.set_demand(self.clients.get(client).leaf, declared.values().next());
            self.set_gang(client, declared.values().find(|demand| demand.is_gang()), now);

            let demands = self.demands_of(client, declared);
            for key in self.holds.keys_of(client).into_iter().filter(|key| !demands.contains_key(&key.id)) {
                self.end_claim(&key);
            }
            for (id, demand) in demands {
                self.update_claim(ClaimKey { client, id }, demand, now);
            }
        }
    }

    fn demands_of(
        &self,
        client: ClientIx,
        declared: &BTreeMap<ClaimId, Demand>,
    ) -> BTreeMap<ClaimId, Demand> {
        let entry = self.clients.get(client);
        let mut demands = BTreeMap::new();
        let Some(view) = self.clients.view_of(client) else { return demands };
        if !entry.wanting || entry.role.is_preemptible() {
            return demands;
        }

        if !declared.is_empty() {
            demands.clone_from(declared);
        } else if let Some(size) =
            view.min_allocatable.get(&entry.role).and_then(|sizes| smallest_offer(sizes))
        {
            demands.insert(ClaimId::default(), Demand::one_task(size.clone()));
        }
        demands.retain(|_, demand| !demand.size.is_empty() || !demand.ports.is_empty());
        demands
    }

    fn update_claim(&mut self, key: ClaimKey, demand: Demand, now: Millis) {
        let Some(claim) = self.holds.claims.get_mut(&key).filter(|claim| claim.continues_with(&demand))
        else {
            return self.begin_claim(key, demand, now);
        };
        if claim.demand == demand {
            return;
        }

        // The hold of an owed slot follows its agents at once.
        if demand.kind.is_owed() {
            claim.next_search = Millis::ZERO;
        }
        claim.demand = demand;
        self.holds.index(&key);
        if self.holds.held.contains(&key) {
            self.revisit_booked_agents();
        }
    }

    fn begin_claim(&mut self, key: ClaimKey, demand: Demand, now: Millis) {
        self.end_claim(&key);
        self.holds.claims.insert(key.clone(), Claim::new(demand, now));
        self.holds.index(&key);
    }

    /// Ends all waits of a client, and with them its holds.
    pub(crate) fn end_claims(&mut self, client: ClientIx) {
        for key in self.holds.keys_of(client) {
            self.end_claim(&key);
        }
    }

    fn end_claim(&mut self, key: &ClaimKey) {
        let Some(claim) = self.holds.claims.remove(key) else { return };
        self.holds.index(key);
        if claim.hold.is_some() {
            self.revisit_booked_agents();
        }
        if claim.is_recorded {
            self.holds.changed.insert(self.names_of(key.client).0);
        }
    }

    /// Begins, changes or ends the hold of a claim.
    fn set_hold(&mut self, key: &ClaimKey, hold: Option<Hold>) {
        let Some(claim) = self.holds.claims.get_mut(key) else { return };
        claim.hold = hold;
        self.holds.index(key);
        self.record_wait(key);

        for agent_ix in self.places_of(key) {
            self.holds.booked_agents.set(agent_ix.0);
        }
        self.revisit_booked_agents();
    }

    /// The end of a hold frees room and quota. A new hold may fit into what other holds have gathered, and
    /// frees the headroom of its guarantee.
    fn revisit_booked_agents(&mut self) {
        for agent_ix in std::mem::take(&mut self.holds.booked_agents).ones().map(AgentIx) {
            if self.agents.slots.get(agent_ix).is_some() {
                self.agents.dirty.set(agent_ix.0);
            }
        }
        self.agents.dirty.unite(&self.agents.withheld_for_quota);
    }

    fn record_wait(&mut self, key: &ClaimKey) {
        if let Some(claim) = self.holds.claims.get_mut(key) {
            claim.is_recorded = true;
            self.holds.changed.insert(self.names_of(key.client).0);
        }
    }

    /// Returns up to `max` frameworks whose waits the caller must store for the next leader.
    pub fn take_changed_waits(&mut self, max: usize) -> Vec<(FrameworkId, Vec<Wait>)> {
        let mut changed = Vec::new();
        while changed.len() < max
            && let Some(framework) = self.holds.changed.pop_first()
        {
            let clients =
                self.clients.framework(&framework).map(|framework_ix| self.clients.of(framework_ix));
            let keys = clients.into_iter().flatten().flat_map(|client| self.holds.keys_of(client));
            let recorded = keys.filter(|key| self.holds.claims[key].is_recorded);
            changed.push((framework, recorded.map(|key| self.wait_of(&key)).collect()));
        }
        changed
    }

    /// Lets [`Allocator::take_changed_waits`] return a framework again, because its waits were not stored.
    pub fn mark_waits_changed(&mut self, framework: FrameworkId) {
        self.holds.changed.insert(framework);
    }

    fn wait_of(&self, key: &ClaimKey) -> Wait {
        let claim = &self.holds.claims[key];
        Wait {
            role: self.clients.get(key.client).role.clone(),
            claim: key.id.clone(),
            size: claim.demand.size.clone(),
            since: claim.since,
            hold: claim.hold.clone(),
        }
    }

    /// Continues a wait that an earlier leader has stored. Call it after [`Allocator::set_demands`].
    pub fn restore_wait(&mut self, framework: &FrameworkId, wait: &Wait) {
        let key = self
            .clients
            .by_names(framework, &wait.role)
            .map(|client| ClaimKey { client, id: wait.claim.clone() });
        if let Some(key) = key.filter(|key| wait.hold.is_none() || self.team_may_hold(key))
            && let Some(claim) = self.holds.claims.get_mut(&key)
            && claim.demand.size == wait.size
        {
            claim.since = wait.since;
            claim.hold = wait.hold.clone();
            claim.is_recorded = true;
            self.holds.index(&key);
        } else {
            self.holds.changed.insert(framework.clone());
        }
    }

    /// Records a planned or outstanding offer for the claims of new work that it meets.
    pub(crate) fn note_offer(&mut self, client: ClientIx, agent_ix: AgentIx, resources: &Resources) {
        // The minimum offers of a framework are alternatives, but a stack also gets offers for other slots.
        let is_stack = self.clients.view_of(client).is_some_and(|view| view.is_built_in);
        let agent = &self.agents.slots[agent_ix];
        for (_, claim) in self.holds.claims.range_mut(ClaimKey::range_of(client)) {
            let demand = &claim.demand;
            let is_met = !is_stack || (demand.allows(&agent.id) && fits_on(demand, agent.total(), resources));
            if is_met && !demand.kind.is_owed() {
                claim.offered = vec![agent_ix];
                claim.offered_at = self.now;
            }
        }
    }

    /// Records that a framework's offer of an agent has ended. If new work was offered its demand there, its
    /// hold ends, and a new wait begins.
    pub fn end_served_waits(&mut self, framework: &FrameworkId, agent: &AgentId, now: Millis) {
        if self.holds.claims.is_empty() {
            return;
        }

        let Some(framework_ix) = self.clients.framework(framework) else { return };
        let Some(agent_ix) = self.agents.find(agent) else { return };
        for client in self.clients.of(framework_ix) {
            for key in self.holds.keys_of(client) {
                if self.holds.claims[&key].offered.contains(&agent_ix) {
                    self.end_offer(key, agent_ix, now);
                }
            }
        }
    }

    fn end_offer(&mut self, key: ClaimKey, agent_ix: AgentIx, now: Millis) {
        let Some(claim) = self.holds.claims.get_mut(&key) else { return };
        if claim.demand.kind.is_owed() {
            claim.offered.retain(|other| *other != agent_ix);
            // If the stack has declined the offer, it needs another agent.
            for agent_ix in self.named_agents(&key) {
                self.agents.dirty.set(agent_ix.0);
            }
            return;
        }

        let demand = claim.demand.clone();
        if claim.hold.is_some() && demand.kind == DemandKind::Job {
            self.holds.served_at.insert(self.team_of(key.client).into(), now);
        }
        self.begin_claim(key, demand, now);
    }

    /// Records the size of a launched task, which may have overtaken waiting frameworks.
    pub fn note_task_size(&mut self, framework: &FrameworkId, role: &Role, resources: &Resources) {
        if self.holds.claims.is_empty() {
            return;
        }

        let Some(client) = self.clients.by_names(framework, role) else { return };
        let size = resources.quantities();
        let least = self.holds.launches.entry(client).or_insert_with(|| size.clone());
        *least = Quantities::min(least, &size);
    }

    /// Lists the demands with their waits and holds, for tests. Users see [`Allocator::queue`].
    pub fn waiters(&self) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        for (key, claim) in &self.holds.claims {
            let (framework, _) = self.names_of(key.client);
            waiters.push(Waiter { framework, demand: claim.demand.clone(), wait: self.wait_of(key) });
        }
        waiters.sort_by(|left, right| left.framework.cmp(&right.framework));
        waiters
    }

    /// The claims whose holds wait for an offer, in the order in which they are served.
    fn holds_in_order(&self) -> Vec<ClaimKey> {
        let open = self.holds.all().filter(|(key, _)| self.holds.claims[key].open_tasks() > 0);
        let sorted: BTreeSet<_> =
            open.map(|(key, hold)| (hold.precedence, hold.since, self.names_of(key.client), key)).collect();
        sorted.into_iter().map(|(.., key)| key.clone()).collect()
    }

    /// Returns false if the top-level role has another hold for new work of this kind.
    fn team_may_hold(&self, key: &ClaimKey) -> bool {
        let is_rival = |other: &ClaimKey| {
            other.id.kind == key.id.kind && self.team_of(other.client) == self.team_of(key.client)
        };
        key.id.kind.is_owed() || !self.holds.held.iter().any(is_rival)
    }

    /// The known agents of a hold, once for each task.
    fn places_of(&self, key: &ClaimKey) -> Vec<AgentIx> {
        self.holds.claims[key].places().iter().filter_map(|agent| self.agents.find(agent)).collect()
    }

    /// The known agents that a demand names.
    fn named_agents(&self, key: &ClaimKey) -> Vec<AgentIx> {
        let named = self.holds.claims[key].demand.agents.iter().flatten();
        named.filter_map(|agent| self.agents.find(agent)).collect()
    }

    pub(crate) fn team_of(&self, client: ClientIx) -> &str {
        self.clients.get(client).role.top_level()
    }

    pub(crate) fn names_of(&self, client: ClientIx) -> (FrameworkId, Role) {
        let entry = self.clients.get(client);
        (self.clients.frameworks[entry.framework].id.clone(), entry.role.clone())
    }
}

impl ClaimKey {
    fn range_of(client: ClientIx) -> std::ops::Range<Self> {
        let id = ClaimId { kind: DemandKind::Replacement, ..ClaimId::default() };
        Self { client, id: id.clone() }..Self { client: ClientIx(client.0 + 1), id }
    }
}

impl Holds {
    /// Updates the sets of claims after a change of one.
    fn index(&mut self, key: &ClaimKey) {
        let claim = self.claims.get(key);
        let demand = claim.map(|claim| &claim.demand);
        let sets = [
            (&mut self.held, claim.is_some_and(|claim| claim.hold.is_some())),
            (&mut self.owed, demand.is_some_and(|demand| demand.kind.is_owed())),
            (&mut self.passing, demand.is_some_and(backfill::may_pass)),
        ];
        for (set, is_member) in sets {
            if is_member {
                set.insert(key.clone());
            } else {
                set.remove(key);
            }
        }
    }

    fn keys_of(&self, client: ClientIx) -> Vec<ClaimKey> {
        self.claims.range(ClaimKey::range_of(client)).map(|(key, _)| key.clone()).collect()
    }

    /// The holds with their claims.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&ClaimKey, &Hold)> {
        self.held.iter().filter_map(|key| Some((key, self.claims.get(key)?.hold.as_ref()?)))
    }

    /// Returns true if a client has a hold for new work.
    pub(crate) fn has_hold_for_new_work(&self, client: ClientIx) -> bool {
        self.held.range(ClaimKey::range_of(client)).any(|key| !key.id.kind.is_owed())
    }

    /// Records that an offer has expired for which a client was waiting.
    pub(crate) fn mark_kept_waiting(&mut self, client: ClientIx) {
        for (_, claim) in self.claims.range_mut(ClaimKey::range_of(client)) {
            claim.is_overtaken = true;
        }
    }

    /// Records that a task has ended. A hold on its agent may now start sooner, and allow less backfill.
    pub(crate) fn note_release(&mut self, agent_ix: AgentIx) {
        self.needs_update |= !self.passing.is_empty() && self.booked_agents.has(agent_ix.0);
    }

    /// Continues the waits whose offers of an agent were not issued, or have gone with the agent.
    pub(crate) fn forget_offers_of(&mut self, agent_ix: AgentIx) {
        for claim in self.claims.values_mut() {
            claim.offered.retain(|other| *other != agent_ix);
        }
    }

    /// Forgets the launches of a removed client, whose slot will be reused.
    pub(crate) fn forget_launches_of(&mut self, client: ClientIx) {
        self.launches.remove(&client);
    }

    /// Forgets a removed framework, whose stored waits have gone with it.
    pub(crate) fn forget_framework(&mut self, framework: &FrameworkId) {
        self.changed.remove(framework);
    }
}
