//! Adds, changes and removes frameworks and their clients.

use mesarch_types::{FrameworkCapability, FrameworkId, FrameworkView, Role};

use super::Accounting;
use crate::{
    client::{ClientChanges, NOT_SEEN},
    index::{ClientIx, FrameworkIx},
    role_tree::WeightAndPriority,
};

impl Accounting {
    /// Returns the client, and creates it if it is unknown. Held resources may be recorded before their
    /// framework is known.
    pub(crate) fn client_or_new(&mut self, framework: &FrameworkId, role: &Role) -> ClientIx {
        let framework_ix = self.clients.framework_or_new(framework);
        if let Some(client) = self.clients.find(framework_ix, role) {
            return client;
        }

        // The root is a placeholder: the tree needs the client's slot to create the leaf.
        let quota = self.quotas.of_role(role);
        let client = self.clients.insert(framework_ix, role, self.tree.root(), quota);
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
        self.clients.get_mut(client).leaf = leaf;
        if let Some(view) = &self.clients.frameworks[framework_ix].view {
            self.tree.describe_client(leaf, view);
        }
        client
    }

    /// Adds a framework or replaces its data.
    pub(crate) fn replace_framework(&mut self, view: FrameworkView) -> ClientChanges {
        let framework_ix = self.clients.framework_or_new(&view.id);
        let old = self.clients.frameworks[framework_ix].view.replace(view.clone());
        if old.as_ref().is_some_and(|old| only_version_differs(old, &view)) {
            return ClientChanges::default();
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

        let mut changes = ClientChanges::default();
        for client in self.clients.of(framework_ix) {
            if self.update_client(client, old.as_ref(), Some(&view)) {
                changes.stopped.push(client);
            }
            self.tree.describe_client(self.clients.get(client).leaf, &view);
            if !same_requirements {
                self.clients.renewed.set(client.0);
            }
            if self.release_if_idle(client) {
                changes.removed.push(client);
            }
        }
        changes
    }

    /// Removes a framework. Its resources stay held until they are given back.
    pub(crate) fn drop_framework(&mut self, id: &FrameworkId) -> ClientChanges {
        let Some(framework_ix) = self.clients.framework(id) else {
            return ClientChanges::default();
        };

        let old = self.clients.frameworks[framework_ix].view.take();
        let mut changes = ClientChanges::default();
        for client in self.clients.of(framework_ix) {
            if self.update_client(client, old.as_ref(), None) {
                changes.stopped.push(client);
            }
            if self.release_if_idle(client) {
                changes.removed.push(client);
            }
        }
        self.release_framework(framework_ix);
        changes
    }

    /// Returns true if the client has ceased to want offers.
    fn update_client(
        &mut self,
        client: ClientIx,
        old: Option<&FrameworkView>,
        new: Option<&FrameworkView>,
    ) -> bool {
        let role = self.clients.get(client).role.clone();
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

        let was_wanting = self.clients.get(client).wanting;
        self.set_wanting(client, wants(new));
        was_wanting && !wants(new)
    }

    fn set_wanting(&mut self, client: ClientIx, wanting: bool) {
        let entry = self.clients.get_mut(client);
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
        }
    }

    /// Handles a client that has begun or ceased to want offers.
    fn update_sparing(&mut self, client: ClientIx) {
        let is_stack = self.clients.is_stack(client);
        if self.clients.get(client).wanting && !is_stack && !self.agents.with_borrowers.is_empty() {
            self.clients.sparing.insert(client, None);
        } else {
            self.clients.sparing.remove(&client);
        }
    }

    /// Removes a client that holds nothing and whose framework no longer has the role. Returns true if it was
    /// removed.
    #[must_use]
    pub(crate) fn release_if_idle(&mut self, client: ClientIx) -> bool {
        let entry = self.clients.get(client);
        if entry.holds_on > 0 {
            return false;
        }
        let framework_ix = entry.framework;
        let role = &entry.role;
        let view = self.clients.frameworks[framework_ix].view.as_ref();
        if view.is_some_and(|view| view.roles.contains(role)) {
            return false;
        }

        self.tree.remove_client(entry.leaf);
        if let Some(quota) = entry.quota {
            self.quotas.remove_client(quota, client);
        }
        self.clients.remove(client);
        self.release_framework(framework_ix);
        true
    }

    fn release_framework(&mut self, framework_ix: FrameworkIx) {
        if self.clients.remove_if_unreferenced(framework_ix) {
            self.inverse.forget_framework(framework_ix, &mut self.agents);
        }
    }
}

fn only_version_differs(old: &FrameworkView, new: &FrameworkView) -> bool {
    FrameworkView { version: new.version, ..old.clone() } == *new
}
