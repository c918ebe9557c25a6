//! Volumes and resource limits that a container sets for its program, without Docker.
//!
//! A volume is a directory or file that the program sees at another path. The launcher mounts it in its own
//! mount namespace, so it disappears with the last process of the container. Other tasks of the same user can
//! change their sandboxes meanwhile, so everything is opened before the first mount, and new entries in the
//! directories of a user are created as this user.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::ffi::OsStringExt,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Component, Path, PathBuf},
};

use mesarch_proto::mesos::v1::{
    ContainerInfo, MountPropagation, RLimitInfo, Volume, mount_propagation,
    r_limit_info::{RLimit, r_limit::Type as LimitType},
    volume::{self, source, source::sandbox_path},
};
use nix::unistd::{User, setfsgid, setfsuid};
use rustix::{
    fs::{
        FileType, Gid, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, Stat, StatVfsMountFlags, Uid, fchown,
        fstat, fstatfs, fstatvfs, mkdirat, open, openat, openat2, readlinkat, symlinkat,
    },
    io::Errno,
    mount::{MountFlags, MoveMountFlags, OpenTreeFlags, mount_remount, move_mount, open_tree},
    process::{Resource, Rlimit, geteuid, setrlimit},
};
use serde::{Deserialize, Serialize};

use crate::users;

/// Flags of a file system that a read-only mount of one of its directories keeps.
const PRESERVED_FLAGS: [(StatVfsMountFlags, MountFlags); 3] = [
    (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
    (StatVfsMountFlags::NODEV, MountFlags::NODEV),
    (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
];

/// Resources that a container can limit.
const LIMITS: [(LimitType, Resource); 16] = [
    (LimitType::RlmtAs, Resource::As),
    (LimitType::RlmtCore, Resource::Core),
    (LimitType::RlmtCpu, Resource::Cpu),
    (LimitType::RlmtData, Resource::Data),
    (LimitType::RlmtFsize, Resource::Fsize),
    (LimitType::RlmtLocks, Resource::Locks),
    (LimitType::RlmtMemlock, Resource::Memlock),
    (LimitType::RlmtMsgqueue, Resource::Msgqueue),
    (LimitType::RlmtNice, Resource::Nice),
    (LimitType::RlmtNofile, Resource::Nofile),
    (LimitType::RlmtNproc, Resource::Nproc),
    (LimitType::RlmtRss, Resource::Rss),
    (LimitType::RlmtRtprio, Resource::Rtprio),
    (LimitType::RlmtRttime, Resource::Rttime),
    (LimitType::RlmtSigpending, Resource::Sigpending),
    (LimitType::RlmtStack, Resource::Stack),
];

/// A volume and the path at which a program sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    pub(crate) source: VolumePath,
    pub(crate) target: VolumePath,
    pub(crate) read_only: bool,
}

/// A directory or file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum VolumePath {
    /// An absolute path of the machine.
    Machine(PathBuf),
    /// A new path in a directory that only the agent's user can change.
    New(PathBuf),
    /// A path in a sandbox, created if it does not exist. The task can create links there, so its links are
    /// followed only if they stay in their directory.
    Sandbox {
        sandbox: PathBuf,
        path: PathBuf,
        /// User and group of what is created.
        owner: Option<(u32, u32)>,
        /// See [`Sandbox::link_targets`].
        link_targets: Vec<PathBuf>,
    },
}

/// The sandbox of a container, and what its volumes can refer to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sandbox<'container> {
    pub(crate) directory: &'container Path,
    /// The sandbox of the executor, if the container is nested in the one of the executor.
    pub(crate) parent: Option<&'container Path>,
    pub(crate) owner: Option<&'container User>,
    /// The only directories to which links may lead out of a sandbox. The owner of a link proves nothing:
    /// root in a container, or in an archive, makes links that look like those of the agent, and tasks can
    /// move them to other sandboxes.
    pub(crate) link_targets: &'container [PathBuf],
}

impl Sandbox<'_> {
    fn volume_path(&self, directory: &Path, path: impl Into<PathBuf>) -> VolumePath {
        let owner = self.owner.map(users::ids);
        let link_targets = self.link_targets.to_vec();
        VolumePath::Sandbox { sandbox: directory.to_owned(), path: path.into(), owner, link_targets }
    }

    /// Creates a directory below the sandbox, unless it exists.
    ///
    /// # Errors
    /// Returns an error if the path contains a link that leads out of the sandbox, and not to a persistent
    /// volume.
    pub(crate) fn create_directory(&self, path: &str) -> io::Result<()> {
        self.volume_path(self.directory, path).open(FileType::Directory).map(drop)
    }

    /// Creates a link to `original`, and its directory like [`Sandbox::create_directory`]. Fails if `path`
    /// exists.
    pub(crate) fn create_link(&self, path: &Path, original: &Path) -> io::Result<()> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let parent = self.volume_path(self.directory, parent).open(FileType::Directory)?;
        Ok(as_user(self.owner.map(users::ids), || symlinkat(original, &parent, name))?)
    }

    /// The content of a volume.
    ///
    /// # Errors
    /// Returns an error for people if the volume is invalid or of an unsupported kind.
    pub(crate) fn source(&self, volume: &Volume) -> Result<VolumePath, String> {
        let target = &volume.container_path;
        let bad = |reason: &str| Err(format!("container.volumes: {target:?} {reason}"));
        if !is_clean(target) || Path::new(target) == Path::new("/") {
            return bad("is not the path of a directory or file, or contains '..'");
        }
        let source = volume.source.clone().unwrap_or_default();
        let host = match (&volume.host_path, source.r#type()) {
            (None, source::Type::SandboxPath) => {
                let inside = source.sandbox_path.unwrap_or_default();
                let directory = match (inside.r#type(), self.parent) {
                    (sandbox_path::Type::Self_, _) => self.directory,
                    (sandbox_path::Type::Parent, Some(parent)) => parent,
                    (sandbox_path::Type::Parent, None) => {
                        return bad("is in the sandbox of the parent, which only tasks of a group have");
                    }
                    (sandbox_path::Type::Unknown, _) => return bad("needs a type of its sandbox_path"),
                };
                if !is_clean(&inside.path) || inside.path.starts_with('/') {
                    return bad("needs a sandbox_path inside the sandbox");
                }
                return Ok(self.volume_path(directory, &inside.path));
            }
            (None, source::Type::HostPath) => {
                let host = source.host_path.unwrap_or_default();
                let propagation = host.mount_propagation.as_ref().map(MountPropagation::mode);
                if propagation == Some(mount_propagation::Mode::Bidirectional) {
                    return bad("has a bidirectional mount_propagation, which is not implemented");
                }
                if !host.path.starts_with('/') {
                    return bad("needs an absolute host_path");
                }
                host.path
            }
            (Some(path), _) => path.clone(),
            _ => return bad("needs a host_path or a sandbox_path; other kinds are not implemented"),
        };
        if !is_clean(&host) {
            bad("has a host_path that is empty or contains '..'")
        } else if host.starts_with('/') {
            Ok(VolumePath::Machine(host.into()))
        } else {
            // An older way to name a directory of the sandbox.
            Ok(self.volume_path(self.directory, &host))
        }
    }

    /// The mount of a volume for a program that sees the files of the machine.
    pub(crate) fn mount(&self, volume: &Volume) -> Result<Mount, String> {
        let path = &volume.container_path;
        let target = if path.starts_with('/') {
            VolumePath::Machine(path.into())
        } else {
            self.volume_path(self.directory, path)
        };
        Ok(Mount { source: self.source(volume)?, target, read_only: volume.mode() == volume::Mode::Ro })
    }
}

/// Reason why a container cannot have its volumes or limits, if any. `in_group` means that the container is
/// nested in the one of an executor.
pub(crate) fn refusal(container: &ContainerInfo, in_group: bool) -> Option<String> {
    let nowhere = Path::new("");
    let sandbox =
        Sandbox { directory: nowhere, parent: in_group.then_some(nowhere), owner: None, link_targets: &[] };
    if let Some(why) = container.volumes.iter().find_map(|volume| sandbox.source(volume).err()) {
        return Some(why);
    }
    let limits = container.rlimit_info.iter().flat_map(|info| &info.rlimits);
    limits.into_iter().find_map(|limit| resource(limit).err())
}

fn is_clean(path: &str) -> bool {
    !path.is_empty() && Path::new(path).components().all(|part| part != Component::ParentDir)
}

impl VolumePath {
    /// Opens the directory or file. If it is missing and can be created, it becomes a directory or a file.
    fn open(&self, kind: FileType) -> io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        match self {
            Self::New(path) => match kind {
                FileType::Directory => fs::create_dir(path)?,
                _ => drop(fs::File::create_new(path)?),
            },
            Self::Machine(_) => {}
            Self::Sandbox { sandbox, path, owner, link_targets } => {
                let mut opened = open(sandbox, flags | OFlags::DIRECTORY, Mode::empty())?;
                let mut parts =
                    path.components().filter(|part| matches!(part, Component::Normal(_))).peekable();
                while let Some(part) = parts.next() {
                    let kind = if parts.peek().is_some() { FileType::Directory } else { kind };
                    opened = open_or_create(&opened, part.as_os_str(), *owner, kind, link_targets)?;
                }
                return Ok(opened);
            }
        }
        let (Self::Machine(path) | Self::New(path) | Self::Sandbox { path, .. }) = self;
        let opened = open(path, flags, Mode::empty());
        opened.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    }
}

/// Opens a file or directory in a directory that a task may be changing.
fn open_or_create(
    directory: &OwnedFd,
    name: &OsStr,
    owner: Option<(u32, u32)>,
    kind: FileType,
    link_targets: &[PathBuf],
) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let agent = geteuid().as_raw();
    let parent = fstat(directory)?;
    let is_of_agent = parent.st_uid == agent;
    // A task can keep the link to a persistent volume that now belongs to another user.
    if owner.is_some_and(|owner| !may_enter(&parent, owner)) {
        return Err(io::Error::other(format!(
            "the user may not enter the directory with {}",
            name.display()
        )));
    }
    let find = || openat(directory, name, flags | OFlags::NOFOLLOW, Mode::empty());
    let found = match find() {
        Err(Errno::NOENT) => {
            create(directory, name, owner, kind, is_of_agent)?;
            find()?
        }
        found => found?,
    };
    let facts = fstat(&found)?;
    if FileType::from_raw_mode(facts.st_mode) != FileType::Symlink {
        return Ok(found);
    }
    if let Ok(inside) = openat2(directory, name, flags, Mode::empty(), ResolveFlags::BENEATH) {
        return Ok(inside);
    }
    let target = PathBuf::from(OsString::from_vec(readlinkat(&found, "", Vec::new())?.into_bytes()));
    // The agent links persistent volumes into sandboxes.
    if !link_targets.contains(&target) {
        return Err(io::Error::other(format!("{} is a link", name.display())));
    }
    Ok(openat2(directory, target, flags | OFlags::DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS)?)
}

/// Returns true if a user with this main group may enter a directory.
fn may_enter(directory: &Stat, (uid, gid): (u32, u32)) -> bool {
    let permission = if directory.st_gid == gid { Mode::XGRP } else { Mode::XOTH };
    uid == 0 || uid == directory.st_uid || Mode::from_raw_mode(directory.st_mode).contains(permission)
}

fn create(
    directory: &OwnedFd,
    name: &OsStr,
    owner: Option<(u32, u32)>,
    kind: FileType,
    is_of_agent: bool,
) -> io::Result<()> {
    let create = || {
        let created = match kind {
            FileType::Directory => mkdirat(directory, name, Mode::from_raw_mode(0o755)),
            _ => {
                let new = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                openat(directory, name, new, Mode::from_raw_mode(0o644)).map(drop)
            }
        };
        match created {
            // Another task of the group was faster.
            Err(Errno::EXIST) => Ok(()),
            created => created,
        }
    };
    let Some((uid, gid)) = owner else { return Ok(create()?) };
    if is_of_agent {
        create()?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let created = openat(directory, name, flags, Mode::empty())?;
        // While the directory belongs to the agent's user, no task can have replaced the new one.
        if fstat(directory)?.st_uid == geteuid().as_raw() {
            fchown(created, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        }
        return Ok(());
    }
    Ok(as_user(owner, create)?)
}

/// Creates a file with the permissions of a user and group. `None` means those of this process.
fn as_user<T>(ids: Option<(u32, u32)>, create: impl FnOnce() -> T) -> T {
    let Some((uid, gid)) = ids else { return create() };
    // These calls affect only this thread.
    let group = setfsgid(gid.into());
    let user = setfsuid(uid.into());
    let created = create();
    setfsuid(user);
    setfsgid(group);
    created
}

/// Mounts volumes in the current mount namespace, for a program that runs in `directory`.
///
/// # Errors
/// Returns an error if a volume cannot be mounted, or if it hides the directory.
pub(crate) fn mount_all(mounts: &[Mount], directory: &Path) -> io::Result<()> {
    // A directory that becomes read-only in its own place must also be so in the volumes that are made of it.
    let (in_place, others): (Vec<_>, Vec<_>) =
        mounts.iter().partition(|mount| mount.read_only && mount.source == mount.target);
    mount_together(&in_place, directory)?;
    mount_together(&others, directory)
}

fn mount_together(mounts: &[&Mount], directory: &Path) -> io::Result<()> {
    let failed = |volume: &Mount, error: &dyn std::fmt::Display| {
        let (VolumePath::Machine(path) | VolumePath::New(path) | VolumePath::Sandbox { path, .. }) =
            &volume.target;
        io::Error::other(format!("cannot mount the volume at {}: {error}", path.display()))
    };
    let mut opened = Vec::new();
    for volume in mounts {
        let open = || {
            let source = volume.source.open(FileType::Directory)?;
            let kind = FileType::from_raw_mode(fstat(&source)?.st_mode);
            Ok::<_, io::Error>((source, volume.target.open(kind)?))
        };
        opened.push((volume, open().map_err(|error| failed(volume, &error))?));
    }
    for (volume, (source, target)) in opened {
        attach(&source, &target, volume.read_only).map_err(|error| failed(volume, &error))?;
        let identity = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino())).ok();
        if identity(directory) != identity(Path::new(".")) {
            let why = "it would hide the sandbox; start the agent with a --work-dir outside this path";
            return Err(failed(volume, &why));
        }
    }
    Ok(())
}

/// Mounts a copy of `source` at `target`.
fn attach(source: &OwnedFd, target: &OwnedFd, read_only: bool) -> io::Result<()> {
    let found = fstat(target)?;
    let root = fs::metadata("/")?;
    let is_root = (found.st_dev, found.st_ino) == (root.dev(), root.ino());
    if is_root || fstatfs(target)?.f_type == PROC_SUPER_MAGIC {
        return Err(io::Error::other("nothing can be mounted at / and in /proc"));
    }
    let copy = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = copy | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE;
    let volume = open_tree(source, "", copy)?;
    let by_file = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(&volume, "", target, "", by_file)?;
    if read_only {
        let flags = fstatvfs(&volume)?.f_flag;
        let kept = PRESERVED_FLAGS.iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, kept)| *kept);
        let flags = MountFlags::BIND | MountFlags::RDONLY | kept.collect::<MountFlags>();
        mount_remount(format!("/proc/self/fd/{}", volume.as_raw_fd()), flags, "")?;
    }
    Ok(())
}

/// The resource that a limit applies to.
fn resource(limit: &RLimit) -> Result<Resource, String> {
    let bad = |reason: &str| Err(format!("container.rlimit_info: {} {reason}", limit.r#type().as_str_name()));
    if limit.soft.is_some() != limit.hard.is_some() || limit.soft > limit.hard {
        return bad("needs a soft limit and a hard one that is not lower, or none of them");
    }
    match LIMITS.iter().find(|(kind, _)| *kind == limit.r#type()) {
        Some((_, resource)) => Ok(*resource),
        None => bad("is not a known limit"),
    }
}

/// Sets the resource limits of this process. Without values, a limit becomes infinite.
pub(crate) fn set_limits(info: &RLimitInfo) -> io::Result<()> {
    for limit in &info.rlimits {
        let resource = resource(limit).map_err(io::Error::other)?;
        setrlimit(resource, Rlimit { current: limit.soft, maximum: limit.hard }).map_err(|error| {
            io::Error::other(format!("cannot set the limit {}: {error}", limit.r#type().as_str_name()))
        })?;
    }
    Ok(())
}

/// The names and values of the limits in the settings of a container. Missing values are infinite.
pub(crate) fn named_limits(info: &RLimitInfo) -> impl Iterator<Item = (String, u64, u64)> {
    info.rlimits.iter().map(|limit| {
        let name = limit.r#type().as_str_name().replace("RLMT_", "RLIMIT_");
        (name, limit.soft.unwrap_or(u64::MAX), limit.hard.unwrap_or(u64::MAX))
    })
}

#[cfg(test)]
mod tests {
    use mesarch_mesos_api::json::decode;

    use super::*;

    fn refused(volume: &str, in_group: bool) -> Option<String> {
        let container = format!(r#"{{ "type": "MESOS", "volumes": [{volume}] }}"#);
        let used = crate::validation::ContainerUse::Task { in_group };
        crate::runtime::select(None).refusal(
            &Default::default(),
            &Default::default(),
            &decode(container.as_bytes()).unwrap(),
            used,
        )
    }

    #[test]
    fn volumes_without_a_valid_source_are_refused() {
        for good in [
            r#"{ "mode": "RW", "container_path": "data", "host_path": "/srv" }"#,
            r#"{ "mode": "RW", "container_path": "/tmp", "host_path": "tmp" }"#,
            r#"{ "mode": "RW", "container_path": "/data", "source": { "type": "HOST_PATH", "host_path": { "path": "/srv" } } }"#,
            r#"{ "mode": "RW", "container_path": "/data",
                "source": { "type": "SANDBOX_PATH", "sandbox_path": { "type": "SELF", "path": "x" } } }"#,
        ] {
            assert_eq!(refused(good, false), None);
        }
        for bad in [
            r#"{ "mode": "RW", "container_path": "/data" }"#,
            r#"{ "mode": "RW", "container_path": "../data", "host_path": "/srv" }"#,
            r#"{ "mode": "RW", "container_path": "", "host_path": "/srv" }"#,
            r#"{ "mode": "RW", "container_path": "/data", "host_path": "../other" }"#,
            r#"{ "mode": "RW", "container_path": "/data", "source": { "type": "HOST_PATH", "host_path": { "path": "srv" } } }"#,
            r#"{ "mode": "RW", "container_path": "/data", "source": { "type": "SECRET" } }"#,
            r#"{ "mode": "RW", "container_path": "/", "host_path": "/srv" }"#,
            r#"{ "mode": "RW", "container_path": "/data", "host_path": "/srv" },
                { "mode": "RW", "container_path": "/data/more", "host_path": "/srv" }"#,
            r#"{ "mode": "RW", "container_path": "/data",
                "source": { "type": "SANDBOX_PATH", "sandbox_path": { "type": "SELF", "path": "/etc" } } }"#,
            r#"{ "mode": "RW", "container_path": "/data", "source": { "type": "HOST_PATH",
                "host_path": { "path": "/srv", "mount_propagation": { "mode": "BIDIRECTIONAL" } } } }"#,
        ] {
            assert!(refused(bad, true).unwrap().starts_with("container.volumes: "), "{bad}");
        }
        let parent = r#"{ "mode": "RW", "container_path": "/data",
            "source": { "type": "SANDBOX_PATH", "sandbox_path": { "type": "PARENT", "path": "x" } } }"#;
        assert_eq!(refused(parent, true), None);
        assert!(refused(parent, false).unwrap().contains("only tasks of a group"));
    }

    #[test]
    fn invalid_limits_are_refused() {
        let refused = |limit: &str| {
            let container = format!(r#"{{ "type": "MESOS", "rlimit_info": {{ "rlimits": [{limit}] }} }}"#);
            refusal(&decode(container.as_bytes()).unwrap(), false)
        };
        assert_eq!(refused(r#"{ "type": "RLMT_CORE" }"#), None);
        assert_eq!(refused(r#"{ "type": "RLMT_CORE", "soft": 1, "hard": 1 }"#), None);
        for bad in [
            r#"{ "type": "RLMT_CORE", "soft": 2, "hard": 1 }"#,
            r#"{ "type": "RLMT_CORE", "hard": 1 }"#,
            "{}",
        ] {
            assert!(refused(bad).unwrap().starts_with("container.rlimit_info: "), "{bad}");
        }
    }

    #[test]
    #[ignore = "system: needs root"]
    fn links_of_tasks_are_not_followed() {
        let sandbox = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let link = |name: &str| std::os::unix::fs::symlink(other.path(), sandbox.path().join(name)).unwrap();
        let open_with = |path: &str, link_targets| {
            let place = VolumePath::Sandbox {
                sandbox: sandbox.path().into(),
                path: path.into(),
                owner: Some((1, 1)),
                link_targets,
            };
            place.open(FileType::Directory).and_then(|place| Ok(fstat(place)?))
        };
        let open = |path: &str| open_with(path, vec![other.path().to_owned()]);
        link("volume");
        assert_eq!(open("volume").unwrap().st_ino, other.path().metadata().unwrap().ino());
        assert!(open_with("volume", Vec::new()).is_err(), "an earlier task has had this volume");
        std::fs::set_permissions(other.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        std::fs::set_permissions(sandbox.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
        std::os::unix::fs::symlink("/usr", other.path().join("planted")).unwrap();
        assert!(open("volume/planted").is_err(), "root in a container may have made it");
        std::os::unix::fs::chown(sandbox.path(), Some(1), Some(1)).unwrap();
        assert!(open("volume").is_ok(), "it leads to a volume of this task");
        std::os::unix::fs::symlink("/usr", sandbox.path().join("link")).unwrap();
        std::os::unix::fs::lchown(sandbox.path().join("link"), Some(1), Some(1)).unwrap();
        assert!(open("link").is_err());
        assert!(open("link/new").is_err());
        for (name, target) in [("fd", "/proc/self/fd"), ("relative", "../..")] {
            std::os::unix::fs::symlink(target, sandbox.path().join(name)).unwrap();
            assert!(open(name).is_err(), "the agent makes no link to {target}");
        }
        crate::users::give(other.path(), None).unwrap();
        assert!(open("volume/data").unwrap_err().to_string().contains("may not enter"));
        assert_eq!(open("new/directory").unwrap().st_uid, 1);
        assert_eq!(open("/new/directory").unwrap().st_uid, 1, "it stays in the sandbox");
        std::os::unix::fs::symlink("new", sandbox.path().join("current")).unwrap();
        assert_eq!(open("current").unwrap().st_ino, open("new").unwrap().st_ino);
        for (targets, is_followed) in [(vec![other.path().to_owned()], true), (Vec::new(), false)] {
            let of_image =
                Sandbox { directory: sandbox.path(), parent: None, owner: None, link_targets: &targets };
            assert_eq!(of_image.create_directory("volume").is_ok(), is_followed);
        }
    }
}
