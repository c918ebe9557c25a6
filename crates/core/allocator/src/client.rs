//! Frameworks and *clients*. A client is one framework in one of its roles.

use std::collections::{BTreeMap, VecDeque};

use mesarch_types::{FrameworkId, FrameworkView, Millis, Role};

use crate::{
    bit_set::BitSet,
    index::{ClientIx, FrameworkIx, Index, NodeIx, QuotaIx, Slab},
};

#[derive(Clone, Debug)]
pub(crate) struct Framework {
    pub(crate) id: FrameworkId,
    /// `None` if the framework is unknown but still holds resources.
    pub(crate) view: Option<FrameworkView>,
    /// Sequence number of the last call that asked for offers or answered one.
    pub(crate) last_call: u64,
    /// Sequence number of the last expiry of an offer; `None` if none has expired since the last answer.
    pub(crate) last_expiry: Option<u64>,
    /// The user with whose other jobs a job competes as one.
    pub(crate) user: Option<String>,
    clients: BTreeMap<Role, ClientIx>,
}

/// One framework in one of its roles.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) framework: FrameworkIx,
    pub(crate) role: Role,
    pub(crate) leaf: NodeIx,
    /// Generation of the client. Filters of earlier generations are invalid.
    pub(crate) generation: u32,
    /// True if the client wants offers.
    pub(crate) wanting: bool,
    /// Number of agents on which the client holds resources.
    pub(crate) holds_on: u32,
    /// Quota of the client's top-level role, if any.
    pub(crate) quota: Option<QuotaIx>,
    /// The tick since which the client has wanted offers without getting one.
    pub(crate) unserved_since: u64,
    /// True if the client has used resources since it last declined any.
    pub(crate) has_used: bool,
    /// The tick before which the client counts as busy, whatever it declines.
    pub(crate) busy_until: u64,
}

/// All frameworks and clients, and sets of clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clients {
    pub(crate) frameworks: Slab<FrameworkIx, Framework>,
    by_id: Index<FrameworkId, FrameworkIx>,
    slots: Slab<ClientIx, Client>,
    /// The last generation that any client got. A client that reuses a slot therefore inherits no filters.
    last_generation: u32,
    /// The last result of [`Self::next_sequence`].
    sequence: u64,
    /// Sequence number of the newest offer whose expiry has reclaimed an agent.
    pub(crate) quiet_before: u64,
    /// Clients that want offers.
    pub(crate) wanting: BitSet,
    /// Clients that accept revocable resources.
    pub(crate) accept_revocable: BitSet,
    /// Clients with their own minimum offer.
    pub(crate) with_own_minimum: BitSet,
    /// Clients that decline resources and use none.
    pub(crate) idle: BitSet,
    /// Clients whose framework is no stack and has not called since `quiet_before`.
    pub(crate) quiet: BitSet,
    /// Clients whose framework has let an offer expire since its last answer.
    pub(crate) hoarding: BitSet,
    /// Clients that get no agent with borrowers yet, with the end of that time; `None` before the next plan.
    pub(crate) sparing: BTreeMap<ClientIx, Option<Millis>>,
    /// Clients that changed in a way that requires visiting all agents again.
    pub(crate) renewed: BitSet,
    /// The latest renewed clients. Each agent takes them into account when it is next visited.
    renewals: VecDeque<ClientIx>,
    /// Number of renewals that were removed from `renewals`.
    renewals_before: u64,
}

/// The clients that a change of their framework has ended.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct ClientChanges {
    /// Clients that have ceased to want offers.
    pub(crate) stopped: Vec<ClientIx>,
    /// Clients that were removed. Their slots will be reused.
    pub(crate) removed: Vec<ClientIx>,
}

/// Maximum number of stored renewals. An agent that has missed more than these clears all its blocked
/// clients.
const RENEWALS_MAX: usize = 1024;

/// Value of [`Client::unserved_since`] until the first plan after the client has begun to want offers. Only
/// plans know the time.
pub(crate) const NOT_SEEN: u64 = u64::MAX;

impl Clients {
    pub(crate) fn framework(&self, id: &FrameworkId) -> Option<FrameworkIx> {
        self.by_id.get(id)
    }

    pub(crate) fn find(&self, framework: FrameworkIx, role: &Role) -> Option<ClientIx> {
        self.frameworks[framework].clients.get(role).copied()
    }

    /// The framework's clients, sorted by role.
    pub(crate) fn of(&self, framework: FrameworkIx) -> Vec<ClientIx> {
        self.frameworks[framework].clients.values().copied().collect()
    }

    pub(crate) fn by_names(&self, framework: &FrameworkId, role: &Role) -> Option<ClientIx> {
        self.find(self.framework(framework)?, role)
    }

    pub(crate) fn get(&self, client: ClientIx) -> &Client {
        &self.slots[client]
    }

    pub(crate) fn get_mut(&mut self, client: ClientIx) -> &mut Client {
        &mut self.slots[client]
    }

    pub(crate) fn view_of(&self, client: ClientIx) -> Option<&FrameworkView> {
        self.frameworks[self.slots[client].framework].view.as_ref()
    }

    pub(crate) fn framework_id(&self, client: ClientIx) -> &FrameworkId {
        &self.frameworks[self.slots[client].framework].id
    }

    pub(crate) fn is_stack(&self, client: ClientIx) -> bool {
        self.view_of(client).is_some_and(|view| view.is_built_in)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = ClientIx> {
        self.slots.iter().map(|(client, _)| client)
    }

    /// Starts a new generation, which invalidates all filters of the client.
    pub(crate) fn begin_generation(&mut self, client: ClientIx) {
        self.last_generation = self.last_generation.wrapping_add(1);
        self.slots[client].generation = self.last_generation;
        self.idle.clear(client.0);
        self.renewed.set(client.0);
    }

    /// Returns the changed clients, and stores them as renewals for the agents.
    pub(crate) fn take_renewed(&mut self) -> BitSet {
        let renewed = std::mem::take(&mut self.renewed);
        self.renewals.extend(renewed.ones().map(ClientIx));

        let excess = self.renewals.len().saturating_sub(RENEWALS_MAX);
        self.renewals.drain(..excess);
        self.renewals_before += excess as u64;
        renewed
    }

    /// Total number of renewals.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals_before + self.renewals.len() as u64
    }

    /// The renewals after the first `seen` ones; `None` if some of them are no longer stored.
    pub(crate) fn renewals_after(&self, seen: u64) -> Option<impl Iterator<Item = ClientIx>> {
        let position = usize::try_from(seen.checked_sub(self.renewals_before)?).ok()?;
        Some(self.renewals.range(position.min(self.renewals.len())..).copied())
    }

    /// Returns a number that is greater than all earlier ones. These numbers order calls, offers and
    /// expiries.
    pub(crate) fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    pub(crate) fn set_user(&mut self, id: &FrameworkId, user: &str) {
        let framework_ix = self.framework_or_new(id);
        self.frameworks[framework_ix].user.get_or_insert_with(|| user.to_owned());
    }

    /// Adds a client that wants no offers yet.
    pub(crate) fn insert(
        &mut self,
        framework: FrameworkIx,
        role: &Role,
        leaf: NodeIx,
        quota: Option<QuotaIx>,
    ) -> ClientIx {
        self.last_generation = self.last_generation.wrapping_add(1);
        let client = self.slots.insert(Client {
            framework,
            role: role.clone(),
            leaf,
            generation: self.last_generation,
            wanting: false,
            holds_on: 0,
            quota,
            unserved_since: NOT_SEEN,
            has_used: false,
            busy_until: 0,
        });

        self.frameworks[framework].clients.insert(role.clone(), client);
        self.idle.clear(client.0);
        self.renewed.set(client.0);
        client
    }

    pub(crate) fn remove(&mut self, client: ClientIx) {
        let Some(entry) = self.slots.remove(client) else { return };
        self.frameworks[entry.framework].clients.remove(&entry.role);
        self.renewed.clear(client.0);
        self.quiet.clear(client.0);
        self.hoarding.clear(client.0);
    }

    /// Removes a framework that is unknown and has no clients. Returns true if it was removed.
    pub(crate) fn remove_if_unreferenced(&mut self, framework: FrameworkIx) -> bool {
        let Some(entry) = self.frameworks.get(framework) else { return false };
        if entry.view.is_some() || !entry.clients.is_empty() {
            return false;
        }

        self.by_id.remove(&entry.id);
        self.frameworks.remove(framework);
        true
    }

    pub(crate) fn framework_or_new(&mut self, id: &FrameworkId) -> FrameworkIx {
        if let Some(framework_ix) = self.by_id.get(id) {
            return framework_ix;
        }

        let framework = Framework {
            id: id.clone(),
            view: None,
            last_call: self.next_sequence(),
            last_expiry: None,
            user: None,
            clients: BTreeMap::new(),
        };
        let framework_ix = self.frameworks.insert(framework);
        self.by_id.insert(id.clone(), framework_ix);
        framework_ix
    }
}
