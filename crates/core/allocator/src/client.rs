//! Frameworks and *clients*. A client is one framework in one of its roles.

use std::collections::{BTreeMap, VecDeque};

use mesarch_types::{FrameworkCapability, FrameworkId, FrameworkView, Millis, Role};

use crate::{
    allocator::Allocator,
    bit_set::BitSet,
    index::{ClientIx, FrameworkIx, Index, NodeIx, QuotaIx, Slab},
    role_tree::WeightAndPriority,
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
    user: Option<String>,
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

    fn framework_or_new(&mut self, id: &FrameworkId) -> FrameworkIx {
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

impl Allocator {
    /// Returns the client, and creates it if it is unknown. Held resources may be recorded before their
    /// framework is known.
    pub(crate) fn client_or_new(&mut self, framework: &FrameworkId, role: &Role) -> ClientIx {
        let framework_ix = self.clients.framework_or_new(framework);
        if let Some(client) = self.clients.find(framework_ix, role) {
            return client;
        }

        self.clients.last_generation = self.clients.last_generation.wrapping_add(1);
        let quota = self.quotas.of_role(role);
        let client = self.clients.slots.insert(Client {
            framework: framework_ix,
            role: role.clone(),
            // A placeholder: the tree needs the client's slot to create the leaf.
            leaf: self.tree.root(),
            generation: self.clients.last_generation,
            wanting: false,
            holds_on: 0,
            quota,
            unserved_since: NOT_SEEN,
            has_used: false,
            busy_until: 0,
        });

        self.clients.idle.clear(client.0);
        self.clients.index_responsiveness(client);
        if let Some(quota) = quota {
            self.quotas.add_client(quota, client);
        }

        let own = self.framework_preference(framework);
        let preferences = &self.preferences;
        let default = WeightAndPriority::default();
        let preference_of = |path: &str| preferences.get(path).copied().unwrap_or(default);
        let user = self.clients.frameworks[framework_ix].user.as_deref();
        let parent = self.tree.add_parents(role, user, preference_of);
        let leaf = self.tree.add_client(parent, framework, client, own);
        self.clients.slots[client].leaf = leaf;
        if let Some(view) = &self.clients.frameworks[framework_ix].view {
            self.tree.describe_client(leaf, view);
        }

        self.clients.frameworks[framework_ix].clients.insert(role.clone(), client);
        self.clients.renewed.set(client.0);
        client
    }

    /// Adds a framework or replaces its data.
    pub(crate) fn replace_framework(&mut self, view: FrameworkView) {
        let framework_ix = self.clients.framework_or_new(&view.id);
        let old = self.clients.frameworks[framework_ix].view.replace(view.clone());
        if old.as_ref().is_some_and(|old| only_version_differs(old, &view)) {
            return;
        }

        for role in &view.roles {
            self.client_or_new(&view.id, role);
        }

        let same_requirements = old.as_ref().is_some_and(|old| {
            (old.capabilities, &old.min_allocatable, &old.constraints)
                == (view.capabilities, &view.min_allocatable, &view.constraints)
        });
        if view.active && old.as_ref().is_none_or(|old| !old.active) {
            self.inverse.mark_all_due();
        }

        for client in self.clients.of(framework_ix) {
            self.update_client(client, old.as_ref(), Some(&view));
            self.tree.describe_client(self.clients.get(client).leaf, &view);
            if !same_requirements {
                self.clients.renewed.set(client.0);
            }
            self.release_if_idle(client);
        }
    }

    /// Removes a framework. Its resources stay held until they are given back.
    pub(crate) fn drop_framework(&mut self, id: &FrameworkId) {
        let Some(framework_ix) = self.clients.framework(id) else {
            return;
        };

        let old = self.clients.frameworks[framework_ix].view.take();
        for client in self.clients.of(framework_ix) {
            self.update_client(client, old.as_ref(), None);
            self.release_if_idle(client);
        }
        self.release_framework(framework_ix);
    }

    fn update_client(&mut self, client: ClientIx, old: Option<&FrameworkView>, new: Option<&FrameworkView>) {
        let role = self.clients.slots[client].role.clone();
        let is_active_in_role =
            |view: Option<&FrameworkView>| view.is_some_and(|view| view.active && view.roles.contains(&role));
        let wants = |view: Option<&FrameworkView>| view.is_some_and(|view| view.wants(&role));
        let disconnected_or_left = is_active_in_role(old) && !is_active_in_role(new);
        let unsuppressed = is_active_in_role(old) && !wants(old) && wants(new);
        if disconnected_or_left || unsuppressed {
            self.clients.begin_generation(client);
        }
        if unsuppressed {
            self.clients.note_call(self.clients.get(client).framework);
        }

        let takes_revocable =
            new.is_some_and(|view| view.capabilities.has(FrameworkCapability::RevocableResources));
        self.clients.accept_revocable.put(client.0, takes_revocable);
        let has_own_minimum = new.is_some_and(|view| view.min_allocatable.contains_key(&role));
        self.clients.with_own_minimum.put(client.0, has_own_minimum);
        self.set_wanting(client, wants(new));
    }

    fn set_wanting(&mut self, client: ClientIx, wanting: bool) {
        let entry = &mut self.clients.slots[client];
        if entry.wanting == wanting {
            return;
        }

        entry.wanting = wanting;
        entry.unserved_since = NOT_SEEN;
        self.tree.set_wanting(entry.leaf, wanting);
        self.clients.wanting.put(client.0, wanting);
        self.update_sparing(client);
        if wanting {
            self.clients.renewed.set(client.0);
        } else {
            self.end_claims(client);
            self.gangs.remove(client);
        }
    }

    /// Removes a client that holds nothing and whose framework no longer has the role.
    pub(crate) fn release_if_idle(&mut self, client: ClientIx) {
        let entry = &self.clients.slots[client];
        if entry.holds_on > 0 {
            return;
        }
        let framework_ix = entry.framework;
        let role = &entry.role;
        let view = self.clients.frameworks[framework_ix].view.as_ref();
        if view.is_some_and(|view| view.roles.contains(role)) {
            return;
        }

        self.tree.remove_client(entry.leaf);
        if let Some(quota) = entry.quota {
            self.quotas.remove_client(quota, client);
        }
        self.clients.frameworks[framework_ix].clients.remove(role);
        self.clients.slots.remove(client);
        self.clients.renewed.clear(client.0);
        self.clients.quiet.clear(client.0);
        self.clients.hoarding.clear(client.0);
        self.holds.forget_launches_of(client);

        self.release_framework(framework_ix);
    }

    fn release_framework(&mut self, framework_ix: FrameworkIx) {
        let Some(entry) = self.clients.frameworks.get(framework_ix) else {
            return;
        };
        if entry.view.is_none() && entry.clients.is_empty() {
            self.clients.by_id.remove(&entry.id);
            self.clients.frameworks.remove(framework_ix);
            self.forget_inverse_offers(framework_ix);
        }
    }
}

fn only_version_differs(old: &FrameworkView, new: &FrameworkView) -> bool {
    FrameworkView { version: new.version, ..old.clone() } == *new
}
