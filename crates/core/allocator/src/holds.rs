//! Keeps small tasks from starving large ones.
//!
//! Freed resources are offered at once, so a busy cluster never has much room on one agent. A *hold* books
//! the demand of a waiting client on a suitable agent, where the resources of ending tasks then gather. The
//! hold also counts in shares and quota. Barring only the clients that are later in the order would not be
//! enough, because the order keeps changing.
//!
//! | stage | file | runs |
//! |---|---|---|
//! | track who waits, and for what | this one | when a demand changes, or an offer begins or ends |
//! | end holds, and decide who gets one | `review.rs` | once per second while a client waits |
//! | choose the agents of a new hold | `placement.rs` | in a review |
//! | offer the holds that fit, and book the others | `booking.rs` | at the start of each plan |
//! | keep quota for replacements that are not declared yet | `lost_quota.rs` | when slots lose their places |
//!
//! A hold is booked only for the duration of a plan, so the permanent accounting always equals that of the
//! state. The leader copies waits to the state, from which its successor restores them. An outdated copy
//! is safe: its hold ends like any other.

mod booking;
mod lost_quota;
mod placement;
mod queue;
mod review;

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{
    AgentId, Demand, DemandKind, FrameworkId, Hold, Millis, Quantities, Resources, Role, Wait, is_allocatable,
};

pub use placement::Workload;
pub use queue::{QueuedClient, smallest_offer};

use self::lost_quota::LostQuota;
use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    eligibility::sum_of,
    index::{AgentIx, ClientIx},
    quota::counts,
    resource_kinds::Amount,
};

/// A framework that has declared a size, and waits for an offer of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// Id of the framework.
    pub framework: FrameworkId,
    /// The role in which it waits.
    pub role: Role,
    /// The tasks that it wants to launch.
    pub demand: Demand,
    /// The start of the wait, and the hold.
    pub wait: Wait,
}

/// The clients with a demand, and their holds.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    waiting: BTreeMap<ClientIx, WaitingClient>,
    /// The clients that have a hold.
    pub(crate) owners: BitSet,
    /// The least amounts with which each client has launched a task since the last review.
    launches: BTreeMap<ClientIx, Quantities>,
    /// The waits that the state does not know yet; `None` for those that have ended.
    changed: BTreeMap<(FrameworkId, Role), Option<Wait>>,
    next_review: Millis,
    lost_quota: Option<LostQuota>,
    /// The free resources that belong to holds. Empty unless the holds are booked.
    pub(crate) gathered: BTreeMap<AgentIx, Resources>,
}

#[derive(Debug)]
struct WaitingClient {
    demand: Demand,
    wait: Wait,
    /// The agent of a planned or outstanding offer that meets the demand. The offer stands in for the hold.
    offered: Option<AgentIx>,
    /// True if a client that is later in the order has launched a smaller task during the wait.
    is_overtaken: bool,
    /// True if the wait was passed on to the state.
    is_recorded: bool,
    /// The earliest time of the next search for suitable agents. It also orders the checks of holds.
    next_search: Millis,
}

impl WaitingClient {
    /// Returns true while the client gets no hold, because one has expired or a search has failed.
    fn is_paused(&self, now: Millis) -> bool {
        now < self.wait.no_hold_before.max(self.next_search)
    }
}

impl Allocator {
    /// Updates what a framework waits for. Call it after [`Allocator::set_framework`].
    ///
    /// A stack has a `declared` demand, which also orders it within its role. The demand of any other
    /// framework is its smallest minimum offer.
    pub fn set_demand(&mut self, framework: &FrameworkId, declared: Option<&Demand>, now: Millis) {
        let Some(framework_ix) = self.clients.framework(framework) else { return };
        for client in self.clients.of(framework_ix) {
            self.tree.set_demand(self.clients.get(client).leaf, declared);
            self.set_gang(client, declared, now);
            let Some(demand) = self.demand_of(client, declared) else {
                self.end_waiting(client);
                continue;
            };

            if let Some(waiting) = self.holds.waiting.get_mut(&client)
                && waiting.demand.kind == demand.kind
                && waiting.demand.size == demand.size
                && waiting.demand.tasks == demand.tasks
            {
                waiting.demand = demand;
                continue;
            }

            self.begin_waiting(client, demand, now);
        }
    }

    fn demand_of(&self, client: ClientIx, declared: Option<&Demand>) -> Option<Demand> {
        let entry = self.clients.get(client);
        if !entry.wanting || entry.role.is_preemptible() {
            return None;
        }

        let demand = match declared {
            Some(demand) => demand.clone(),
            None => {
                let sizes = self.clients.view_of(client)?.min_allocatable.get(&entry.role)?;
                Demand::one_task(smallest_offer(sizes)?.clone())
            }
        };
        if demand.size.is_empty() { None } else { Some(demand) }
    }

    fn begin_waiting(&mut self, client: ClientIx, demand: Demand, now: Millis) {
        self.end_waiting(client);

        // The hold must precede the next plan, also after the stack has declined an offer for a better agent.
        if demand.kind == DemandKind::Replacement {
            self.holds.next_review = now;
        }

        let waiting = WaitingClient {
            wait: Wait { size: demand.size.clone(), since: now, ..Wait::default() },
            demand,
            offered: None,
            is_overtaken: false,
            is_recorded: false,
            next_search: Millis::ZERO,
        };
        self.holds.waiting.insert(client, waiting);
    }

    /// Ends the wait of a client, and with it the hold.
    pub(crate) fn end_waiting(&mut self, client: ClientIx) {
        if self.holds.owners.has(client.0) {
            self.set_hold(client, None);
        }
        if self.holds.waiting.remove(&client).is_some_and(|waiting| waiting.is_recorded) {
            let names = self.names_of(client);
            self.holds.changed.insert(names, None);
        }
    }

    /// Begins or ends the hold of a waiting client.
    fn set_hold(&mut self, client: ClientIx, hold: Option<Hold>) {
        let Some(waiting) = self.holds.waiting.get_mut(&client) else { return };
        self.holds.owners.put(client.0, hold.is_some());
        let old = std::mem::replace(&mut waiting.wait.hold, hold);
        self.record_wait(client);

        // The end of a hold frees room and quota. A new hold may fit into what other holds have gathered,
        // and frees the headroom of its guarantee.
        let places = old.iter().chain(self.holds.all().map(|(_, hold)| hold)).flat_map(|hold| &hold.places);
        for agent in places {
            if let Some(agent_ix) = self.agents.find(agent) {
                self.agents.dirty.set(agent_ix.0);
            }
        }
        self.agents.dirty.unite(&self.agents.withheld_for_quota);
    }

    fn record_wait(&mut self, client: ClientIx) {
        let names = self.names_of(client);
        if let Some(waiting) = self.holds.waiting.get_mut(&client) {
            waiting.is_recorded = true;
            self.holds.changed.insert(names, Some(waiting.wait.clone()));
        }
    }

    /// Returns the waits that the caller must store for the next leader; `None` for those that have ended.
    pub fn take_changed_waits(&mut self) -> BTreeMap<(FrameworkId, Role), Option<Wait>> {
        std::mem::take(&mut self.holds.changed)
    }

    /// Continues a wait that an earlier leader has stored. Call it after [`Allocator::set_demand`].
    pub fn restore_wait(&mut self, framework: &FrameworkId, role: &Role, wait: &Wait) {
        let is_second_hold = wait.hold.is_some() && self.hold_of_team(role).is_some();
        if !is_second_hold
            && let Some(client) = self.clients.by_names(framework, role)
            && let Some(waiting) = self.holds.waiting.get_mut(&client)
            && waiting.demand.size == wait.size
        {
            waiting.wait = wait.clone();
            waiting.is_recorded = true;
            self.holds.owners.put(client.0, wait.hold.is_some());
        } else {
            self.holds.changed.insert((framework.clone(), role.clone()), None);
        }
    }

    /// Records a planned or outstanding offer.
    pub(crate) fn note_offer(&mut self, client: ClientIx, agent_ix: AgentIx, resources: &Resources) {
        let Some(waiting) = self.holds.waiting.get_mut(&client) else { return };

        // The minimum offers of a framework are alternatives, but a stack also gets offers for other slots.
        let is_stack = self.clients.view_of(client).is_some_and(|view| view.is_built_in);
        let demand = &waiting.demand;
        if !is_stack || (demand.allows(&self.agents.slots[agent_ix].id) && fits(&demand.size, resources)) {
            waiting.offered = Some(agent_ix);
        }
    }

    /// Records that a framework's offer of an agent has ended. If the framework was offered its demand there,
    /// its hold ends, and a new wait begins.
    pub fn end_served_waits(&mut self, framework: &FrameworkId, agent: &AgentId, now: Millis) {
        if self.holds.waiting.is_empty() {
            return;
        }

        let Some(framework_ix) = self.clients.framework(framework) else { return };
        let Some(agent_ix) = self.agents.find(agent) else { return };
        for client in self.clients.of(framework_ix) {
            if let Some(waiting) = self.holds.waiting.get(&client)
                && waiting.offered == Some(agent_ix)
            {
                let demand = waiting.demand.clone();
                self.begin_waiting(client, demand, now);
            }
        }
    }

    /// Records the size of a launched task, which may have overtaken waiting frameworks.
    pub fn note_task_size(&mut self, framework: &FrameworkId, role: &Role, resources: &Resources) {
        if self.holds.waiting.is_empty() {
            return;
        }

        let Some(client) = self.clients.by_names(framework, role) else { return };
        let size = resources.quantities();
        let least = self.holds.launches.entry(client).or_insert_with(|| size.clone());
        *least = Quantities::min(least, &size);
    }

    /// Lists the demands with their waits and holds, for tests. Users see [`Allocator::queue`].
    pub fn waiters(&mut self) -> Vec<Waiter> {
        self.refresh_order();
        let mut others: Vec<ClientIx> = self.holds.without_hold().map(|(client, _)| client).collect();
        others.sort_by(|left, right| self.compare_clients(*left, *right));

        let mut waiters = Vec::new();
        for client in self.owners_in_order().into_iter().chain(others) {
            let WaitingClient { demand, wait, .. } = &self.holds.waiting[&client];
            let (framework, role) = self.names_of(client);
            waiters.push(Waiter { framework, role, demand: demand.clone(), wait: wait.clone() });
        }
        waiters
    }

    /// The clients whose holds wait for an offer, in the order in which they are served.
    fn owners_in_order(&self) -> Vec<ClientIx> {
        let open = self.holds.all().filter(|(client, _)| self.holds.waiting[client].offered.is_none());
        let sorted: BTreeSet<_> = open
            .map(|(client, hold)| (hold.precedence, hold.since, &self.clients.get(client).role, client))
            .collect();
        sorted.into_iter().map(|(.., client)| client).collect()
    }

    /// The part of `free` that a hold can gather without the headroom for the guarantees of other roles. The
    /// hold could never use that headroom. `earlier` has the amounts in the hold's other places.
    fn beside_guarantees(&self, client: ClientIx, free: Resources, earlier: &[Amount]) -> Resources {
        let own = self.clients.get(client).quota.map(|quota| self.quotas.lacking(quota)).unwrap_or_default();
        let mut room = self.quotas.room(None);
        for (kind, spare) in &mut room.headroom {
            *spare = spare.saturating_add(sum_of(&own, *kind)).saturating_sub(sum_of(earlier, *kind)).max(0);
        }

        let Some(bounds) = room.target(&self.kinds) else { return free };
        let countable = free.filter(counts);
        free.saturating_sub(&countable).saturating_add(&countable.shrink_to_limits(&bounds))
    }

    /// The hold in the top-level role of `role`, with its owner.
    pub(crate) fn hold_of_team(&self, role: &Role) -> Option<(ClientIx, &Hold)> {
        self.holds.all().find(|(client, _)| self.clients.get(*client).role.top_level() == role.top_level())
    }

    pub(crate) fn names_of(&self, client: ClientIx) -> (FrameworkId, Role) {
        let entry = self.clients.get(client);
        (self.clients.frameworks[entry.framework].id.clone(), entry.role.clone())
    }
}

impl Holds {
    /// The holds with their owners.
    pub(crate) fn all(&self) -> impl Iterator<Item = (ClientIx, &Hold)> {
        let owners = self.owners.ones().map(ClientIx);
        owners.filter_map(|client| Some((client, self.waiting.get(&client)?.wait.hold.as_ref()?)))
    }

    /// The waiting clients that have neither a hold nor an offer.
    fn without_hold(&self) -> impl Iterator<Item = (ClientIx, &WaitingClient)> {
        let all = self.waiting.iter().map(|(client, waiting)| (*client, waiting));
        all.filter(|(_, waiting)| waiting.wait.hold.is_none() && waiting.offered.is_none())
    }

    /// Continues the waits whose offers of an agent were not issued, or have gone with the agent.
    pub(crate) fn forget_offers_of(&mut self, agent_ix: AgentIx) {
        for waiting in self.waiting.values_mut().filter(|waiting| waiting.offered == Some(agent_ix)) {
            waiting.offered = None;
        }
    }

    /// Forgets the launches of a removed client, whose slot will be reused.
    pub(crate) fn forget_launches_of(&mut self, client: ClientIx) {
        self.launches.remove(&client);
    }
}

fn fits(size: &Quantities, resources: &Resources) -> bool {
    is_allocatable(resources, std::slice::from_ref(size))
}

/// The resources on which a hold in `role` can rely.
pub(crate) fn usable(resources: &Resources, role: &Role) -> Resources {
    resources.filter(|resource| resource.is_allocatable_to(role) && !resource.revocable && !resource.shared)
}

/// Takes up to `size` out of `room`. Reservations come first, because they use quota anyway.
pub(crate) fn take_up_to(size: &Quantities, room: &Resources) -> Resources {
    let reserved = room.filter(|resource| resource.reserved_role().is_some()).shrink_to(size);
    let rest = size.saturating_sub(&reserved.quantities());
    reserved.saturating_add(&room.unreserved().shrink_to(&rest))
}

/// The amounts by which `size` exceeds `limits`. Resources that `limits` does not name are unlimited.
pub(crate) fn excess(size: &Quantities, limits: &Quantities) -> Quantities {
    let mut excess = Quantities::default();
    for (name, limit) in limits.iter() {
        if size.get(name) > limit {
            excess.set(name.clone(), size.get(name).saturating_sub(limit));
        }
    }
    excess
}
