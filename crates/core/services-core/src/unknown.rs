//! The tasks without a record, which agents report after a restore.
//!
//! Such a task is newer than the backup, so it is the best evidence of where its data is. One rule keeps that
//! evidence: **the scheduler stops the task only if a successor would get the same data.** Until then it
//! runs, and the agents are asked for its volumes. If the masters have one of them on another agent, only
//! `stack volume assign` ends the conflict.
//! If the definition lacks one of them, only a request that names it does. That wait outlasts the task: see
//! [`State::stranded_uses`].
//!
//! The revision that the backup records for a slot may be older than that data. So a rollout reaches all
//! vacant slots of the task's service at once, and the task runs until it has.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    State,
    command::StepStack,
    model::{
        Task,
        stack::{Location, SlotId, Stack, VolumeUse, volumes_of_task},
    },
};
use mesarch_types::{
    AgentId, TaskId,
    data::{VolumeId, VolumeKind},
};

use crate::{
    agents::conditions,
    context::{Context, ServiceView, Target},
    data,
    orders::empty_step,
};

/// Returns true if a task may keep data.
pub(crate) fn has_data(task: &Task) -> bool {
    volumes_of_task(task).next().is_some()
}

/// Returns true if a task uses a volume, and nobody has asked it to stop.
pub(crate) fn keeps_using(task: &Task, id: &VolumeId) -> bool {
    task.kill.is_none() && volumes_of_task(task).any(|own| own == *id)
}

/// The tasks without a record that should stop.
pub(crate) fn replaced_tasks<'a>(context: &'a Context<'a>) -> Vec<&'a TaskId> {
    if context.unknown.is_empty() {
        return Vec::new();
    }

    let stack = context.stack;
    let service_of = |task: &'a Task| stack.parse_task_id(&task.spec.id).map(|(name, ..)| name);
    let mut starting: BTreeSet<_> = context.unknown.iter().copied().filter_map(service_of).collect();
    let mut outdated = starting.clone();
    starting.retain(|name| ServiceView::new(context, name).is_some_and(|view| is_starting(&view)));
    outdated.retain(|name| ServiceView::new(context, name).is_some_and(|view| awaits_rollout(&view)));
    let volumes = data::stack_volumes(context.state, stack);
    let stranded: BTreeSet<_> = context.stranded.iter().map(|used| used.task.as_str()).collect();

    let mut replaced = Vec::new();
    for task in context.unknown.iter().copied().filter(|task| task.kill.is_none()) {
        let name = service_of(task).unwrap_or_default();
        let is_needed = if stranded.contains(task.spec.id.as_str()) {
            true
        } else if has_data(task) {
            let is_scaled_to_zero = stack.services.get(name).is_some_and(|service| service.replicas == 0);
            outdated.contains(name) || (!is_scaled_to_zero && !can_hand_over(context, &volumes, task))
        } else {
            starting.contains(name)
        };

        let may_stop = !is_needed && !context.is_paused();
        if may_stop || context.is_drain_overdue(&task.agent) {
            replaced.push(&task.spec.id);
        }
    }
    replaced
}

/// Returns true while a start-first service has room for its instances, but not all of them are stable.
fn is_starting(view: &ServiceView<'_>) -> bool {
    let service = view.service;
    let stops_first = view.spec.is_always_stop_first() || view.context.stack.is_removing_service(view.name);
    let lacks_room =
        service.slots.values().any(|slot| slot.wait.is_some_and(|(reason, _)| reason.is_unplaceable()));
    let stable = view.in_service().filter(|member| view.is_stable(member.instance)).count();
    let is_done = service.next.is_none() && !service.rollout.phase.is_active() && stable >= service.desired();
    !(stops_first || lacks_room || is_done)
}

/// The slots without a reachable instance, if the service has had instances that the backup lacks.
pub(crate) fn vacant_slots(view: &ServiceView<'_>) -> BTreeSet<SlotId> {
    let stack = view.context.stack;
    let is_own =
        |task: &&Task| stack.parse_task_id(&task.spec.id).is_some_and(|(name, ..)| name == view.name);
    let is_reported = stack.reported_uses().any(|used| used.service() == view.name);
    if !is_reported && !view.context.unknown.iter().any(is_own) {
        return BTreeSet::new();
    }

    view.service.slots.keys().copied().filter(|id| id.run == 0 && view.is_vacant(*id)).collect()
}

/// Returns true if a vacant slot would start another template than the one that a rollout is about to give
/// it.
fn awaits_rollout(view: &ServiceView<'_>) -> bool {
    let service = view.service;
    if view.context.stack.is_removing_service(view.name) {
        return false;
    }

    let rolling_out = if service.rollout.phase.is_active() { service.revision } else { None };
    let Some(coming) = service.next.or(rolling_out) else { return false };
    let fingerprint = view.spec_in(coming).template.fingerprint;
    vacant_slots(view).into_iter().filter_map(|id| view.target(id)).any(|target| {
        target.spec.template.fingerprint != fingerprint && !conditions::is_deferred(view, target.slot)
    })
}

/// Returns true if the rollout of a service waits to begin, and its definition has this volume.
fn will_use(stack: &Stack, name: &str, id: &VolumeId) -> bool {
    let next = stack.services.get(name).and_then(|service| stack.spec(name, service.next?));
    next.is_some_and(|spec| stack.mounted_volumes(spec).any(|(own, _)| own == *id))
}

/// Returns true if a successor would get the data of a task. `volumes` are those that the stack needs.
fn can_hand_over(context: &Context<'_>, volumes: &BTreeMap<VolumeId, VolumeUse>, task: &Task) -> bool {
    let Context { state, stack, .. } = context;
    volumes_of_task(task).all(|id| {
        let Some(&usage) = volumes.get(&id) else { return true };
        let is_reached = match state.volume(&id).map(|volume| &volume.location) {
            Some(Location::Planned(agent) | Location::Local(agent)) => *agent == task.agent,
            Some(Location::Shared(_)) => true,
            Some(Location::Restored(_)) | None => {
                usage == VolumeUse::Shared || stack.unlocated.get(&id).is_some_and(Vec::is_empty)
            }
        };
        is_reached && data::possible_user(state, stack, &id, usage).is_none()
    })
}

/// Returns true if a task without a record may still write the data of a slot's next instance.
pub(crate) fn has_writer(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let context = view.context;
    let uses_data =
        !target.spec.template.volumes.is_empty() || data::slot_needs_anonymous_volumes(view, target);
    context.unknown.iter().any(|task| is_predecessor(view, target, task))
        || (uses_data && context.awaits_agents())
}

/// Returns true if a task without a record must end before the next instance of a slot starts.
fn is_predecessor(view: &ServiceView<'_>, target: Target<'_>, task: &Task) -> bool {
    let stack = view.context.stack;
    let owner = stack.parse_task_id(&task.spec.id).map(|(name, ..)| name).unwrap_or_default();
    let is_own = owner == view.name;
    if is_own && view.spec.is_always_stop_first() {
        return true;
    }

    let keeps_anonymous = data::keeps_anonymous_volumes(target.spec, target.id.number);
    volumes_of_task(task).filter(|id| keeps_anonymous || id.kind() != VolumeKind::Slot).any(|id| {
        let is_needed = stack.volumes_of(view.name, target.spec).any(|own| own == id);
        // Another service that shares the volume may wait for this one, and its task runs until then.
        is_needed && (is_own || !will_use(stack, owner, &id))
    })
}

/// Returns the stranded volume for which a slot waits.
pub(crate) fn stranded_volume<'a>(view: &ServiceView<'a>, target: Target<'_>) -> Option<&'a VolumeId> {
    let context = view.context;
    let used =
        context.stranded.iter().find(|used| context.stack.is_held_back_by(view.name, target.spec, used))?;
    Some(&used.volume)
}

/// Returns data that a service has used since the backup, and that the revision of a slot lacks. The rollout
/// of the newest file may wait for a dependency, and a repair must not return to the old data meanwhile.
pub(crate) fn bypassed_volume<'a>(view: &ServiceView<'a>, target: Target<'_>) -> Option<&'a VolumeId> {
    let stack = view.context.stack;
    stack.bypassed_use(view.name, target.spec).map(|used| &used.volume)
}

/// A local volume that a task without a record uses on one agent, while it is also on another.
pub(crate) struct Conflict<'a> {
    pub(crate) volume: VolumeId,
    pub(crate) writer: &'a Task,
    pub(crate) other: &'a AgentId,
}

/// Returns the first conflict about the data of a slot.
pub(crate) fn conflict<'a>(view: &ServiceView<'a>, target: Target<'_>) -> Option<Conflict<'a>> {
    let context = view.context;
    if context.unknown.is_empty() {
        return None;
    }

    data::slot_volumes(view, target).into_iter().find_map(|(volume, _)| {
        let copies = match context.state.volume(&volume).map(|record| &record.location) {
            Some(Location::Planned(agent) | Location::Local(agent)) => std::slice::from_ref(agent),
            Some(Location::Shared(_)) => return None,
            Some(Location::Restored(_)) | None => context.stack.unlocated.get(&volume)?.as_slice(),
        };

        let mut writers = context.unknown.iter().copied().filter(|task| keeps_using(task, &volume));
        writers.find_map(|writer| {
            let other = copies.iter().find(|agent| **agent != writer.agent)?;
            Some(Conflict { volume: volume.clone(), writer, other })
        })
    })
}

/// Returns the step that follows the assignment of a volume to an agent: it stops the tasks without a record
/// that use another copy. `None` if there are none.
pub fn end_conflict(state: &State, stack: &Stack, id: &VolumeId, chosen: &AgentId) -> Option<StepStack> {
    let losers = state.unknown_instances(stack).filter(|task| task.agent != *chosen && keeps_using(task, id));
    let kills: Vec<_> = losers.map(|task| task.spec.id.clone()).collect();
    if kills.is_empty() { None } else { Some(StepStack { kills, ..empty_step(stack) }) }
}
