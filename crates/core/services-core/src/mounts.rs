//! Decides which mounts of a definition have data. A mount that one service only reads has data if another
//! one writes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Component, Path, PathBuf},
};

use mesarch_mesos_api::{convert::driver_option, secrets::is_file};
use mesarch_proto::{instructions::MountOption, mesos::v1, stack as pb};
use mesarch_state::model::stack::{self, Template, VolumeUse};
use mesarch_types::{
    data::{Storage, bound_directory, is_system_path, is_volume_name},
    file_targets,
};

use crate::template::template_task;

/// Maximum number of named volumes and host paths of a service.
const MOUNTS_MAX: usize = 64;
/// Maximum length of a host path, in bytes.
const PATH_BYTES_MAX: usize = 1024;

/// A named volume, or a host path that is no system path.
struct Mount {
    /// A name, or an absolute path without redundant parts.
    source: String,
    usage: VolumeUse,
    is_writable: bool,
    /// The server and the directory of a network file system. Volumes with different names may share them.
    remote: Option<String>,
}

fn task_volumes(service: &pb::Service) -> impl Iterator<Item = &v1::Volume> {
    service.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.volumes)
}

fn mounts(service: &pb::Service) -> impl Iterator<Item = Mount> {
    task_volumes(service).filter_map(|volume| mount(volume, &service.external_volumes))
}

/// A named volume that binds a directory counts as that host path, because the files are there with or
/// without the volume.
fn mount(volume: &v1::Volume, external: &[String]) -> Option<Mount> {
    let is_writable = volume.mode() == v1::volume::Mode::Rw;
    let source = volume.source.as_ref();
    let Some(named) = source.and_then(|source| source.docker_volume.as_ref()) else {
        let path = volume.host_path.as_ref().or_else(|| Some(&source?.host_path.as_ref()?.path))?;
        return host_path(path, is_writable);
    };

    let option = |key: &str| driver_option(named, key);
    let usage = match Storage::of(named.driver.as_deref(), option("type")) {
        Storage::Memory => return None,
        Storage::Shared => VolumeUse::Shared,
        Storage::Local if external.contains(&named.name) => VolumeUse::External,
        Storage::Local => VolumeUse::Own,
    };
    if usage == VolumeUse::Own
        && let Some(directory) = bound_directory(option)
        && let Some(bound) = host_path(directory, is_writable)
    {
        return Some(bound);
    }

    let server = option("o").and_then(|flags| flags.split(',').find_map(|flag| flag.strip_prefix("addr=")));
    let device = if usage == VolumeUse::Shared { option("device") } else { None };
    let remote =
        device.map(|device| format!("{}{}", server.unwrap_or_default(), device.trim_end_matches('/')));
    Some(Mount { source: named.name.clone(), usage, is_writable, remote })
}

fn host_path(path: &str, is_writable: bool) -> Option<Mount> {
    let has_data = path.starts_with('/') && (has_parent(path) || !is_system_path(path));
    if !has_data {
        return None;
    }

    Some(Mount { source: normalize(path), usage: VolumeUse::Own, is_writable, remote: None })
}

/// Removes `.` and extra slashes.
fn normalize(path: &str) -> String {
    Path::new(path).components().collect::<PathBuf>().display().to_string()
}

fn has_parent(path: &str) -> bool {
    Path::new(path).components().any(|part| part == Component::ParentDir)
}

/// Returns the reason why the mounts of a service are invalid.
pub(crate) fn check(service: &pb::Service) -> Result<(), String> {
    if let Some(mount) = mounts(service).find(|mount| mount.source.contains("{{")) {
        return Err(format!(
            "{:.100?} has a template, but all instances mount the same data; write one service for each volume",
            mount.source
        ));
    }

    let mut named = task_volumes(service).filter_map(|volume| volume.source.as_ref()?.docker_volume.as_ref());
    if let Some(invalid) = named.find(|volume| !is_volume_name(&volume.name)) {
        return Err(format!(
            "the name {:.255?} must have 1 to 255 letters, digits, `-`, `_` and `.`",
            invalid.name
        ));
    }

    let is_invalid =
        |path: &str| path.len() > PATH_BYTES_MAX || path.contains(char::is_control) || has_parent(path);
    if let Some(invalid) = mounts(service).find(|mount| is_invalid(&mount.source)) {
        return Err(format!(
            "the path {:.100?} must have at most {PATH_BYTES_MAX} bytes, without `..`",
            invalid.source
        ));
    }

    let mut targets = tmpfs_paths(service);
    let with_source = task_volumes(service).map(|volume| normalize(&volume.container_path));
    for target in with_source.chain(anonymous_paths(service)) {
        if let Some(target) = targets.replace(target) {
            return Err(format!(
                "the target {target:.100?} has two mounts; keep one, in `volumes` or in `tmpfs`"
            ));
        }
    }

    let count = mounts(service).count().max(service.external_volumes.len());
    if count > MOUNTS_MAX { Err(format!("{count} exceed the limit of {MOUNTS_MAX}")) } else { Ok(()) }
}

/// Returns the reason why the options of files and mounts, or the anonymous volumes, are invalid.
pub(crate) fn check_options(service: &pb::Service) -> Result<(), String> {
    let volumes: BTreeMap<_, _> =
        task_volumes(service).map(|volume| (volume.container_path.as_str(), volume)).collect();
    let has_mount = |path: &str| volumes.get(path).is_some_and(|volume| !is_file(volume));

    for (path, file) in &service.file_options {
        if !volumes.get(path.as_str()).copied().is_some_and(is_file) {
            return Err(format!("`file_options` names {path:.100}, which is no file of the task"));
        }
        if file.mode() > 0o777 {
            return Err(format!("the mode of {path:.100} must be at most 0777"));
        }
        if file.seed_of.is_some() && !(file.is_archive && has_mount(file.seed_of())) {
            return Err(format!("the seed {path:.100} must be an archive, and name a volume of the task"));
        }
    }

    for (path, mount) in &service.mount_options {
        if !has_mount(path) {
            return Err(format!("`mount_options` names {path:.100}, which is no volume of the task"));
        }
        if mount.options.is_empty() || !mount.options.iter().copied().all(MountOption::is_valid) {
            return Err(format!("the `mount_options` of {path:.100} are empty or unknown"));
        }
    }

    for path in &service.anonymous_volumes {
        if let Some(reason) = file_targets::refusal(path, true, false) {
            return Err(format!("the anonymous volume {path:.100} {reason}"));
        }
    }
    Ok(())
}

/// The named volumes and host paths of a stack whose data must not be lost.
pub(crate) struct StackData(BTreeSet<String>);

impl StackData {
    pub(crate) fn of(services: &[pb::Service]) -> Self {
        let durable = services.iter().filter(|service| !service.is_ephemeral && check(service).is_ok());
        let with_data =
            durable.flat_map(mounts).filter(|mount| mount.is_writable || !mount.source.starts_with('/'));
        Self(with_data.map(|mount| mount.source).collect())
    }

    /// The data that a service uses. A host path also uses each written path above it, and unless its service
    /// is global, each one below it.
    pub(crate) fn used_by(&self, service: &pb::Service) -> BTreeMap<String, VolumeUse> {
        let mut volumes = BTreeMap::new();
        for mount in mounts(service) {
            let sources =
                Path::new(&mount.source).ancestors().filter_map(|source| self.0.get(source.to_str()?));
            volumes.extend(sources.map(|source| (source.clone(), mount.usage)));
            if !service.is_global {
                // `0` is the character after `/`.
                let below = self.0.range(format!("{}/", mount.source)..format!("{}0", mount.source));
                volumes.extend(below.map(|source| (source.clone(), mount.usage)));
            }

            if mount.usage != VolumeUse::Own {
                volumes.insert(mount.source, mount.usage);
            } else if mount.is_writable {
                // Only the mounts of ephemeral services are still missing.
                volumes.entry(mount.source).or_insert(VolumeUse::Ephemeral);
            }
        }
        volumes
    }
}

/// The named volumes and host paths that a template mounts, with or without data.
pub(crate) fn sources(template: &Template) -> Vec<String> {
    let volumes = template_task(template).container.unwrap_or_default().volumes;
    volumes.iter().filter_map(|volume| mount(volume, &[])).map(|mount| mount.source).collect()
}

/// The named volumes that a folder fills before their first use.
pub(crate) fn seeded(template: &Template) -> Vec<String> {
    let task = template_task(template);
    let files = template.decode_instructions().file_options;
    let targets: BTreeSet<_> = files.values().filter_map(|file| file.seed_of.as_deref()).collect();

    let volumes = task.container.unwrap_or_default().volumes;
    let filled = volumes.iter().filter(|volume| targets.contains(volume.container_path.as_str()));
    filled.filter_map(|volume| mount(volume, &[])).map(|mount| mount.source).collect()
}

/// The named volumes and host paths of a service, by their path in the container.
pub(crate) fn by_container_path(service: &pb::Service) -> BTreeMap<String, stack::Mount> {
    let mut mounts = BTreeMap::new();
    for volume in task_volumes(service) {
        if let Some(Mount { source, is_writable, remote, .. }) = mount(volume, &service.external_volumes) {
            let path = volume.container_path.trim_end_matches('/').to_owned();
            mounts.insert(path, stack::Mount { source, is_writable, remote });
        }
    }
    mounts
}

/// The container paths of the writable mounts that cannot have data.
pub(crate) fn scratch_paths(service: &pb::Service) -> BTreeSet<String> {
    let writable = task_volumes(service).filter(|volume| volume.mode() == v1::volume::Mode::Rw);
    let without_data = writable.filter(|volume| mount(volume, &[]).is_none());
    without_data.map(|volume| normalize(&volume.container_path)).chain(tmpfs_paths(service)).collect()
}

/// Both forms of a tmpfs in a Compose file become Docker's parameter `tmpfs=PATH[:OPTIONS]`.
fn tmpfs_paths(service: &pb::Service) -> BTreeSet<String> {
    let docker = service.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.docker);
    let tmpfs = docker.flat_map(|docker| &docker.parameters).filter(|parameter| parameter.key == "tmpfs");
    tmpfs.filter_map(|parameter| parameter.value.split(':').next()).map(normalize).collect()
}

/// The container paths of the anonymous volumes that a service declares.
pub(crate) fn anonymous_paths(service: &pb::Service) -> BTreeSet<String> {
    service.anonymous_volumes.iter().map(|path| normalize(path)).collect()
}

/// Returns true if a service writes to a named volume or a host path.
pub(crate) fn writes_data(service: &pb::Service) -> bool {
    mounts(service).any(|mount| mount.is_writable)
}
