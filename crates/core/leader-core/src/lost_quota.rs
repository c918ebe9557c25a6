//! Tells the allocator which quota to keep for the slots of services that have lost their place.
//!
//! The allocator keeps the quota only for 10 s, because a slot may never find another place. The leader
//! renews that time while a slot is not yet allowed to ask for one.

use mesarch_allocator::Allocator;
use mesarch_state::{
    State,
    model::stack::{ServiceSpec, Slot, Stack, WaitReason},
};
use mesarch_types::{Millis, Role};

use crate::{step_context::StepContext, timers::Timer};

/// Interval of the renewals. After its wait, a slot thus has its quota for at least another 5 s.
const RENEWAL_INTERVAL: Millis = Millis::from_secs(5);

/// A slot of a service that has run, and has no place in the cluster.
struct LostSlot<'a> {
    stack: &'a Stack,
    spec: &'a ServiceSpec,
    slot: &'a Slot,
}

/// Lets the allocator keep the quota of all lost slots.
pub(crate) fn keep(context: &mut StepContext<'_>, allocator: &mut Allocator) {
    let mut amounts = Vec::new();
    for lost in lost_slots(context.state) {
        amounts.push((lost.stack.role.clone(), lost.spec.template.resources.clone()));
    }

    if !amounts.is_empty() {
        context.timers.at(context.now.saturating_add(RENEWAL_INTERVAL), Timer::LostQuota);
    }
    allocator.keep_lost_quota(amounts, context.now);
}

/// Returns true if a lost slot waits for its restart delay, or for the end of its last instance.
pub(crate) fn needs_renewal(state: &State) -> bool {
    let waits =
        |slot: &Slot| matches!(slot.wait, Some((WaitReason::RestartDelay | WaitReason::Predecessor, _)));
    lost_slots(state).iter().any(|lost| waits(lost.slot))
}

/// The lost slots of regular roles with a quota.
fn lost_slots(state: &State) -> Vec<LostSlot<'_>> {
    let has_quota = |role: &Role| !role.is_preemptible() && state.quota(&role.top_level().into()).is_some();
    let is_lost = |slot: &Slot| {
        let has_place = slot.place.as_ref().is_some_and(|place| state.agent(&place.agent).is_some());
        slot.revision.is_some() && !slot.is_complete && !has_place
    };

    let mut lost = Vec::new();
    for stack in state.stacks().filter(|stack| has_quota(&stack.role)) {
        for (name, service) in &stack.services {
            let Some(spec) = stack.current_spec(name).filter(|spec| spec.job.is_none()) else { continue };
            for slot in service.slots.values().filter(|slot| is_lost(slot)) {
                lost.push(LostSlot { stack, spec, slot });
            }
        }
    }
    lost
}
