//! The data of stacks: the ids of volumes, and the rules that masters and agents share.
//!
//! A *volume* is a named volume, a writable host path, or all anonymous volumes of one slot together.
//! `ops/docs/reference/stack-rules.md` has the rules.

use std::{fmt, path::Path};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{
    Epoch,
    text::{service_of_one_off, split_instance_id},
};

/// The host paths that belong to the machine, with everything below them.
const SYSTEM_PATHS: [&str; 14] = [
    "/dev",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/resolv.conf",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/usr/lib/modules",
    "/var/run",
];

/// Returns true for a host path that has no data of a stack, even if a service may write to it.
pub fn is_system_path(path: &str) -> bool {
    let path = Path::new(path);
    path == Path::new("/") || SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
}

/// Returns true for the name of a named volume. Docker would take a name with a slash for a host path.
pub fn is_volume_name(name: &str) -> bool {
    crate::valid_text_id(name)
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// The host directory that a volume of Docker's local driver binds, if any. `option` looks up the options of
/// the volume.
pub fn bound_directory<'a>(option: impl Fn(&str) -> Option<&'a str>) -> Option<&'a str> {
    let is_bind = option("o")?.split(',').any(|flag| matches!(flag, "bind" | "rbind"));
    if is_bind { option("device") } else { None }
}

/// The reason why an agent does not give a task one of its mounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MountRefusal {
    /// The agent lacks a read-only host path or shared data. Another agent may have it.
    #[n(0)]
    NotOnAgent,
    /// The folder of local data is missing, replaced or emptied, as below a disk that is not mounted.
    #[n(1)]
    LostFolder,
    /// The task does not fit the data that the agent knows.
    #[n(2)]
    Mismatch,
}

impl MountRefusal {
    /// Returns true if another agent might start the task without its data.
    pub fn protects_data(self) -> bool {
        match self {
            Self::NotOnAgent => false,
            Self::LostFolder | Self::Mismatch => true,
        }
    }
}

/// The storage of a named volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// A disk of one machine.
    Local,
    /// A network file system, or a plugin of Docker.
    Shared,
    /// Memory, which is empty at each mount.
    Memory,
}

impl Storage {
    /// Classifies a volume by its driver, and by the option `type` of Docker's local driver.
    pub fn of(driver: Option<&str>, file_system: Option<&str>) -> Self {
        const NETWORK: [&str; 8] = ["9p", "ceph", "cifs", "glusterfs", "lustre", "nfs", "nfs4", "smb3"];
        match (driver.filter(|driver| *driver != "local"), file_system) {
            (Some(_), _) => Self::Shared,
            (None, Some(file_system)) if NETWORK.contains(&file_system) => Self::Shared,
            (None, Some("tmpfs" | "ramfs")) => Self::Memory,
            (None, _) => Self::Local,
        }
    }
}

/// Identifies a volume in the cluster: `shop_data` is a named volume, `shop:/srv/db` a host path of the stack
/// `shop`, and `shop_db@1f0c9a27` the anonymous volumes of its service `db`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
#[cbor(transparent)]
pub struct VolumeId(#[n(0)] String);

/// The meaning of a [`VolumeId`] on an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeKind<'a> {
    /// A named volume. Several stacks may use it.
    Named(&'a str),
    /// An absolute host path.
    Path(&'a str),
    /// The anonymous volumes of a slot.
    Slot,
}

impl VolumeId {
    /// The id of a named volume, or of an absolute host path that this stack mounts.
    pub fn of_source(stack: &str, source: &str) -> Self {
        Self(if source.starts_with('/') { format!("{stack}:{source}") } else { source.to_owned() })
    }

    /// The id of the anonymous volumes of a service's first slot, or of a global service. `team` is a hash of
    /// the stack's team, because another team may use the name of a removed stack.
    pub fn of_slot(stack: &str, service: &str, team: u32) -> Self {
        Self(format!("{stack}_{service}@{team:08x}"))
    }

    /// The kind of the volume.
    pub fn kind(&self) -> VolumeKind<'_> {
        match self.0.split_once(':') {
            Some((_, path)) => VolumeKind::Path(path),
            None if self.0.contains('@') => VolumeKind::Slot,
            None => VolumeKind::Named(&self.0),
        }
    }

    /// The path of a host path; `None` for the other kinds.
    pub fn host_path(&self) -> Option<&str> {
        match self.kind() {
            VolumeKind::Path(path) => Some(path),
            VolumeKind::Named(_) | VolumeKind::Slot => None,
        }
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for VolumeId {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One mount of a volume by an instance. Agents remember the last ones for masters that are restored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct DataUse {
    /// Name of the stack.
    #[n(0)]
    pub stack: String,
    /// The role of the stack. Another team may use the name of a removed stack.
    #[n(1)]
    pub role: String,
    /// The id of the instance.
    #[n(2)]
    pub task: String,
    /// The data.
    #[n(3)]
    pub volume: VolumeId,
    /// The path in the container; empty if it is unknown.
    #[n(4)]
    pub path: String,
    /// False for a read-only mount.
    #[n(5)]
    pub is_writable: bool,
}

impl DataUse {
    /// Higher slots count as this one, so that a large job does not fill the records.
    const SLOT_MAX: u32 = 8;

    /// Name of the service; empty if the task is no instance of the stack.
    pub fn service(&self) -> &str {
        let name = split_instance_id(&self.task).map(|(name, ..)| name);
        name.and_then(|name| name.strip_prefix(self.stack.as_str())?.strip_prefix('_')).unwrap_or_default()
    }

    /// Names the slot whose next start supersedes this use. A one-off command has none.
    pub fn user(&self) -> Option<String> {
        let (name, slot, _) = split_instance_id(&self.task)?;
        if service_of_one_off(name).is_some() {
            return None;
        }
        Some(format!("{name}.{}", slot.min(Self::SLOT_MAX)))
    }

    /// The version of the stack on which the launch was based. Versions also grow across restores.
    pub fn version(&self) -> Option<Epoch> {
        let (_, _, suffix) = split_instance_id(&self.task)?;
        let (launch, _) = suffix.split_once('-')?;
        // The last two digits are the position of the launch in its step.
        let digits = launch.get(..launch.len().checked_sub(2)?)?;
        u64::from_str_radix(digits, 16).ok().map(Epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_tells_its_kind() {
        assert_eq!(VolumeId::of_source("shop", "data").kind(), VolumeKind::Named("data"));
        assert_eq!(VolumeId::of_source("shop", "/a:b@c").kind(), VolumeKind::Path("/a:b@c"));
        assert_eq!(VolumeId::of_slot("shop", "db", 7).kind(), VolumeKind::Slot);
    }

    #[test]
    fn only_the_id_of_a_host_path_has_a_path() {
        assert_eq!(VolumeId::of_source("shop", "/srv/db").host_path(), Some("/srv/db"));
        assert_eq!(VolumeId::of_source("shop", "data").host_path(), None);
        assert_eq!(VolumeId::of_slot("shop", "db", 7).host_path(), None);
    }

    #[test]
    fn system_paths_are_compared_by_components() {
        let paths = ["/", "/var/run/docker.sock", "/tmp", "/tmpdata", "/etc/app", "/srv"];
        assert_eq!(paths.map(is_system_path), [true, true, true, false, false, false]);
    }

    #[test]
    fn a_path_is_no_name_of_a_volume() {
        assert_eq!(
            ["shop.db_1-a", "/srv", "a:b", "..", ""].map(is_volume_name),
            [true, false, false, false, false]
        );
    }

    #[test]
    fn the_driver_and_its_options_tell_where_the_data_is() {
        assert_eq!(Storage::of(Some("plugin"), None), Storage::Shared);
        let of_local_driver = ["nfs", "tmpfs", "ext4"].map(|name| Storage::of(Some("local"), Some(name)));
        assert_eq!(of_local_driver, [Storage::Shared, Storage::Memory, Storage::Local]);

        for (flags, directory) in [("ro,bind", Some("/srv")), ("ro", None)] {
            assert_eq!(bound_directory(|key| Some(if key == "o" { flags } else { "/srv" })), directory);
        }
    }
}
