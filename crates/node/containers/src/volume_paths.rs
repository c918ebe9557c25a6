//! Paths of persistent volumes.
//!
//! A volume is the directory `volumes/roles/<role>/<id>` (slashes in the role become spaces), under the work
//! directory or under the root of its disk. A volume of type MOUNT is a whole file system.

use std::{
    io::{self, ErrorKind},
    path::{Component, Path, PathBuf},
};

use mesarch_proto::mesos::v1::{self, resource::DiskInfo};
use mesarch_types::{DiskSource, Resource, valid_text_id};
use prost::Message;

/// Directory for volumes under the root of a disk.
pub const VOLUMES: &str = "volumes";

/// Directory of a persistent volume. `None` if the resource is not a volume, or if its id or role is not a
/// valid directory name.
pub fn path(work_dir: &Path, resource: &Resource) -> Option<PathBuf> {
    let disk = resource.disk.as_ref()?;
    let id = disk.persistence_id.as_deref()?;
    let role = resource.reserved_role()?.as_str().replace('/', " ");
    let root = root(work_dir, disk.source, &disk.info)?;
    match disk.source {
        DiskSource::Mount => Some(root),
        DiskSource::Root | DiskSource::Path if valid_text_id(id) && valid_text_id(&role) => {
            Some(root.join(VOLUMES).join("roles").join(role).join(id))
        }
        DiskSource::Root | DiskSource::Path | DiskSource::Block | DiskSource::Raw => None,
    }
}

/// Root directory of a disk. Relative paths start at the work directory.
pub fn root(work_dir: &Path, source: DiskSource, info: &[u8]) -> Option<PathBuf> {
    let source_info = || DiskInfo::decode(info).ok()?.source;
    let root = match source {
        DiskSource::Root => return Some(work_dir.to_owned()),
        DiskSource::Path => source_info()?.path?.root?,
        DiskSource::Mount => source_info()?.mount?.root?,
        DiskSource::Block | DiskSource::Raw => return None,
    };
    Some(work_dir.join(root))
}

/// Path of a persistent volume in the sandbox.
pub fn container_path(resource: &v1::Resource) -> Option<&str> {
    let disk = resource.disk.as_ref()?;
    disk.persistence.as_ref()?;
    Some(disk.volume.as_ref()?.container_path.trim_start_matches("./"))
}

/// Returns true if a relative path stays below its directory.
pub fn is_inside(path: &Path) -> bool {
    path.components().next().is_some() && path.components().all(|part| matches!(part, Component::Normal(_)))
}

/// Path in the sandbox, and directory, of a persistent volume. `None` for other resources.
pub fn locate<'resource>(
    work_dir: &Path,
    resource: &'resource v1::Resource,
) -> io::Result<Option<(&'resource Path, PathBuf)>> {
    let Some(inside) = container_path(resource).map(Path::new).filter(|path| is_inside(path)) else {
        return Ok(None);
    };
    let read = mesarch_mesos_api::convert::resources_from_v1(std::slice::from_ref(resource));
    let read = read.map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))?;
    let volume = read.iter().next().and_then(|volume| path(work_dir, volume));
    let missing = || io::Error::new(ErrorKind::Unsupported, "the volume has no valid path on this agent");
    Ok(Some((inside, volume.ok_or_else(missing)?)))
}
