//! Weights, priorities, whitelist and allocation policy. Quotas are in `quota.rs`.

use std::sync::Arc;

use crate::{
    allocation_policy::ENTRIES_MAX,
    apply_context::ApplyContext,
    change::Change,
    command::{RecordPolicyFault, SetPolicy, SetPolicyScript, SetPriorities, SetWeights, SetWhitelist},
    model::{POLICY_EVENTS_MAX, PolicyEvent, PolicyScript},
    outcome::{CommandRejection, Outcome},
};

impl ApplyContext<'_> {
    pub(crate) fn set_weights(&mut self, c: SetWeights) -> Outcome {
        for (role, weight) in c.weights {
            self.state.allocation_settings.weights.insert(role, weight);
        }
        self.policy_changed();
        Outcome::Done
    }

    /// Sets all of the priorities or none.
    pub(crate) fn set_priorities(&mut self, c: SetPriorities) -> Result<Outcome, CommandRejection> {
        for (framework, _) in &c.frameworks {
            self.state.known_framework(framework)?;
        }

        let before = self.state.allocation_settings.clone();
        let allocation_settings = &mut self.state.allocation_settings;
        for (role, priority) in c.roles {
            match priority.get() {
                0 => allocation_settings.role_priorities.remove(&role),
                _ => allocation_settings.role_priorities.insert(role, priority),
            };
        }
        for (framework, priority) in c.frameworks {
            match priority.get() {
                0 => allocation_settings.framework_priorities.remove(&framework),
                _ => allocation_settings.framework_priorities.insert(framework, priority),
            };
        }

        let entries =
            allocation_settings.role_priorities.len().max(allocation_settings.framework_priorities.len());
        if entries > ENTRIES_MAX {
            self.state.allocation_settings = before;
            return Err(CommandRejection::Full("priorities"));
        }

        self.policy_changed();
        Ok(Outcome::Done)
    }

    /// Replaces the whitelist. As in Mesos, existing offers stay valid even if their host is no longer
    /// listed.
    pub(crate) fn set_whitelist(&mut self, c: SetWhitelist) -> Outcome {
        self.state.allocation_settings.whitelist = c.hosts.map(|hosts| hosts.into_iter().collect());
        self.policy_changed();
        Outcome::Done
    }

    pub(crate) fn set_policy(&mut self, c: SetPolicy) -> Outcome {
        self.state.allocation_settings.policy = Some(c.name);
        self.state.allocation_settings.script = None;
        self.policy_changed();
        Outcome::Done
    }

    pub(crate) fn set_policy_script(&mut self, c: SetPolicyScript) -> Outcome {
        let script = PolicyScript {
            source: c.source,
            author: c.author,
            set_at: self.at.wall,
            version: self.epoch(),
            events: Vec::new(),
        };
        self.state.allocation_settings.policy = Some(c.name);
        self.state.allocation_settings.script = Some(Arc::new(script));
        self.policy_changed();
        Outcome::Done
    }

    pub(crate) fn record_policy_fault(&mut self, c: RecordPolicyFault) -> Outcome {
        let Some(script) = &mut self.state.allocation_settings.script else { return Outcome::Done };
        if script.version != c.script || script.present(c.fault).is_some() == c.message.is_some() {
            return Outcome::Done;
        }

        let events = &mut Arc::make_mut(script).events;
        if events.len() == POLICY_EVENTS_MAX {
            events.remove(0);
        }
        events.push(PolicyEvent { at: self.at.wall, fault: c.fault, message: c.message });
        Outcome::Done
    }

    /// Marks all plans that are based on the previous policy as outdated.
    pub(crate) fn policy_changed(&mut self) {
        self.state.meta.policy_version = self.epoch();
        self.change(Change::AllocationSettings);
    }
}
