//! The volumes of slots and instances, and the agents to which they bind them.

use mesarch_proto::fields;
use mesarch_state::{
    State,
    model::{
        Agent, Task,
        stack::{Instance, Location, ServiceSpec, Stack, VolumeUse},
    },
};
use mesarch_types::data::{STACK_LABEL, VolumeId, VolumeKind};

use crate::context::{ServiceView, Target};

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
    keeps_anonymous: bool,
) -> Vec<(VolumeId, VolumeUse)> {
    if spec.is_global {
        return Vec::new();
    }
    let mounted = stack.mounted_volumes(spec).filter(|(id, usage)| match usage {
        VolumeUse::Own | VolumeUse::External => true,
        VolumeUse::Shared => false,
        VolumeUse::Ephemeral => state.volume(id).is_none_or(|volume| volume.location.agent().is_none()),
    });
    mounted.chain(keeps_anonymous.then(|| (stack.slot_volume(service), VolumeUse::Own))).collect()
}

/// Returns true if the anonymous volumes of a slot outlast its instances. The first slot keeps its data if replicas are added.
pub(crate) fn keeps_anonymous_volumes(
    state: &State,
    stack: &Stack,
    service: &str,
    spec: &ServiceSpec,
    slot: u32,
) -> bool {
    let is_single = || stack.services.get(service).is_some_and(|service| service.replicas == 1);
    let has_data = || state.volume(&stack.slot_volume(service)).is_some();
    spec.template.may_keep_anonymous_volumes && (spec.is_global || slot == 1 && (is_single() || has_data()))
}

impl ServiceView<'_> {
    pub(crate) fn keeps_anonymous_volumes(&self, target: Target<'_>) -> bool {
        keeps_anonymous_volumes(
            self.context.state,
            self.context.stack,
            self.name,
            target.spec,
            target.id.number,
        )
    }

    /// The volumes with a location that the next instance of a slot uses.
    pub(crate) fn volumes(&self, target: Target<'_>) -> Vec<(VolumeId, VolumeUse)> {
        located_volumes(
            self.context.state,
            self.context.stack,
            self.name,
            target.spec,
            self.keeps_anonymous_volumes(target),
        )
    }
}

fn locations<'a>(state: &'a State, stack: &Stack, service: &str, instance: &Instance) -> Vec<&'a Location> {
    let spec = stack.spec(service, instance.revision);
    let volumes =
        spec.map(|spec| located_volumes(state, stack, service, spec, instance.keeps_anonymous_volumes));
    volumes.iter().flatten().filter_map(|(id, _)| Some(&state.volume(id)?.location)).collect()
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

/// Returns true if a volume of the instance is on another agent, so that it writes to an old copy.
pub(crate) fn has_moved(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let locations = locations(view.context.state, view.context.stack, view.name, instance);
    locations.iter().any(|location| matches!(location, Location::Local(agent) if *agent != instance.agent))
}

/// Returns true if the instance writes shared data, and its service is not made for several writers.
pub(crate) fn is_only_shared_writer(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let spec = view.spec_in(instance.revision);
    let is_single = !view.spec.is_global && view.service.replicas <= 1;
    let has_shared_data = view.context.stack.mounted_volumes(spec).any(|(id, usage)| {
        let location = view.context.state.volume(&id).map(|volume| &volume.location);
        usage == VolumeUse::Shared || matches!(location, Some(Location::Shared(_)))
    });
    is_single && spec.template.writes_data && has_shared_data
}

/// Returns an agent that has not answered since a restore, if it may write a volume or have a newer copy.
pub(crate) fn possible_user<'a>(state: &'a State, id: &VolumeId, usage: VolumeUse) -> Option<&'a Agent> {
    let is_certain = match state.volume(id).map(|volume| &volume.location) {
        Some(Location::Planned(_) | Location::Local(_)) => true,
        Some(Location::Restored(_) | Location::Shared(_)) => false,
        // Most images have no VOLUME, so a slot has data only if it has a record.
        None => usage == VolumeUse::Ephemeral || matches!(id.kind(), VolumeKind::Slot),
    };
    if is_certain { None } else { state.unheard_agent() }
}

/// Returns the agent for which the data of a slot waits after a restore.
pub(crate) fn awaited_agent<'a>(view: &ServiceView<'a>, spec: &ServiceSpec, slot: u32) -> Option<&'a Agent> {
    let state = view.context.state;
    let stack = view.context.stack;
    let keeps_anonymous = keeps_anonymous_volumes(state, stack, view.name, spec, slot);
    let located = located_volumes(state, stack, view.name, spec, keeps_anonymous);
    let shared = stack.mounted_volumes(spec).filter(|(_, usage)| *usage == VolumeUse::Shared);
    shared.chain(located).find_map(|(id, usage)| possible_user(state, &id, usage))
}

/// Returns true if an instance that has not reported its start has no data on its agent. A Docker Engine that hangs may still start its
/// container later, so the only writer of shared data must stay too.
pub(crate) fn may_start_elsewhere(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let locations = locations(view.context.state, view.context.stack, view.name, instance);
    let has_local_data =
        locations.iter().any(|location| matches!(location, Location::Local(_) | Location::Restored(_)));
    !view.spec.is_global && !has_local_data && !is_only_shared_writer(view, instance)
}

/// Returns true if a task without a record may keep data.
pub(crate) fn has_data(task: &Task) -> bool {
    fields::TaskInfo(&task.spec.info).labels().any(|(key, _)| key == STACK_LABEL)
}

/// Returns true if an instance of another service still writes a volume that this slot takes over from it. The other service may be
/// the same one under an earlier name.
pub(crate) fn awaits_handover(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let stack = view.context.stack;
    let volumes = &target.spec.template.volumes;
    if volumes.is_empty() {
        return false;
    }
    stack.services.iter().filter(|(name, _)| *name != view.name).any(|(name, service)| {
        let next = service.next.or(service.revision).filter(|_| !stack.is_removing_service(name));
        let next = next.and_then(|revision| stack.spec(name, revision));
        let gives_up = |volume: &String| next.is_none_or(|next| !next.template.volumes.contains_key(volume));
        let running = service.instances.values().filter_map(|instance| stack.spec(name, instance.revision));
        let mut written =
            running.filter(|spec| spec.template.writes_data).flat_map(|spec| spec.template.volumes.keys());
        written.any(|volume| volumes.contains_key(volume) && gives_up(volume))
    })
}

/// Returns true if a task without a record may still write the data of a slot's next instance.
pub(crate) fn has_unknown_writer(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    let context = view.context;
    let stack = context.stack;
    let template = &target.spec.template;
    let uses_data = !template.volumes.is_empty() || view.keeps_anonymous_volumes(target);
    let is_predecessor = |task: &&Task| {
        let is_own = stack.parse_task_id(&task.spec.id).is_some_and(|(name, ..)| name == view.name);
        (is_own && view.spec.is_always_stop_first()) || (uses_data && has_data(task))
    };
    context.unknown.iter().any(is_predecessor) || (!template.volumes.is_empty() && context.awaits_agents())
}
