//! The wait after the removal of an agent at feature level 1, where the state cannot remember a writer.

use mesarch_state::LEVEL_2;
use mesarch_types::Millis;

use crate::{
    context::{Context, ServiceView, Target},
    replacement::grace_period,
};

/// Time beyond the grace period that a removed agent gets to learn of its removal, and to kill a program.
const KILL_MARGIN: Millis = Millis::from_secs(5);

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
