//! Checks the volumes of a task before its start, and creates those that are new.

use std::{
    collections::{BTreeSet, HashMap},
    fs::File,
    io,
    path::Path,
    sync::Arc,
};

use mesarch_mesos_api::{convert::driver_option, privileges::TIME_ZONE_FILES};
use mesarch_proto::instructions::{Instructions, data_volume::Scope};
use mesarch_proto::mesos::v1::{
    Volume,
    volume::{Mode, source::DockerVolume},
};
use mesarch_types::data::{DataUse, MountRefusal, VolumeId, VolumeKind, bound_directory};

use super::{
    anonymous, blocking_at, directory, host_path, last_use,
    mark::{Loss, Mark, MarkedSource},
    named_volume, needs_docker, refuse,
    source::{AgentVolumes, Content, Source, Store},
    volumes_of,
    watch::DataWatch,
};
use crate::{Container, Settings, users};

/// Maximum number of anonymous volumes that a slot keeps. A task with more does not start.
const ANONYMOUS_VOLUMES_MAX: usize = 64;
/// Maximum length of an id or a path in a refusal, in bytes. The masters shorten longer messages, whose end
/// names the way out.
const SHOWN_BYTES_MAX: usize = 80;

/// A source that a task mounts, and that has data of a stack.
#[derive(Clone, Debug)]
struct DataMount {
    id: VolumeId,
    scope: Scope,
    source: Source,
    /// The name, driver and options of a named volume.
    declared: DockerVolume,
    /// True if the masters know that an instance has used this shared data.
    was_used: bool,
}

/// Checks the volumes of a task, creates the missing ones, and marks them. `store` has the named volumes of
/// the task's runtime. `anonymous` are the container paths of its anonymous volumes, and `of_image` all
/// VOLUMEs of its image. Cancel-safe.
///
/// # Errors
/// Returns an error with the way out if data is missing.
pub(crate) async fn prepare(
    container: &Arc<Container>,
    store: Store,
    anonymous: &[String],
    of_image: &[String],
) -> io::Result<DataWatch> {
    let volumes = AgentVolumes::new(container.run.settings.clone());
    let mounts = data_mounts(container, store, anonymous)?;
    let stack = container.instructions.stack.clone();
    check_shared_roots(container).await?;
    check_read_only_paths(container, store).await?;
    let mut watch = DataWatch::new(volumes.marks.clone());
    let mut contents = Vec::new();
    let mut marks = Vec::new();
    let unbound_slot = anonymous::unbound_slot(container);
    for mount in &mounts {
        if mount.scope != Scope::Shared {
            let lock = volumes.marks.try_lock(&mount.id, File::try_lock_shared).await?;
            watch.hold(lock.ok_or_else(|| io::Error::other(format!("{} is being deleted", mount.id)))?);
        }
        // The mark comes first, because another task may write its first files meanwhile.
        let mark = volumes.marks.get(&mount.id).await?;
        let content = volumes.content(&mount.source).await?;
        if let Some(reason) = refusal(&volumes.settings, &stack, mount, &mark, &content) {
            if unbound_slot.as_ref() != Some(&mount.id) {
                return Err(refuse(kind_of_refusal(mount, &mark, &content), reason));
            }
            volumes.accept_content(&mount.id).await?;
        }
        marks.push(mark);
        contents.push(content);
    }
    check_new_volumes(container, anonymous, &marks, &contents)?;
    if store == Store::Docker {
        check_other_agents(&volumes, container, &mounts).await?;
    }
    create_unguarded(&volumes, container, store, &mounts).await?;
    for (mount, mut content) in mounts.iter().zip(contents) {
        if !content.exists {
            create(&volumes, container, store, mount).await?;
            content = volumes.content(&mount.source).await?;
        }
        if mount.scope != Scope::Shared {
            record(&volumes, container, mount, &content, stack.clone()).await?;
            watch.add(mount.id.clone(), mount.source.clone(), content);
        }
    }
    let ids: Vec<_> = volumes_of(&container.instructions).collect();
    for id in ids {
        if unbound_slot.as_ref() != Some(&id) {
            let uses = data_uses(container, &stack, &id, &mounts, anonymous);
            last_use::record(&volumes.marks, &id, uses).await?;
        }
    }
    record_paths(&volumes, container, anonymous.iter().chain(of_image)).await?;
    Ok(watch)
}

fn task_volumes(container: &Container) -> &[Volume] {
    container.task.container.as_ref().map(|info| info.volumes.as_slice()).unwrap_or_default()
}

/// The sources of the volumes in the instructions of a task. Local data comes first, because its refusal
/// keeps the instance on this agent.
fn data_mounts(container: &Container, store: Store, anonymous: &[String]) -> io::Result<Vec<DataMount>> {
    let named = |name: String| {
        let mut all = task_volumes(container).iter().filter_map(named_volume);
        let declared = all.find(|volume| volume.name == name).cloned();
        (Source::Named(store, name.clone()), declared.unwrap_or(DockerVolume { name, ..Default::default() }))
    };
    let mut mounts = Vec::new();
    for volume in &container.instructions.volumes {
        let id = VolumeId::from(volume.id.as_str());
        let sources = match id.kind() {
            VolumeKind::Named(name) => vec![named(name.to_owned())],
            VolumeKind::Path(path) => {
                let mut sources = vec![(Source::HostPath(path.into()), DockerVolume::default())];
                let all = task_volumes(container).iter().filter_map(named_volume);
                sources.extend(
                    all.filter(|volume| binds(volume, path)).map(|volume| named(volume.name.clone())),
                );
                sources
            }
            VolumeKind::Slot if anonymous.len() > ANONYMOUS_VOLUMES_MAX => {
                let count = anonymous.len();
                return Err(io::Error::other(format!(
                    "the task has {count} anonymous volumes; the limit is {ANONYMOUS_VOLUMES_MAX}"
                )));
            }
            VolumeKind::Slot => anonymous.iter().map(|path| named(anonymous::name(&id, path))).collect(),
        };
        for (source, declared) in sources {
            mounts.push(DataMount {
                id: id.clone(),
                scope: volume.scope(),
                source,
                declared,
                was_used: volume.was_used,
            });
        }
    }
    mounts.sort_by_key(|mount| mount.scope != Scope::Local);
    Ok(mounts)
}

/// Returns true if a named volume is another name for a host path.
fn binds(volume: &DockerVolume, path: &str) -> bool {
    bound_directory(|key| driver_option(volume, key))
        .is_some_and(|directory| Path::new(directory) == Path::new(path))
}

fn mounted_host_path(volume: &Volume) -> Option<&String> {
    volume.host_path.as_ref().or_else(|| Some(&volume.source.as_ref()?.host_path.as_ref()?.path))
}

/// The host path of a volume, if it must exist before the start: an instance only reads it. The tasks of
/// frameworks get an empty directory from Docker, as in Mesos.
pub(crate) fn required_path<'a>(instructions: &Instructions, volume: &'a Volume) -> Option<&'a str> {
    let path = mounted_host_path(volume)?.as_str();
    if !instructions.is_instance() || volume.mode() != Mode::Ro {
        return None;
    }
    // The runtimes deal with paths in the sandbox, and with missing time zone files.
    if !path.starts_with('/') || TIME_ZONE_FILES.contains(&path) {
        return None;
    }

    // The stack's own data is created at its first use, even if a reader starts before the writer.
    let has_data = volumes_of(instructions)
        .any(|id| matches!(id.kind(), VolumeKind::Path(data) if Path::new(data).starts_with(path)));
    if has_data { None } else { Some(path) }
}

/// The error for a [`required_path`] that does not exist.
pub(crate) fn missing_path(path: &str) -> io::Error {
    let message = format!(
        "the read-only host path {} does not exist on this agent; create it, correct the mount, or add a \
         constraint for the agents that have it",
        shown(path)
    );
    refuse(MountRefusal::NotOnAgent, message)
}

/// Fails if a [`required_path`] is missing.
async fn check_read_only_paths(container: &Container, store: Store) -> io::Result<()> {
    for volume in task_volumes(container) {
        let Some(path) = required_path(&container.instructions, volume) else { continue };
        // The engine may see other files than the agent, so it checks the path itself. Options need the form
        // of a mount for which it does not.
        let has_options = container.instructions.mount_options.contains_key(&volume.container_path);
        if store == Store::Docker && !has_options {
            continue;
        }

        if blocking_at(Path::new(path), host_path::is_missing).await? {
            return Err(missing_path(path));
        }
    }
    Ok(())
}

/// Fails if the task mounts a path of a shared file system that is not mounted. This holds for all tasks,
/// because a directory that Docker creates below the mount point would make it look mounted.
async fn check_shared_roots(container: &Container) -> io::Result<()> {
    for volume in task_volumes(container) {
        let Some(path) = mounted_host_path(volume) else { continue };
        let Some(root) = host_path::shared_root(&container.run.settings, Path::new(path)) else { continue };
        if !blocking_at(root, host_path::is_mounted).await? {
            return Err(refuse(
                MountRefusal::NotOnAgent,
                format!(
                    "the shared path {} of {} is not mounted: it is missing or empty; mount it on this agent",
                    shown(&root.to_string_lossy()),
                    shown(path)
                ),
            ));
        }
    }
    Ok(())
}

/// Fails if the image gives a slot with data an anonymous volume that the slot has not had, and that the file
/// does not list.
fn check_new_volumes(
    container: &Container,
    anonymous: &[String],
    marks: &[Mark],
    contents: &[Content],
) -> io::Result<()> {
    let Some(slot) = anonymous::slot(container) else { return Ok(()) };
    let unbound_slot = anonymous::unbound_slot(container);
    let has_data = |(mark, content): &(&Mark, &Content)| {
        content.has_files && mark.paths_of(&slot).is_some() && unbound_slot.as_ref() != Some(&mark.id)
    };
    let Some((data, _)) = marks.iter().zip(contents).find(has_data) else { return Ok(()) };

    let is_known = |mark: &Mark, path: &str| {
        mark.paths_of(&slot).is_some_and(|paths| paths.contains(path)) || anonymous::has_volume(mark, path)
    };
    let declared = anonymous::declared(container);
    let mut new_paths = anonymous.to_vec();
    new_paths.retain(|path| !declared.contains(path) && !marks.iter().any(|mark| is_known(mark, path)));
    let Some(first) = new_paths.first() else { return Ok(()) };

    let message = format!(
        "the image has a new VOLUME at {}, which would start empty; if the program expects the data {} there, \
         mount that data there; otherwise add the line `- {}` to the service's `volumes`",
        shown(&new_paths.join(", ")),
        shown(data.id.as_str()),
        shown(first)
    );
    Err(refuse(MountRefusal::Mismatch, message))
}

/// Records the VOLUMEs and anonymous volumes of a slot in the marks of all its volumes.
async fn record_paths(
    volumes: &AgentVolumes,
    container: &Container,
    paths: impl Iterator<Item = &String>,
) -> io::Result<()> {
    let Some(slot) = anonymous::slot(container) else { return Ok(()) };
    let paths: BTreeSet<_> = paths.map(|path| anonymous::normalize(path)).collect();

    let ids: Vec<_> = volumes_of(&container.instructions).collect();
    for id in ids {
        let slot = slot.clone();
        let paths = paths.clone();
        let change = move |mark: &mut Mark| mark.record_paths(&slot, paths);
        volumes.marks.update(&id, change).await?;
    }
    Ok(())
}

/// The paths at which a task mounts a source, with their modes.
fn mount_points<'a>(
    container: &'a Container,
    mount: &DataMount,
    anonymous: &'a [String],
) -> Vec<(&'a str, Mode)> {
    let is_source = |volume: &&Volume| match &mount.source {
        Source::Named(_, name) => named_volume(volume).is_some_and(|named| named.name == *name),
        Source::HostPath(path) => {
            mounted_host_path(volume).is_some_and(|own| Path::new(own) == path.as_path())
        }
    };
    let declared = task_volumes(container).iter().filter(is_source);
    let declared = declared.map(|volume| (volume.container_path.as_str(), volume.mode()));
    let of_slot = anonymous.iter().filter(|path| anonymous::name(&mount.id, path) == mount.declared.name);
    declared.chain(of_slot.map(|path| (path.as_str(), Mode::Rw))).collect()
}

/// The uses of one volume by a task.
fn data_uses(
    container: &Container,
    stack: &str,
    id: &VolumeId,
    mounts: &[DataMount],
    anonymous: &[String],
) -> Vec<DataUse> {
    let sources = mounts.iter().filter(|mount| mount.id == *id);
    let points = sources.flat_map(|mount| mount_points(container, mount, anonymous));
    let uses = points.map(|(path, mode)| DataUse {
        stack: stack.to_owned(),
        role: role(container),
        task: container.task.task_id.value.clone(),
        volume: id.clone(),
        path: path.to_owned(),
        is_writable: mode == Mode::Rw,
    });
    uses.collect()
}

/// Fails if an instance of another agent on the same Docker Engine writes to local data of the task.
async fn check_other_agents(
    volumes: &AgentVolumes,
    container: &Container,
    mounts: &[DataMount],
) -> io::Result<()> {
    let local: Vec<_> = mounts.iter().filter(|mount| mount.scope != Scope::Shared).collect();
    if local.is_empty() {
        return Ok(());
    }
    let written = volumes.required_docker().await?.written_by_other_agents(container).await?;
    for mount in local {
        let source = match &mount.source {
            Source::Named(_, name) => name.into(),
            Source::HostPath(path) => path.to_string_lossy(),
        };
        if let Some(writer) = written.get(&*source) {
            return Err(refuse(
                MountRefusal::Mismatch,
                format!(
                    "a container of another agent on this machine still writes to {}; end it with `docker stop {writer}`",
                    shown(mount.id.as_str())
                ),
            ));
        }
    }
    Ok(())
}

/// Returns true if Docker has the volume with another driver or other options than the task declares. Docker
/// would ignore the declared ones.
fn has_other_options(mount: &DataMount, content: &Content) -> bool {
    let Some(actual) = &content.options else { return false };
    let declared = mount.declared.driver_options.iter().flat_map(|options| &options.parameter);
    let declared: HashMap<_, _> = declared.map(|option| (option.key.clone(), option.value.clone())).collect();
    let is_declared = mount.scope == Scope::Local || needs_docker(&mount.declared);
    is_declared && (declared != *actual || !matches!(mount.declared.driver(), "" | "local"))
}

/// The reason why a task must not start with this content, if any.
fn refusal(
    settings: &Settings,
    stack: &str,
    mount: &DataMount,
    mark: &Mark,
    content: &Content,
) -> Option<String> {
    let id = shown(mount.id.as_str());
    let assign = assign_command(stack, &mount.id);
    let loss = mark.find(&mount.source).and_then(|marked| marked.loss(content));
    match (mount.scope, &mount.source) {
        _ if has_other_options(mount, content) => Some(format!(
            "the volume {id} exists with another `driver` or other `driver_opts`, which Docker cannot change; give the volume \
             a new name, or declare it `external`"
        )),
        (Scope::Shared, Source::HostPath(_)) if !content.is_shared => Some(format!(
            "{id} is shared data, but this agent has no --shared-path for it; start the agent with one"
        )),
        (Scope::Shared, Source::HostPath(_)) => (mount.was_used && !content.exists).then(|| {
            format!(
                "the shared data {id} is missing; mount or restore it, or accept an empty one with `{assign} --empty`"
            )
        }),
        (Scope::Shared, Source::Named(..)) => (!content.exists && !needs_docker(&mount.declared))
            .then(|| format!("the shared volume {id} does not exist on this agent; create it there")),
        (Scope::External, _) if !content.exists => Some(format!(
            "the external volume {id} does not exist on this agent; create it, or name another agent with `{assign}`"
        )),
        _ if loss.is_some() => loss.map(|loss| describe_loss(loss, &id, &assign)),
        _ if mark.is_forgotten && content.has_files => Some(format!(
            "{id} has the files that `mesarch stack volume rm` has left, which may be an old copy; use them \
             with `{assign}` and this host, or name another agent there, or mount another path"
        )),
        (_, Source::Named(store, name)) if !content.has_files => {
            let (other, location) = match store {
                Store::Docker => {
                    (Store::WorkDir, shown(&directory::of_volume(settings, name).to_string_lossy()))
                }
                Store::WorkDir => (Store::Docker, "Docker".to_owned()),
            };
            mark.find(&Source::Named(other, name.clone())).is_some_and(MarkedSource::may_have_files).then(|| {
                format!(
                    "the data of {id} is in {location}, which this runtime does not use; return to the earlier runtime, or \
                     delete the data with `mesarch stack volume rm`"
                )
            })
        }
        _ => None,
    }
}

fn assign_command(stack: &str, id: &VolumeId) -> String {
    let argument = if id.as_str().len() <= SHOWN_BYTES_MAX { id.as_str() } else { "VOLUME" };
    format!("mesarch stack volume assign {stack} {argument} HOST")
}

fn kind_of_refusal(mount: &DataMount, mark: &Mark, content: &Content) -> MountRefusal {
    // Every agent makes the same checks of shared data, so the next one may try.
    if mount.scope == Scope::Shared {
        MountRefusal::NotOnAgent
    } else if mark.find(&mount.source).is_some_and(|marked| marked.loss(content).is_some()) {
        MountRefusal::LostFolder
    } else {
        MountRefusal::Mismatch
    }
}

fn describe_loss(loss: Loss, id: &str, assign: &str) -> String {
    match loss {
        Loss::Missing => format!(
            "the data of {id} is missing or empty; mount its disk, or accept an empty one with \
             `{assign} --empty`, or name another agent there"
        ),
        Loss::Replaced => format!(
            "{id} is not the folder that its last instance used; mount its disk, or if you have restored \
             these files, accept them with `{assign}` and this host"
        ),
        Loss::Emptied => format!(
            "{id} had files at its last use, and is empty now; put them back, or start without them by \
             `{assign} --empty`"
        ),
    }
}

/// Shortens a text to [`SHOWN_BYTES_MAX`].
fn shown(text: &str) -> String {
    if text.len() <= SHOWN_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(SHOWN_BYTES_MAX)])
}

/// Creates the named volumes that have no data of a stack, such as those of frameworks.
async fn create_unguarded(
    volumes: &AgentVolumes,
    container: &Container,
    store: Store,
    mounts: &[DataMount],
) -> io::Result<()> {
    for volume in task_volumes(container) {
        let Some(declared) = named_volume(volume) else { continue };
        let is_guarded = mounts.iter().any(|mount| mount.declared.name == declared.name);
        // Docker creates plain volumes together with the container.
        if !is_guarded && (store == Store::WorkDir || needs_docker(declared)) {
            create_named(volumes, store, declared, None).await?;
        }
    }
    Ok(())
}

async fn create(
    volumes: &AgentVolumes,
    container: &Arc<Container>,
    store: Store,
    mount: &DataMount,
) -> io::Result<()> {
    match &mount.source {
        Source::Named(..) => create_named(volumes, store, &mount.declared, Some(&mount.id)).await,
        // The daemon creates host paths itself, because it may see other files than the agent.
        Source::HostPath(_) if store == Store::Docker => Ok(()),
        Source::HostPath(path) => {
            let owner = container.blocking(|container| container.owner(None)).await?;
            blocking_at(path, move |path| host_path::create(path, owner.as_ref().map(users::ids))).await
        }
    }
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

async fn record(
    volumes: &AgentVolumes,
    container: &Container,
    mount: &DataMount,
    content: &Content,
    stack: String,
) -> io::Result<()> {
    let role = role(container);
    let is_bound = anonymous::unbound_slot(container).as_ref() != Some(&mount.id);
    let source = mount.source.clone();
    let content = content.clone();
    let change = move |mark: &mut Mark| {
        mark.stack = stack;
        mark.role = role;
        mark.was_bound |= is_bound;
        mark.is_forgotten = false;
        mark.entry(source).record_content(content);
    };
    volumes.marks.update(&mount.id, change).await
}

fn role(container: &Container) -> String {
    let mut resources = container.task.resources.iter();
    resources.find_map(|resource| resource.allocation_info.as_ref()?.role.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
