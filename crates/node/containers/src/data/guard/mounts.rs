//! Lists the mounts of a task that the rules concern.

use std::{io, path::Path};

use mesarch_mesos_api::{convert::driver_option, privileges::TIME_ZONE_FILES};
use mesarch_proto::instructions::{DataVolume, Instructions, data_volume::Scope};
use mesarch_proto::mesos::v1::{
    Volume,
    volume::{Mode, source::DockerVolume},
};
use mesarch_types::data::{VolumeId, VolumeKind, bound_directory};

use super::TaskStart;
use crate::{
    Container,
    data::{anonymous, named_volume, source::Source, volumes_of},
};

/// Maximum number of anonymous volumes that a slot keeps. A task with more does not start.
const ANONYMOUS_VOLUMES_MAX: usize = 64;

/// A source that a task mounts, and that has data of a stack.
#[derive(Clone, Debug)]
pub(super) struct DataMount {
    pub(super) id: VolumeId,
    pub(super) scope: Scope,
    pub(super) source: Source,
    /// The name, driver and options of a named volume.
    pub(super) declared: DockerVolume,
    /// Empty for a host path that the task reaches only through a named volume, a parent or a child.
    pub(super) points: Vec<MountPoint>,
    /// True if the masters know that an instance has used this shared data.
    pub(super) was_used: bool,
    /// True for an anonymous volume that the slot may leave behind.
    pub(super) is_unbound: bool,
}

/// A path in the container at which a source appears.
#[derive(Clone, Debug)]
pub(super) struct MountPoint {
    pub(super) path: String,
    pub(super) is_writable: bool,
}

impl DataMount {
    fn new(volume: &DataVolume, source: Source, declared: DockerVolume, points: Vec<MountPoint>) -> Self {
        Self {
            id: VolumeId::from(volume.id.as_str()),
            scope: volume.scope(),
            source,
            declared,
            points,
            was_used: volume.was_used,
            is_unbound: volume.is_unbound,
        }
    }
}

/// Lists the sources of the volumes in the instructions of a task. Local data comes first, because its
/// refusal keeps the instance on this agent.
pub(super) fn list(start: &TaskStart<'_>) -> io::Result<Vec<DataMount>> {
    let mut mounts = Vec::new();
    for volume in &start.container.instructions.volumes {
        match VolumeId::from(volume.id.as_str()).kind() {
            VolumeKind::Named(name) => mounts.push(named_mount(start, volume, name)),
            VolumeKind::Path(path) => mounts.extend(host_path_mounts(start, volume, path)),
            VolumeKind::Slot => mounts.extend(anonymous_mounts(start, volume)?),
        }
    }

    mounts.sort_by_key(|mount| mount.scope != Scope::Local);
    Ok(mounts)
}

fn named_mount(start: &TaskStart<'_>, volume: &DataVolume, name: &str) -> DataMount {
    let mut all = task_volumes(start.container).iter().filter_map(named_volume);
    let declared = all.find(|named| named.name == name).cloned().unwrap_or_else(|| plain_volume(name));
    let points =
        mount_points(start.container, |own| named_volume(own).is_some_and(|named| named.name == name));
    DataMount::new(volume, Source::Named(start.store, name.to_owned()), declared, points)
}

/// The host path itself, and each named volume that binds it.
fn host_path_mounts(start: &TaskStart<'_>, volume: &DataVolume, path: &str) -> Vec<DataMount> {
    let path = Path::new(path);
    let points = mount_points(start.container, |own| mounted_host_path(own).map(Path::new) == Some(path));
    let mut mounts =
        vec![DataMount::new(volume, Source::HostPath(path.into()), DockerVolume::default(), points)];

    for named in task_volumes(start.container).iter().filter_map(named_volume) {
        if bound_directory(|key| driver_option(named, key)).map(Path::new) == Some(path) {
            mounts.push(named_mount(start, volume, &named.name));
        }
    }
    mounts
}

fn anonymous_mounts(start: &TaskStart<'_>, volume: &DataVolume) -> io::Result<Vec<DataMount>> {
    let count = start.anonymous.len();
    if count > ANONYMOUS_VOLUMES_MAX {
        return Err(io::Error::other(format!(
            "the task has {count} anonymous volumes; the limit is {ANONYMOUS_VOLUMES_MAX}"
        )));
    }

    let slot = VolumeId::from(volume.id.as_str());
    let mut mounts = Vec::new();
    for path in start.anonymous {
        let name = anonymous::name(&slot, path);
        let declared = plain_volume(&name);
        let points = vec![MountPoint { path: path.clone(), is_writable: true }];
        mounts.push(DataMount::new(volume, Source::Named(start.store, name), declared, points));
    }
    Ok(mounts)
}

fn plain_volume(name: &str) -> DockerVolume {
    DockerVolume { name: name.to_owned(), ..DockerVolume::default() }
}

fn mount_points(container: &Container, is_source: impl Fn(&Volume) -> bool) -> Vec<MountPoint> {
    let own = task_volumes(container).iter().filter(|volume| is_source(volume));
    own.map(|volume| MountPoint {
        path: volume.container_path.clone(),
        is_writable: volume.mode() == Mode::Rw,
    })
    .collect()
}

pub(super) fn task_volumes(container: &Container) -> &[Volume] {
    container.task.container.as_ref().map(|info| info.volumes.as_slice()).unwrap_or_default()
}

pub(super) fn mounted_host_path(volume: &Volume) -> Option<&String> {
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
        .any(|id| id.host_path().is_some_and(|data| Path::new(data).starts_with(path)));
    if has_data { None } else { Some(path) }
}
