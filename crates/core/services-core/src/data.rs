//! The volumes of slots and instances, and the agents to which they bind them.

use std::collections::BTreeSet;

use mesarch_proto::fields;
use mesarch_state::{
    State,
    model::{
        Agent, Task,
        stack::{Instance, Location, ServiceSpec, Stack, VolumeUse},
    },
};
use mesarch_types::{
    AgentId, Millis,
    data::{STACK_LABEL, VolumeId},
};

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
    writes_shared_data_alone(view, view.spec_in(instance.revision))
}

fn writes_shared_data_alone(view: &ServiceView<'_>, spec: &ServiceSpec) -> bool {
    let is_single = !view.spec.is_global && view.service.replicas <= 1;
    is_single && spec.template.writes_data && reaches_shared_data(view, spec, |_| true)
}

/// Returns true if a definition has shared data that every agent can mount, or whose agents pass a test.
fn reaches_shared_data(
    view: &ServiceView<'_>,
    spec: &ServiceSpec,
    test: impl Fn(&BTreeSet<AgentId>) -> bool,
) -> bool {
    view.context.stack.mounted_volumes(spec).any(|(id, usage)| {
        let location = view.context.state.volume(&id).map(|volume| &volume.location);
        usage == VolumeUse::Shared || matches!(location, Some(Location::Shared(agents)) if test(agents))
    })
}

/// Returns an unreachable agent to which the only writer of shared data may have moved after a restored backup was made. Runs do not
/// wait for unreachable agents.
pub(crate) fn unheard_writer<'a>(view: &ServiceView<'a>, target: Target<'_>) -> Option<&'a Agent> {
    let state = view.context.state;
    let may_wait =
        target.id.run == 0 && view.spec.restart.replace_after.is_none_or(|delay| delay == Millis::FOREVER);
    if !may_wait || !writes_shared_data_alone(view, target.spec) {
        return None;
    }
    let unreachable = state.unreachable_agents().map(|away| &*away.agent);
    unreachable
        .filter(|agent| state.is_unheard(agent))
        .find(|agent| reaches_shared_data(view, target.spec, |agents| agents.contains(&agent.id)))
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
