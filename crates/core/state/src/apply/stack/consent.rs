//! Enforces the rule of consent of `model/stack/consent.rs`, and keeps the records that it needs later.

use std::collections::BTreeSet;

use crate::{
    apply_context::ApplyContext,
    model::stack::{Consent, Risks, Stack},
    outcome::StackError,
};

/// Number of released volumes above which a stack forgets those of earlier changes.
const RELEASED_KEPT: usize = 64;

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
        if !missing.is_empty() {
            return Err(StackError::NeedsConsent(missing));
        }

        for reason in risks.values() {
            stack.record_progress(self.at, "", &format!("allowed: {reason}"));
        }
        if !lost.is_empty() && stack.released.len() > RELEASED_KEPT {
            stack.released.clear();
        }
        stack.released.extend(lost.into_keys());

        let awaiting = self.state.volumes().filter(|(_, volume)| volume.awaits(stack));
        let settled: Vec<_> = awaiting.map(|(id, _)| id.clone()).collect();
        for id in settled {
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.awaits_stack = false;
            }
        }
        Ok(())
    }

    /// Begins the removal of a stack. The next stack with its name must use its data, or name it.
    pub(super) fn begin_removal(&mut self, stack: &mut Stack) {
        for id in self.state.data_in_use(stack) {
            if let Some(volume) = self.state.volumes.get_mut(&id)
                && *volume.stack == *stack.name
            {
                volume.awaits_stack = true;
            }
        }
        stack.is_removing = true;
    }
}
