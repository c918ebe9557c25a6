//! The volumes of slots and instances, and the agents to which they bind them.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_fault_injection::{Fault, on};
use mesarch_proto::instructions::Instructions;
use mesarch_state::{
    State,
    model::{
        Agent,
        stack::{Instance, Location, Phase, ServiceSpec, SlotId, Stack, VolumeUse, volumes_of_task},
    },
};
use mesarch_types::{
    AgentId,
    data::{VolumeId, VolumeKind},
};

use crate::context::{Context, ServiceView, Target};

/// The reason why an instance of a service cannot move. A drain stops instances in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Binding {
    Free,
    Data,
    Global,
}

/// The volumes whose locations matter to an instance of this definition. Global services have none.
pub(crate) fn located_volumes(
    state: &State,
    stack: &Stack,
    service: &str,
    spec: &ServiceSpec,
    with_anonymous: bool,
) -> Vec<(VolumeId, VolumeUse)> {
    if spec.is_global {
        return Vec::new();
    }

    let mounted = stack.mounted_volumes(spec).filter(|(id, usage)| match usage {
        VolumeUse::Own | VolumeUse::External => true,
        VolumeUse::Shared => false,
        VolumeUse::Ephemeral => state.volume(id).is_none_or(|volume| volume.location.agent().is_none()),
    });
    let mut volumes: Vec<_> = mounted.collect();
    if with_anonymous {
        volumes.push((stack.slot_volume(service), VolumeUse::Own));
    }
    volumes
}

/// Returns the path and the source of a mount of data that `old` has and `new` lacks.
pub(crate) fn dropped_mount<'a>(
    old: &'a ServiceSpec,
    new: Option<&ServiceSpec>,
) -> Option<(&'a str, &'a str)> {
    for (path, mount) in &old.template.mounts {
        let is_data =
            old.template.volumes.get(&mount.source).is_some_and(|usage| *usage != VolumeUse::Ephemeral);
        let successor = new.and_then(|new| new.template.mounts.get(path));
        if is_data && successor.is_none_or(|successor| successor.source != mount.source) {
            return Some((path.as_str(), mount.source.as_str()));
        }
    }
    None
}

/// Returns true if the anonymous volumes of a slot outlast its instances.
pub(crate) fn keeps_anonymous_volumes(spec: &ServiceSpec, slot: u32) -> bool {
    spec.template.may_keep_anonymous_volumes && (spec.is_global || slot == 1)
}

/// Returns true if a slot may start only where its anonymous volumes are. That holds for the first slot once
/// its service has had a single replica.
pub(crate) fn needs_anonymous_volumes(
    state: &State,
    stack: &Stack,
    service: &str,
    spec: &ServiceSpec,
    slot: u32,
) -> bool {
    let is_single = || stack.services.get(service).is_some_and(|service| service.replicas == 1);
    let has_record = || state.volume(&stack.slot_volume(service)).is_some();
    keeps_anonymous_volumes(spec, slot) && (spec.is_global || is_single() || has_record())
}

/// Returns true if the next instance of a slot may start only where its anonymous volumes are.
pub(crate) fn slot_needs_anonymous_volumes(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    needs_anonymous_volumes(view.context.state, view.context.stack, view.name, target.spec, target.id.number)
}

/// Returns true if an agent has the newest copy of anonymous volumes that a slot keeps, but does not need.
pub(crate) fn has_unbound_copy(view: &ServiceView<'_>, target: Target<'_>, agent: &Agent) -> bool {
    keeps_anonymous_volumes(target.spec, target.id.number)
        && view.service.unbound_copy.as_ref().and_then(Location::agent) == Some(&agent.id)
}

/// The volumes with a location that the next instance of a slot uses.
pub(crate) fn slot_volumes(view: &ServiceView<'_>, target: Target<'_>) -> Vec<(VolumeId, VolumeUse)> {
    let needs_anonymous = slot_needs_anonymous_volumes(view, target);
    located_volumes(view.context.state, view.context.stack, view.name, target.spec, needs_anonymous)
}

fn locations<'a>(state: &'a State, stack: &Stack, service: &str, instance: &Instance) -> Vec<&'a Location> {
    let Some(spec) = stack.spec(service, instance.revision) else { return Vec::new() };
    let volumes = located_volumes(state, stack, service, spec, instance.keeps_anonymous_volumes);
    volumes.iter().filter_map(|(id, _)| Some(&state.volume(id)?.location)).collect()
}

pub(crate) fn binding(state: &State, stack: &Stack, service: &str, instance: &Instance) -> Binding {
    let is_here = |location: &&Location| location.agent() == Some(&instance.agent);
    // A drain lets runs finish before it stops anything that they may need.
    if instance.slot.run > 0 {
        Binding::Free
    } else if stack.current_spec(service).is_some_and(|spec| spec.is_global) {
        Binding::Global
    } else if locations(state, stack, service, instance).iter().any(is_here) {
        Binding::Data
    } else {
        Binding::Free
    }
}

/// Returns true if a volume of the instance is on its agent.
pub(crate) fn has_local_data(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let locations = locations(view.context.state, view.context.stack, view.name, instance);
    locations.iter().any(|location| location.agent() == Some(&instance.agent))
}

/// Returns true if the instance cannot move to another agent.
pub(crate) fn is_bound(view: &ServiceView<'_>, instance: &Instance) -> bool {
    binding(view.context.state, view.context.stack, view.name, instance) > Binding::Free
}

/// Returns true if a volume of the instance is on another agent, so that it writes to an old copy.
pub(crate) fn has_moved(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let locations = locations(view.context.state, view.context.stack, view.name, instance);
    locations.iter().any(|location| matches!(location, Location::Local(agent) if *agent != instance.agent))
}

/// Returns true if an instance writes shared data, and no second one may do so. That includes a job with a
/// single task.
pub(crate) fn is_only_shared_writer(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let Context { state, stack, .. } = view.context;
    let Some(spec) = stack.effective_spec(view.name, instance.revision) else { return false };

    let is_job = spec.job.is_some() && view.service.one_off.is_none();
    let is_single_task = is_job && !spec.is_global && view.service.replicas <= 1;
    (is_single_task || state.is_single_writer(stack, view.name, spec))
        && state.written_shared_data(stack, spec).next().is_some()
}

/// Returns true if a slot is not the first, and its revision writes data that replicas may not share. No
/// request asks for that. But new replicas apply at once, and a rollout may wait or fail.
pub(crate) fn is_surplus_writer(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let Context { state, stack, .. } = view.context;
    let spec = stack.effective_spec(view.name, target.revision);
    target.id.number > 1
        && spec.is_some_and(|spec| state.is_single_writer(stack, view.name, spec))
        && !on(Fault::IgnoreSingleWriter)
}

/// Returns the agent that has refused a slot whose data is all shared, and one of these volumes. The slot
/// stays there, because an agent that has never seen the data would start it without the data.
pub(crate) fn refusal<'a>(view: &ServiceView<'a>, target: Target<'_>) -> Option<(&'a AgentId, VolumeId)> {
    let agent = view.service.refused_by.as_ref()?;
    let location = |id: &VolumeId| view.context.state.volume(id).map(|volume| &volume.location);
    let has_local_data =
        slot_volumes(view, target).iter().any(|(id, _)| location(id).and_then(Location::agent).is_some());
    if target.id.number != 1 || has_local_data {
        return None;
    }

    let (id, _) = view.context.stack.mounted_volumes(target.spec).find(|(id, usage)| {
        *usage == VolumeUse::Shared || matches!(location(id), Some(Location::Shared(_)))
    })?;
    Some((agent, id))
}

/// The volumes with a location, and those of network file systems, that a slot uses.
fn used_volumes(
    state: &State,
    stack: &Stack,
    service: &str,
    spec: &ServiceSpec,
    slot: u32,
) -> Vec<(VolumeId, VolumeUse)> {
    let needs_anonymous = needs_anonymous_volumes(state, stack, service, spec, slot);
    let shared = stack.mounted_volumes(spec).filter(|(_, usage)| *usage == VolumeUse::Shared);
    shared.chain(located_volumes(state, stack, service, spec, needs_anonymous)).collect()
}

/// The volumes that the services of a stack use in any of their revisions.
pub(crate) fn stack_volumes(state: &State, stack: &Stack) -> BTreeMap<VolumeId, VolumeUse> {
    let mut volumes = bound_since_backup(state, stack);
    for (name, service) in stack.services.iter().filter(|(name, _)| !stack.is_removing_service(name)) {
        let revisions: BTreeSet<_> = service.revisions_in_use().collect();
        let specs = revisions.into_iter().filter_map(|revision| stack.spec(name, revision));
        for (id, usage) in specs.flat_map(|spec| used_volumes(state, stack, name, spec, 1)) {
            // A rollout may return to a definition that needs the local data.
            if usage.binds() || !volumes.contains_key(&id) {
                volumes.insert(id, usage);
            }
        }
    }
    volumes
}

/// The anonymous volumes that bind a task without a record. Its service has had a single replica, even if the
/// restored backup does not say so.
fn bound_since_backup(state: &State, stack: &Stack) -> BTreeMap<VolumeId, VolumeUse> {
    let mut volumes = BTreeMap::new();
    for task in state.unknown_instances(stack).filter(|task| task.kill.is_none()) {
        let Some((name, ..)) = stack.parse_task_id(&task.spec.id) else { continue };
        let id = stack.slot_volume(name);
        let needs_location = match stack.target_spec(name) {
            Some(successor) if successor.template.may_keep_anonymous_volumes => !successor.is_global,
            // If the volumes exist, the end of the task needs a consent.
            _ => !stack.is_removing && !stack.released.contains(&id),
        };
        if !needs_location {
            continue;
        }

        let guarded = Instructions::of_task(&task.spec.info).volumes;
        if guarded.iter().any(|volume| volume.id == id.as_str() && !volume.is_unbound) {
            volumes.insert(id.clone(), VolumeUse::Own);
        }
    }
    volumes
}

/// Returns an agent that has not answered since a restore, if it may write a volume or have a newer copy.
pub(crate) fn possible_user<'a>(
    state: &'a State,
    stack: &Stack,
    id: &VolumeId,
    usage: VolumeUse,
) -> Option<&'a Agent> {
    let unheard = state.unheard_agent()?;
    let is_doubtful = match state.volume(id).map(|volume| &volume.location) {
        Some(Location::Planned(_) | Location::Local(_)) => false,
        Some(Location::Restored(_) | Location::Shared(_)) => true,
        None if id.kind() == VolumeKind::Slot => {
            let mut names = stack.services.keys();
            names.any(|name| stack.slot_volume(name) == *id && may_be_bound_by_image(stack, name))
        }
        None => usage != VolumeUse::Ephemeral,
    };
    if is_doubtful { Some(unheard) } else { None }
}

/// Returns true if a VOLUME of its image, of which the masters have no record, may decide the agent of a
/// service. An image that was stable in the first slot would have left a record, and other local data decides
/// the agent by itself.
fn may_be_bound_by_image(stack: &Stack, name: &str) -> bool {
    let Some(service) = stack.services.get(name) else { return false };
    let template = |revision: Option<u32>| stack.spec(name, revision?).map(|spec| &spec.template);
    let stable = service.slots.get(&SlotId { run: 0, number: 1 }).and_then(|slot| slot.revision);
    let Some(new) = template(service.next.or(service.revision)) else { return false };

    let has_run = template(stable).is_some_and(|old| old.image_key == new.image_key);
    !has_run && !new.volumes.values().any(|usage| usage.binds())
}

/// Returns true if an agent does not answer, and a later one has its address.
pub(crate) fn is_replaced(state: &State, id: &AgentId) -> bool {
    let is_away = state.agent(id).is_none_or(|agent| !agent.is_present() || agent.silence.is_some());
    if !is_away {
        return false;
    }

    let Some(old) = state.remembered_agent(id) else { return false };
    let has_same_address =
        |new: &Agent| new.spec.hostname == old.spec.hostname && new.spec.port == old.spec.port;
    state.agents().any(|new| has_same_address(new) && new.registered > old.registered)
}

/// Returns the agent for which the data of a slot waits after a restore.
pub(crate) fn awaited_agent<'a>(view: &ServiceView<'a>, target: Target<'_>) -> Option<&'a Agent> {
    let state = view.context.state;
    let stack = view.context.stack;
    let volumes = used_volumes(state, stack, view.name, target.spec, target.id.number);

    // An agent may report a newer instance, and then fail. An assignment to another agent ends this wait.
    for task in state.unreachable_unknown_instances(stack) {
        let is_own = stack.parse_task_id(&task.spec.id).is_some_and(|(name, ..)| name == view.name);
        for id in volumes_of_task(task).filter(|id| id.kind() != VolumeKind::Slot) {
            let location = state.volume(&id).map(|volume| &volume.location);
            let has_moved = matches!(location, Some(Location::Local(agent)) if *agent != task.agent);
            if !has_moved && (is_own || volumes.iter().any(|(own, _)| *own == id)) {
                return state.remembered_agent(&task.agent);
            }
        }
    }

    volumes.into_iter().find_map(|(id, usage)| possible_user(state, stack, &id, usage))
}

/// Returns true if an instance that has not reported its start has no data on its agent. A Docker Engine that
/// hangs may still start its container later, so the only writer of shared data must stay too.
pub(crate) fn may_start_elsewhere(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let locations = locations(view.context.state, view.context.stack, view.name, instance);
    let has_local_data =
        locations.iter().any(|location| matches!(location, Location::Local(_) | Location::Restored(_)));
    !view.spec.is_global && !has_local_data && !is_only_shared_writer(view, instance)
}

/// Returns true if an instance of another service still writes a volume that this slot takes over from it.
/// The other service may be the same one under an earlier name.
pub(crate) fn awaits_handover(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let stack = view.context.stack;
    let volumes = &target.spec.template.volumes;
    // A start-first service only reads its volumes. Its old instance runs until the new one has started, so
    // two such services could wait for each other.
    if volumes.is_empty() || !target.spec.is_always_stop_first() {
        return false;
    }

    if awaits_former_writer(view, target) {
        return true;
    }

    stack.services.iter().filter(|(name, _)| *name != view.name).any(|(name, service)| {
        let next = if stack.is_removing_service(name) { None } else { service.next.or(service.revision) };
        let next = next.and_then(|revision| stack.spec(name, revision));
        let gives_up = |volume: &String| next.is_none_or(|next| !next.template.volumes.contains_key(volume));

        let running = service.instances.values().filter_map(|instance| stack.spec(name, instance.revision));
        let mut written =
            running.filter(|spec| spec.template.writes_data).flat_map(|spec| spec.template.volumes.keys());
        written.any(|volume| volumes.contains_key(volume) && gives_up(volume))
    })
}

/// Returns true if the old revision of a slot writes a volume that its service has left to another one. That
/// one may start as soon as the last former writer has ended, so a repair must not bring one back.
pub(crate) fn is_handed_over(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let stack = view.context.stack;
    // The other service follows the newest revision even if the rollout of this one was cancelled.
    let newest = stack.spec(view.name, stack.revision());
    let Some(newest) = newest.filter(|spec| spec.job.is_none()) else { return false };

    let old = &target.spec.template;
    let mut given_up =
        old.volumes.keys().filter(|source| old.writes(source) && !newest.template.writes(source));
    given_up.any(|source| {
        let mut others = stack.services.keys().filter(|name| *name != view.name);
        !has_writer(stack, view.name, source)
            && others.any(|name| has_writer(stack, name, source) || may_start_writer(stack, name, source))
    })
}

fn has_writer(stack: &Stack, name: &str, source: &str) -> bool {
    let instances = stack.services.get(name).into_iter().flat_map(|service| service.instances.values());
    instances
        .filter_map(|instance| stack.spec(name, instance.revision))
        .any(|spec| spec.template.writes(source))
}

/// Returns true if a service may launch a writer in this very step.
fn may_start_writer(stack: &Stack, name: &str, source: &str) -> bool {
    let Some((service, spec)) = stack.services.get(name).zip(stack.current_spec(name)) else { return false };
    let has_fallen_back = service.rollout.phase == Phase::Failed && service.fallback().is_some();
    !service.slots.is_empty() && !has_fallen_back && spec.template.writes(source)
}

/// Returns true if a slot begins to write a volume that another service still writes against the newest
/// revision. That service may be about to only read it, or its rollout was cancelled. A single replica also
/// waits for a writer that was scaled to 0, or that is becoming a reader.
fn awaits_former_writer(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    if view.service.one_off.is_some() {
        return false;
    }

    let stack = view.context.stack;
    let template = &target.spec.template;
    let writes = |name: &str, revision: u32, source: &str| {
        stack.spec(name, revision).is_some_and(|spec| spec.template.writes(source))
    };

    for source in template.volumes.keys().map(String::as_str).filter(|source| template.writes(source)) {
        let begins = view.service.completed.is_none_or(|completed| !writes(view.name, completed, source));
        for (name, other) in stack.services.iter().filter(|(name, _)| *name != view.name) {
            let gives_up =
                other.replicas == 0 || other.revision.is_some_and(|revision| !writes(name, revision, source));
            let takes_over = (begins && !writes(name, stack.revision(), source))
                || (view.service.replicas == 1 && gives_up);
            if takes_over && other.instances.values().any(|instance| writes(name, instance.revision, source))
            {
                return true;
            }
        }
    }
    false
}
