//! Enforces the rule of consent of `model/stack/consent.rs`, and keeps the records that it needs later.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{Role, cbor, data::DataUse};

use crate::{
    LEVEL_2,
    apply_context::ApplyContext,
    change::Change,
    model::stack::{Consent, RemovedStack, Risks, Stack},
    outcome::StackError,
};

/// Number of released volumes above which a stack forgets those of earlier changes.
const RELEASED_KEPT: usize = 64;
/// Size of the records of removed stacks above which the oldest ones are forgotten, in bytes.
const REMOVED_BYTES_KEPT: usize = 1 << 20;

impl ApplyContext<'_> {
    /// Checks that `allow` names the data that a change puts at risk. The state still has the earlier form of
    /// `stack`.
    pub(super) fn check_consent(
        &mut self,
        stack: &mut Stack,
        allow: &BTreeSet<String>,
        only_scales: bool,
    ) -> Result<(), StackError> {
        let before = self.state.stack(&stack.name).map(|before| &**before);
        let lost = if only_scales { Risks::new() } else { self.state.lost_data(before, stack) };
        let mut risks = self.state.newly_shared_data(before, stack);
        for (id, loss) in &lost {
            let reason = match risks.get(id) {
                Some(sharing) => format!("{loss}, and {sharing}"),
                None => loss.clone(),
            };
            risks.insert(id.clone(), reason);
        }

        let needed = risks.iter().map(|(id, reason)| Consent::for_data(id, reason));
        let missing: Vec<_> = needed.filter(|consent| !allow.contains(&consent.name)).collect();
        if !missing.is_empty() && !on(Fault::IgnoreConsent) {
            return Err(StackError::NeedsConsent(missing));
        }

        for reason in risks.values() {
            stack.record_progress(self.at, "", &format!("allowed: {reason}"));
        }
        if !lost.is_empty() && stack.released.len() > RELEASED_KEPT {
            stack.released.clear();
        }
        stack.give_up_uses(&lost);
        stack.released.extend(lost.into_keys());

        if let Some(index) = self.state.removed_stacks.iter().position(|removed| removed.precedes(stack)) {
            self.state.removed_stacks.remove(index);
        }
        Ok(())
    }

    /// Records the uses of data in an agent's first inventory after a restore.
    pub(crate) fn record_uses_since_backup(&mut self, uses: Vec<DataUse>) {
        let mut by_stack = BTreeMap::<_, Vec<_>>::new();
        for used in uses {
            let Ok(role) = Role::parse(&used.role) else { continue };
            by_stack.entry((used.stack.clone(), role)).or_default().push(used);
        }

        let version = self.epoch();
        let mut has_grown = false;
        for ((name, role), uses) in by_stack {
            if let Some(stack) = self.state.stacks.get_mut(name.as_str()).map(Arc::make_mut)
                && stack.role == role
                && !stack.is_removing
            {
                if stack.since_backup.as_mut().is_some_and(|reports| reports.add(uses)) {
                    stack.version = version;
                    self.change(Change::Stack(name.into()));
                }
            } else {
                has_grown |= self.record_uses_of_absent_stack(name, role, uses);
            }
        }
        if has_grown {
            self.prune_removed_stacks();
        }
    }

    /// Keeps a report for the next stack with this name and role. Returns true if any of it was new.
    fn record_uses_of_absent_stack(&mut self, name: String, role: Role, uses: Vec<DataUse>) -> bool {
        if let Some(index) = self.state.removed_stacks.iter().position(|removed| removed.is_of(&name, &role))
        {
            let removed = &mut self.state.removed_stacks[index];
            return removed.since_backup.as_mut().is_some_and(|reports| reports.add(uses));
        }

        let Some(mut reports) = self.state.empty_reports() else { return false };
        let is_new = reports.add(uses);
        if is_new {
            self.state.removed_stacks.push_back(RemovedStack::from_reports(name, role, reports));
        }
        is_new
    }

    /// Begins the removal of a stack, and records its uses of data for the next stack with its name.
    pub(super) fn begin_removal(&mut self, stack: &mut Stack) {
        if let Some(mut removed) = self.state.record_of_removal(stack) {
            if self.state.level() >= LEVEL_2 {
                removed.record_global_volumes(stack);
            }
            self.state.removed_stacks.push_back(removed);
            self.prune_removed_stacks();
        }
        stack.is_removing = true;
    }

    fn prune_removed_stacks(&mut self) {
        let records = &mut self.state.removed_stacks;
        let mut bytes: usize = records.iter().map(cbor::encoded_len).sum();
        while bytes > REMOVED_BYTES_KEPT
            && let Some(oldest) = records.pop_front()
        {
            bytes -= cbor::encoded_len(&oldest);
        }
    }
}
