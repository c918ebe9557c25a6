//! Records in the state when a fault of the policy's script begins and ends.
//!
//! A fault ends only after this leader has seen none for a minute. So neither one good plan nor a failover
//! hides it, and a script that fails now and then writes few log entries.

use mesarch_allocator::OPERATIONS_PER_SECOND_MAX;
use mesarch_state::{Command, command::RecordPolicyFault, model::PolicyFault};
use mesarch_types::Millis;

use crate::{allocator_index::AllocatorIndex, proposals::ProposalKind, step_context::StepContext};

/// Time without a new occurrence after which a fault has ended.
const ENDS_AFTER: Millis = Millis::from_secs(60);
/// Interval between two comparisons with the state. The next one repeats a lost proposal.
const CHECK_INTERVAL: Millis = Millis::from_secs(1);

/// Compares the faults that the allocators have seen with those in the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyFaultRecorder {
    /// `None` while the policy is built in.
    next_check: Option<Millis>,
}

impl PolicyFaultRecorder {
    /// The time at which [`Self::run`] must be called even without an event.
    pub(crate) fn next(&self) -> Option<Millis> {
        self.next_check
    }

    pub(crate) fn run(&mut self, context: &mut StepContext<'_>, index: &mut AllocatorIndex) {
        let Some(script) = context.state.policy_script() else {
            self.next_check = None;
            return;
        };
        if self.next_check.is_some_and(|at| at > context.now) {
            return;
        }
        self.next_check = Some(context.after(CHECK_INTERVAL));

        // The state can be newer than the index, whose faults are then those of an earlier script.
        if index.script_version() != Some(script.version) {
            return;
        }

        let report = index.script_report(context.now);
        let overrun = format!("it has needed more than {OPERATIONS_PER_SECOND_MAX} operations in one second");
        let occurrences = [
            (PolicyFault::Failing, report.last_failure),
            (PolicyFault::OverBudget, report.last_overrun.map(|at| (at, overrun))),
        ];
        for (fault, last) in occurrences {
            let recent = last.filter(|(at, _)| at.saturating_add(ENDS_AFTER) > context.now);
            let has_changed = match script.present(fault) {
                Some(_) => recent.is_none() && context.now >= context.after_term_began(ENDS_AFTER),
                None => recent.is_some(),
            };
            if has_changed {
                let message = recent.map(|(_, message)| message);
                let record = RecordPolicyFault { script: script.version, fault, message };
                context.proposals.propose(ProposalKind::Once, Command::RecordPolicyFault(record));
            }
        }
    }
}
