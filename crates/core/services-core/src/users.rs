//! The stacks that use the same files. For a deletion all mounts count, also those that only read.

use std::{collections::BTreeSet, path::Path};

use mesarch_state::{
    State,
    model::stack::{Location, ServiceSpec, Stack},
};
use mesarch_types::{
    AgentId,
    data::{VolumeId, VolumeKind},
};

use crate::mounts;

/// Returns the names of the stacks with an instance that mounts a volume on an agent.
pub fn running_users<'a>(state: &'a State, id: &VolumeId, agent: &AgentId) -> BTreeSet<&'a str> {
    let tasks = state.agent(agent).into_iter().flat_map(|agent| agent.tasks.iter());
    let mounting = tasks.filter_map(|(framework, task)| {
        if state.task(framework, task)?.state.is_terminal() {
            return None;
        }

        let stack = state.stack_of(framework)?;
        let (service, instance) = stack.instance(task)?;
        let spec = stack.spec(service, instance.revision)?;
        let is_mounted = !mounted_parts(stack, spec, id).is_empty()
            || (instance.keeps_anonymous_volumes && stack.slot_volume(service) == *id);
        if is_mounted { Some(&*stack.name) } else { None }
    });
    mounting.collect()
}

/// Returns the names of the stacks whose next instances may mount a volume on an agent.
pub fn future_users<'a>(state: &'a State, id: &VolumeId, agent: &AgentId) -> BTreeSet<&'a str> {
    let is_elsewhere = |part: &VolumeId| {
        let location = state.volume(part).map(|volume| &volume.location);
        matches!(location, Some(Location::Local(home)) if home != agent)
    };

    let mut users = BTreeSet::new();
    for stack in state.stacks() {
        for spec in stack.services.keys().filter_map(|service| stack.current_spec(service)) {
            if mounted_parts(stack, spec, id).iter().any(|part| spec.is_global || !is_elsewhere(part)) {
                users.insert(&*stack.name);
            }
        }
    }
    users
}

/// The ids under which a definition mounts a named volume, a host path, or a path below it.
fn mounted_parts(stack: &Stack, spec: &ServiceSpec, id: &VolumeId) -> Vec<VolumeId> {
    let (VolumeKind::Named(whole) | VolumeKind::Path(whole)) = id.kind() else { return Vec::new() };
    let mut sources = mounts::sources(&spec.template);
    sources.extend(spec.template.volumes.keys().cloned());
    let parts = sources.iter().filter(|source| Path::new(source).starts_with(whole));
    parts.map(|source| VolumeId::of_source(&stack.name, source)).collect()
}
