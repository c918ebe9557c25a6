//! Operator settings: weights, priorities, quota, whitelist and policy.

use mesarch_types::{FrameworkId, Millis, Priority, Quantities, Quota, Role, Weight};

use super::Allocator;
use crate::{Policy, ScriptReport, agent::Whitelist};

impl Allocator {
    /// Sets the weight of a role; the default is [`Weight::ONE`]. Takes effect with the next plan.
    pub fn set_weight(&mut self, role: &Role, weight: Weight) {
        self.accounting
            .change_preference(role, |preference| preference.weight_thousandths = weight.thousandths());
    }

    /// Sets the priority of a role among its siblings. Only some policies use priorities.
    pub fn set_role_priority(&mut self, role: &Role, priority: Priority) {
        self.accounting.change_preference(role, |preference| preference.priority = priority.get());
    }

    /// Sets the priority of a framework within each of its roles. Only some policies use priorities.
    pub fn set_framework_priority(&mut self, framework: &FrameworkId, priority: Priority) {
        self.accounting.set_framework_priority(framework, priority);
    }

    /// Takes over all settings of another allocator, except for its quotas.
    pub fn copy_settings(&mut self, other: &Self) {
        self.accounting.copy_settings(&other.accounting);
    }

    /// Sets the quota of a role. An empty quota removes it. Changed limits and guarantees take effect at the
    /// next tick.
    pub fn set_quota(&mut self, quota: Quota) {
        self.set_quotas([quota]);
    }

    /// Sets several quotas, like [`Allocator::set_quota`] for each of them.
    pub fn set_quotas(&mut self, quotas: impl IntoIterator<Item = Quota>) {
        self.accounting.set_quotas(quotas);
    }

    /// Corrects the consumption of a role with a quota for the slots of its services.
    ///
    /// The slots own `kept` without holding it. It counts against the limit, and stays free for them as far
    /// as the guarantee reaches. They hold `uncounted` without being charged for it.
    pub fn adjust_quota(&mut self, role: &Role, kept: &Quantities, uncounted: &Quantities) {
        self.accounting.quotas.adjust(&mut self.accounting.kinds, role, kept, uncounted);
    }

    /// Sets the hosts whose agents may be offered; `None` allows all hosts. Newly allowed agents are offered
    /// from the next tick on.
    pub fn set_whitelist(&mut self, hosts: Option<Whitelist>) {
        self.accounting.set_whitelist(hosts);
    }

    /// Changes the policy. The next plan uses it.
    pub fn set_policy(&mut self, policy: Policy) {
        self.accounting.set_policy(policy);
    }

    /// Ranks the contenders that have changed, so that a script's faults show even without a plan.
    pub fn update_ranks(&mut self, now: Millis) {
        self.accounting.now = self.accounting.now.max(now);
        self.accounting.refresh_order();
    }

    /// Returns the work and the faults of the policy's script since it was set.
    pub fn script_report(&self) -> ScriptReport {
        self.accounting.ranker.report()
    }
}
