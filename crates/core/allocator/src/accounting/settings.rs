//! Applies weights, priorities, quota, the whitelist and the policy.

use mesarch_types::{FrameworkId, Priority, Quota, Role};

use super::Accounting;
use crate::{Policy, agent::Whitelist, policy::Ranker, role_tree::WeightAndPriority};

impl Accounting {
    pub(crate) fn change_preference(&mut self, role: &Role, change: impl FnOnce(&mut WeightAndPriority)) {
        let mut preference = self.preferences.get(role).copied().unwrap_or_default();
        change(&mut preference);

        if preference == WeightAndPriority::default() {
            self.preferences.remove(role);
        } else {
            self.preferences.insert(role.clone(), preference);
        }
        self.tree.set_role_preference(role, preference);
    }

    pub(crate) fn set_framework_priority(&mut self, framework: &FrameworkId, priority: Priority) {
        match priority.get() {
            0 => self.priorities.remove(framework),
            other => self.priorities.insert(framework.clone(), other),
        };
        self.update_framework_preference(framework);
    }

    fn update_framework_preference(&mut self, framework: &FrameworkId) {
        let preference = self.framework_preference(framework);
        if let Some(framework_ix) = self.clients.framework(framework) {
            for client in self.clients.of(framework_ix) {
                self.tree.set_preference(self.clients.get(client).leaf, preference);
            }
        }
    }

    pub(super) fn framework_preference(&self, framework: &FrameworkId) -> WeightAndPriority {
        let priority = self.priorities.get(framework).copied().unwrap_or(0);
        WeightAndPriority { priority, ..WeightAndPriority::default() }
    }

    /// Replaces the quotas of some roles. An empty quota removes the quota of its role. All clients and
    /// agents are visited once, however many quotas change.
    pub(crate) fn set_quotas(&mut self, quotas: impl IntoIterator<Item = Quota>) {
        let mut changed = false;
        for quota in quotas {
            changed |= self.quotas.replace(&mut self.kinds, quota);
        }

        if changed {
            self.quotas.assign(&mut self.clients);
            self.recount_quotas();
        }
    }

    fn recount_quotas(&mut self) {
        self.quotas.recount(&mut self.kinds, &self.agents, &self.clients, self.whitelist.as_ref());
    }

    pub(crate) fn set_whitelist(&mut self, hosts: Option<Whitelist>) {
        if self.whitelist != hosts {
            for (agent_ix, agent) in self.agents.slots.iter() {
                if !agent.is_offerable(self.whitelist.as_ref()) && agent.is_offerable(hosts.as_ref()) {
                    self.agents.arrived.set(agent_ix.0);
                }
            }
            self.whitelist = hosts;
            self.agents.waiting.unite(&self.agents.may_have_free);
            self.recount_quotas();
        }
    }

    pub(crate) fn set_policy(&mut self, policy: Policy) {
        if !self.ranker.applies(&policy) {
            self.ranker = Ranker::new(policy.clone());
            self.config.policy = policy;
            self.tree.mark_all_stale();
        }
    }

    pub(crate) fn copy_settings(&mut self, other: &Self) {
        let old = std::mem::replace(&mut self.preferences, other.preferences.clone());
        for role in old.keys().chain(other.preferences.keys()) {
            self.tree.set_role_preference(role, other.preferences.get(role).copied().unwrap_or_default());
        }

        let old = std::mem::replace(&mut self.priorities, other.priorities.clone());
        for framework in old.keys().chain(other.priorities.keys()) {
            self.update_framework_preference(framework);
        }

        self.set_policy(other.config.policy.clone());
        self.set_whitelist(other.whitelist.clone());
    }
}
