//! Keeps the faults of agents from failing a rollout.
//!
//! A rollout fails by its deadline or by repeated failures. The deadline does not run while the rollout is
//! *blocked*: it waits for nothing but agents that are away or sick. Failures on a sick agent are *excused*.
//! Only the leader knows the conditions of agents, so the scheduler records both facts in the state.
//!
//! A broken revision may cause such faults itself. It still fails, because its deadline runs between them.
//!
//! A preemptible stack is also blocked while it waits for room on agents that are large enough.

use mesarch_state::{
    command::ServiceAction,
    model::stack::{Slot, SlotId, WaitReason},
};
use mesarch_types::{AgentId, data::MountRefusal};

use crate::{
    agents::{conditions, filter, resources::could_fit},
    context::{ServiceView, Target},
    data,
};

/// Excuses the failures of the slots whose last instance has ended on a sick agent.
pub(crate) fn excuse_failures(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let mut actions = Vec::new();
    for (id, slot) in &view.service.slots {
        if slot.is_unproven()
            && slot.own_failures > 0
            && let Some(end) = &slot.last_end
            && (conditions::is_unfit(view, &end.agent, &view.spec.template) || lacks_disk(view, slot))
        {
            actions.push(ServiceAction::ExcuseFailures(*id));
        }
    }
    actions
}

/// Returns true if the last start of a slot was refused for lost data that a rollback would need too.
fn lacks_disk(view: &ServiceView<'_>, slot: &Slot) -> bool {
    let Some((end, completed)) = slot.last_failure().zip(view.service.completed) else { return false };
    end.refusal == Some(MountRefusal::LostFolder)
        && view.spec_in(completed).template.volumes == view.spec.template.volumes
}

/// Records that the rollout has become blocked, or can continue.
pub(crate) fn update_blocked(view: &ServiceView<'_>) -> Option<ServiceAction> {
    let rollout = &view.service.rollout;
    let is_blocked = rollout.phase.is_active() && waits_only_for_agents(view);
    if is_blocked == rollout.blocked_since.is_some() {
        return None;
    }

    Some(ServiceAction::SetBlocked(is_blocked))
}

fn waits_only_for_agents(view: &ServiceView<'_>) -> bool {
    let slots = &view.service.slots;
    if !slots.is_empty() && slots.values().all(|slot| conditions::is_deferred(view, slot)) {
        return true;
    }

    // One slot that can try the revision is enough to find out whether it is broken.
    let mut unproven = slots.iter().filter(|(_, slot)| slot.is_unproven());
    unproven.all(|(id, slot)| waits_for_other_slots(slot) || waits_for_agent(view, *id))
        && slots.keys().any(|id| waits_for_agent(view, *id))
}

fn waits_for_other_slots(slot: &Slot) -> bool {
    matches!(slot.wait, Some((WaitReason::OtherSlots | WaitReason::Availability | WaitReason::Digest, _)))
}

fn waits_for_agent(view: &ServiceView<'_>, id: SlotId) -> bool {
    let Some(target) = view.target(id) else { return false };
    if lacks_disk(view, target.slot) && view.members(id).all(|member| !member.instance.has_run) {
        return true;
    }

    let Some((reason, _)) = target.slot.wait else { return waits_for_engine(view, id) };
    match reason {
        WaitReason::Unreachable
        | WaitReason::AbandonedWriter
        | WaitReason::DrainOrder
        | WaitReason::Survey
        | WaitReason::Full
        | WaitReason::EngineDown
        | WaitReason::EngineDiskFull => true,
        WaitReason::Predecessor => waits_for_engine(view, id),
        WaitReason::Volume => is_data_away(view, target),
        WaitReason::NoAgent | WaitReason::Constraints => is_matching_agent_away(view, target),
        // A borrower loses its room to others, whatever its revision is.
        WaitReason::Resources | WaitReason::Ports | WaitReason::Offer
            if view.context.stack.role.is_preemptible() =>
        {
            let mut agents = view.context.state.agents();
            agents.any(|agent| filter::accepts(view, target.spec, agent) && could_fit(view, target, agent))
        }
        // A lack of room counts, even after the loss of an agent: the revision may ask for too much.
        _ => false,
    }
}

/// Returns true if a slot has instances that start or stop, and none of their engines answers.
fn waits_for_engine(view: &ServiceView<'_>, id: SlotId) -> bool {
    let instances = view.members(id).map(|member| member.instance);
    let mut changing = instances.filter(|instance| instance.is_reachable && !instance.is_ready()).peekable();
    changing.peek().is_some() && changing.all(|instance| conditions::is_engine_down(view, instance))
}

fn is_data_away(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let volumes = data::slot_volumes(view, target);
    let mut homes = volumes.iter().filter_map(|(id, _)| view.context.state.volume(id)?.location.agent());
    homes.any(|home| is_away(view, home))
}

fn is_matching_agent_away(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let state = view.context.state;
    let mut known = state.agents().chain(state.unreachable_agents().map(|away| &*away.agent));
    known.any(|agent| is_away(view, &agent.id) && filter::matches(view, agent, target.spec))
}

/// Returns true if an agent takes no tasks now, but may return.
fn is_away(view: &ServiceView<'_>, id: &AgentId) -> bool {
    let state = view.context.state;
    match state.agent(id) {
        Some(agent) => !agent.accepts_tasks(),
        None => state.unreachable_agent(id).is_some(),
    }
}
