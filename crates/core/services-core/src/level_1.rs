//! The waits of feature level 1, where the state remembers no writers, and counts stalls for each slot.
//! The agents of version 0.1 also ignore some fields of a task.

use mesarch_proto::fields;
use mesarch_state::{LEVEL_2, model::stack::ServiceSpec};
use mesarch_types::{Millis, OUTPUT_LABEL, WORKDIR_LABEL};

use crate::{
    context::{Context, ServiceView, Target},
    replacement::grace_period,
};

/// Time beyond the grace period that a removed agent gets to learn of its removal, and to kill a program.
const KILL_MARGIN: Millis = Millis::from_secs(5);
/// Time for which a slot waits after its second stall in a row, and after each further one.
const STALL_DELAY: Millis = Millis::from_secs(300);

/// The cluster time until which a slot waits after its own stalls.
pub(crate) fn end_of_stall_delay(target: Target<'_>) -> Millis {
    match target.slot.stalls_of_level_1 {
        Some(stalls) if stalls.count > 1 && stalls.fingerprint == target.spec.template.fingerprint => {
            stalls.last_at.saturating_add(STALL_DELAY)
        }
        _ => Millis::ZERO,
    }
}

/// The cluster time by which a removed agent has probably stopped the slot's writer of shared data.
pub(crate) fn end_of_grace(view: &ServiceView<'_>, target: Target<'_>) -> Millis {
    let Context { state, stack, .. } = view.context;
    if state.level() >= LEVEL_2 {
        return Millis::ZERO;
    }

    let Some(end) = &target.slot.last_end else { return Millis::ZERO };
    let is_only_writer = state.is_single_writer(stack, view.name, target.spec)
        && state.written_shared_data(stack, target.spec).next().is_some();
    if !is_only_writer || state.agent(&end.agent).is_some() {
        return Millis::ZERO;
    }
    end.at.saturating_add(grace_period(&target.spec.template.task)).saturating_add(KILL_MARGIN)
}

/// The least feature level of an agent that ignores no part of a task. A deploy is refused while the cluster
/// has an older agent, but one can join later.
pub(crate) fn needed_agent_level(spec: &ServiceSpec) -> u32 {
    let mut labels = fields::TaskInfo(&spec.template.task).labels();
    if labels.any(|(key, _)| key == WORKDIR_LABEL || key == OUTPUT_LABEL) { LEVEL_2 } else { 0 }
}
