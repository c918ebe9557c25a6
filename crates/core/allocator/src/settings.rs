//! Operator settings: weights, priorities, quota, whitelist and policy.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_types::{FrameworkId, Millis, Priority, Quantities, Quota, Role, Weight};

use crate::{
    Policy, ScriptReport, allocator::Allocator, index::AgentIx, policy::Ranker, role_tree::WeightAndPriority,
};

/// Hosts whose agents may be offered.
pub(crate) type Whitelist = BTreeSet<Arc<str>>;

impl Allocator {
    /// Sets the weight of a role; the default is [`Weight::ONE`]. Takes effect with the next plan.
    pub fn set_weight(&mut self, role: &Role, weight: Weight) {
        self.change_preference(role, |preference| preference.weight_thousandths = weight.thousandths());
    }

    /// Sets the priority of a role among its siblings. Only some policies use priorities.
    pub fn set_role_priority(&mut self, role: &Role, priority: Priority) {
        self.change_preference(role, |preference| preference.priority = priority.get());
    }

    /// Sets the priority of a framework within each of its roles. Only some policies use priorities.
    pub fn set_framework_priority(&mut self, framework: &FrameworkId, priority: Priority) {
        match priority.get() {
            0 => self.priorities.remove(framework),
            other => self.priorities.insert(framework.clone(), other),
        };
        self.update_framework_preference(framework);
    }

    /// Takes over all settings of another allocator, except for its quotas.
    pub fn copy_settings(&mut self, other: &Self) {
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

    fn update_framework_preference(&mut self, framework: &FrameworkId) {
        let preference = self.framework_preference(framework);
        if let Some(framework_ix) = self.clients.framework(framework) {
            for client in self.clients.of(framework_ix) {
                self.tree.set_preference(self.clients.get(client).leaf, preference);
            }
        }
    }

    fn change_preference(&mut self, role: &Role, change: impl FnOnce(&mut WeightAndPriority)) {
        let mut preference = self.preferences.get(role).copied().unwrap_or_default();
        change(&mut preference);

        if preference == WeightAndPriority::default() {
            self.preferences.remove(role);
        } else {
            self.preferences.insert(role.clone(), preference);
        }
        self.tree.set_role_preference(role, preference);
    }

    pub(crate) fn framework_preference(&self, framework: &FrameworkId) -> WeightAndPriority {
        let priority = self.priorities.get(framework).copied().unwrap_or(0);
        WeightAndPriority { priority, ..WeightAndPriority::default() }
    }

    /// Sets the quota of a role. An empty quota removes it. Changed limits and guarantees take effect at the
    /// next tick.
    pub fn set_quota(&mut self, quota: Quota) {
        self.set_quotas([quota]);
    }

    /// Sets several quotas, like [`Allocator::set_quota`] for each of them.
    pub fn set_quotas(&mut self, quotas: impl IntoIterator<Item = Quota>) {
        self.replace_quotas(quotas);
    }

    /// Corrects the consumption of a role with a quota for the slots of its services.
    ///
    /// The slots own `kept` without holding it. It counts against the limit, and stays free for them as far
    /// as the guarantee reaches. They hold `uncounted` without being charged for it.
    pub fn adjust_quota(&mut self, role: &Role, kept: &Quantities, uncounted: &Quantities) {
        self.replace_adjustment(role, kept, uncounted);
    }

    /// Sets the hosts whose agents may be offered; `None` allows all hosts. Newly allowed agents are offered
    /// from the next tick on.
    pub fn set_whitelist(&mut self, hosts: Option<Whitelist>) {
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

    /// Changes the policy. The next plan uses it.
    pub fn set_policy(&mut self, policy: Policy) {
        if !self.ranker.applies(&policy) {
            self.ranker = Ranker::new(policy.clone());
            self.config.policy = policy;
            self.tree.mark_all_stale();
        }
    }

    /// Ranks the contenders that have changed, so that a script's faults show even without a plan.
    pub fn update_ranks(&mut self, now: Millis) {
        self.now = self.now.max(now);
        self.refresh_order();
    }

    /// Returns the work and the faults of the policy's script since it was set.
    pub fn script_report(&self) -> ScriptReport {
        self.ranker.report()
    }

    /// Returns true if the agent may be offered: it is known, active and on the whitelist.
    pub(crate) fn is_offerable(&self, agent_ix: AgentIx) -> bool {
        self.agents.slots[agent_ix].is_offerable(self.whitelist.as_ref())
    }
}
