//! Creates and marks the volumes of a task that may start.

use std::{collections::BTreeSet, io};

use mesarch_proto::{instructions::data_volume::Scope, mesos::v1::volume::source::DockerVolume};
use mesarch_types::data::{DataUse, VolumeId};

use super::{
    TaskStart,
    facts::{Facts, SourceFacts},
    mounts::{DataMount, task_volumes},
    rules::Permit,
};
use crate::{
    Container,
    data::{
        anonymous, blocking_at, directory, host_path, last_use,
        mark::Mark,
        named_volume, needs_docker,
        source::{AgentVolumes, Content, Source, Store},
        volumes_of,
        watch::DataWatch,
    },
    users,
};

/// Creates the missing sources, updates the marks, and adds the local sources to `watch`.
pub(super) async fn apply(
    volumes: &AgentVolumes,
    start: &TaskStart<'_>,
    facts: &Facts,
    permit: Permit,
    watch: &mut DataWatch,
) -> io::Result<()> {
    if let Some(slot) = &permit.accepted_slot {
        volumes.accept_content(slot).await?;
    }
    create_unguarded(volumes, start, facts).await?;

    for SourceFacts { mount, content, .. } in &facts.sources {
        let content = if content.exists { content.clone() } else { create(volumes, start, mount).await? };
        // The next user of shared data may start on an agent that has never seen it.
        if mount.scope != Scope::Shared {
            record_source(volumes, start.container, mount, content.clone()).await?;
            watch.add(mount.id.clone(), mount.source.clone(), content);
        }
    }

    let ids: Vec<_> = volumes_of(&start.container.instructions).collect();
    for id in &ids {
        last_use::record(&volumes.marks, id, data_uses(start.container, facts, id)).await?;
        if let Some(slot) = &facts.slot {
            record_paths(volumes, start, id, slot.clone()).await?;
        }
    }
    Ok(())
}

/// Creates the named volumes that have no data of a stack, such as those of frameworks.
async fn create_unguarded(volumes: &AgentVolumes, start: &TaskStart<'_>, facts: &Facts) -> io::Result<()> {
    for volume in task_volumes(start.container) {
        let Some(declared) = named_volume(volume) else { continue };
        let is_guarded = facts.sources.iter().any(|source| source.mount.declared.name == declared.name);
        // Docker creates plain volumes together with the container.
        if !is_guarded && (start.store == Store::WorkDir || needs_docker(declared)) {
            create_named(volumes, start.store, declared, None).await?;
        }
    }
    Ok(())
}

/// Creates a source, and returns its content.
async fn create(volumes: &AgentVolumes, start: &TaskStart<'_>, mount: &DataMount) -> io::Result<Content> {
    match &mount.source {
        Source::Named(..) => create_named(volumes, start.store, &mount.declared, Some(&mount.id)).await?,
        // The daemon creates host paths itself, because it may see other files than the agent.
        Source::HostPath(_) if start.store == Store::Docker => {}
        Source::HostPath(path) => {
            let owner = start.container.blocking(|container| container.owner(None)).await?;
            blocking_at(path, move |path| host_path::create(path, owner.as_ref().map(users::ids))).await?;
        }
    }
    volumes.content(&mount.source).await
}

async fn create_named(
    volumes: &AgentVolumes,
    store: Store,
    declared: &DockerVolume,
    id: Option<&VolumeId>,
) -> io::Result<()> {
    match store {
        Store::Docker => volumes.required_docker().await?.create(declared, id).await,
        Store::WorkDir => {
            blocking_at(&directory::of_volume(&volumes.settings, &declared.name), directory::create).await
        }
    }
}

/// Records the content with which a task starts.
async fn record_source(
    volumes: &AgentVolumes,
    container: &Container,
    mount: &DataMount,
    content: Content,
) -> io::Result<()> {
    let stack = container.instructions.stack.clone();
    let role = role(container);
    let is_bound = !mount.is_unbound;
    let source = mount.source.clone();

    let change = move |mark: &mut Mark| {
        mark.stack = stack;
        mark.role = role;
        mark.was_bound |= is_bound;
        mark.is_forgotten = false;
        mark.entry(source).record_content(content);
    };
    volumes.marks.update(&mount.id, change).await
}

/// Records the VOLUMEs and anonymous volumes of a slot in the mark of one of its volumes.
async fn record_paths(
    volumes: &AgentVolumes,
    start: &TaskStart<'_>,
    id: &VolumeId,
    slot: VolumeId,
) -> io::Result<()> {
    let all = start.anonymous.iter().chain(start.of_image);
    let paths: BTreeSet<_> = all.map(|path| anonymous::normalize(path)).collect();
    volumes.marks.update(id, move |mark| mark.record_paths(&slot, paths)).await
}

/// The uses of one volume by a task. An unbound slot has none, because restored masters need not protect data
/// that it may leave behind.
fn data_uses(container: &Container, facts: &Facts, id: &VolumeId) -> Vec<DataUse> {
    let mounts = facts.sources.iter().map(|source| &source.mount);
    let own = mounts.filter(|mount| mount.id == *id && !mount.is_unbound);
    let uses = own.flat_map(|mount| &mount.points).map(|point| DataUse {
        stack: facts.stack.clone(),
        role: role(container),
        task: container.task.task_id.value.clone(),
        volume: id.clone(),
        path: point.path.clone(),
        is_writable: point.is_writable,
    });
    uses.collect()
}

fn role(container: &Container) -> String {
    let mut resources = container.task.resources.iter();
    resources.find_map(|resource| resource.allocation_info.as_ref()?.role.clone()).unwrap_or_default()
}
