//! Persistent volumes on disk: creation, wiping, and links from sandboxes.
//!
//! Volumes outlive tasks, executors, frameworks and the agent process. They are deleted with their content
//! when the masters say so.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::{
            ffi::OsStrExt,
            fs::{MetadataExt, chown},
        },
    },
    path::{Path, PathBuf},
};

use mesarch_containers::{
    files::delete_tree,
    mount_table::MountEntry,
    volume_paths::{VOLUMES, container_path, is_inside, locate, path, root},
};
use mesarch_proto::mesos::v1;
use mesarch_types::{Disk, DiskSource, Resource, Resources};
use nix::unistd::User;
use rustix::{
    fs::{AtFlags, Mode, OFlags, mkdirat, open, openat, readlinkat, symlinkat, unlinkat},
    io::Errno,
};

use crate::work_dir::disk_thread::without_files;

/// Directory next to `roles` for wiped volumes. They get a unique name there and are deleted in the
/// background.
const WIPED: &str = ".going";

/// Reason why a configured disk of type MOUNT cannot be used, if any. `all` contains the disk.
///
/// A volume on such a disk is the whole file system, and everything in it is deleted with the volume. If the
/// disk is not mounted, this would be a directory of another file system. The disk itself is not accessed,
/// because it may not answer.
pub(crate) fn refusal_of_mount(
    work_dir: &Path,
    disk: &Resource,
    all: &Resources,
    mounts: &[MountEntry],
) -> Option<String> {
    let root_of = |disk: &Disk| root(work_dir, disk.source, &disk.info);
    let disk = disk.disk.as_ref().filter(|disk| disk.source == DiskSource::Mount)?;
    let root: PathBuf = root_of(disk)?.components().collect();

    if !mounts.iter().any(|mount| mount.path == root) {
        return Some(format!("{} is not a mount point; mount the disk first", root.display()));
    }

    let roots = all.iter().filter_map(|other| root_of(other.disk.as_ref()?));
    if roots.filter(|other| other.starts_with(&root)).count() > 1 {
        return Some(format!(
            "{} contains another declared disk, which would be deleted with a volume",
            root.display()
        ));
    }

    let target = fs::canonicalize(work_dir).unwrap_or_default();
    if work_dir.starts_with(&root) || target.starts_with(&root) {
        return Some(format!(
            "{} contains the work directory, which would be deleted with a volume",
            root.display()
        ));
    }
    None
}

/// Groups volumes by their disk, because each disk can be slow or not answer.
pub(crate) fn by_disk(work_dir: &Path, volumes: &Resources) -> Vec<Resources> {
    let root_of = |volume: &Resource| {
        let disk = volume.disk.as_ref()?;
        root(work_dir, disk.source, &disk.info)
    };
    let roots: BTreeSet<Option<PathBuf>> = volumes.iter().map(root_of).collect();
    roots.iter().map(|root| volumes.filter(|volume| root_of(volume) == *root)).collect()
}

/// Wipes volumes. Adds directories to `wiped` that the caller must pass to [`delete`], also after an error.
/// Blocking; only wiping a whole file system takes long.
pub(crate) fn wipe(work_dir: &Path, gone: &Resources, wiped: &mut Vec<PathBuf>) -> io::Result<()> {
    for volume in gone.iter() {
        let Some(path) = path(work_dir, volume) else { continue };
        let disk = volume.disk.as_ref().filter(|disk| disk.source != DiskSource::Mount);
        let moved = match disk.and_then(|disk| root(work_dir, disk.source, &disk.info)) {
            Some(root) => move_away(&path, &root.join(VOLUMES)),
            None => empty(&path).map(|()| None),
        };
        wiped.extend(moved.map_err(|source| failed(&path, &source))?);
    }
    Ok(())
}

/// Directories of wiped volumes that a previous agent process has not deleted, under the work directory and
/// the disks in `resources`.
pub(crate) fn undeleted(work_dir: &Path, resources: &[v1::Resource]) -> Vec<PathBuf> {
    let disks = resources.iter().filter_map(|resource| resource.disk.as_ref()?.source.as_ref());
    let roots = disks.filter_map(|source| Some(work_dir.join(source.path.as_ref()?.root.as_ref()?)));
    let roots: BTreeSet<PathBuf> = roots.chain([work_dir.to_owned()]).collect();
    let folders = roots.iter().map(|root| root.join(VOLUMES).join(WIPED));
    let entries = folders.filter_map(|folder| fs::read_dir(folder).ok()).flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}

/// Deletes directories in the background.
pub(crate) fn delete(folders: Vec<PathBuf>) {
    for path in folders {
        tokio::task::spawn_blocking(move || {
            if let Err(error) = without_files(|| delete_tree(&path)) {
                tracing::warn!(path = %path.display(), %error, "cannot delete a wiped volume; it still uses disk space");
            }
        });
    }
}

fn failed(path: &Path, source: &io::Error) -> io::Error {
    io::Error::new(source.kind(), format!("{}: {source}", path.display()))
}

/// Moves a volume from `roles/<role>/<id>` below `volumes` to the directory for wiped volumes.
///
/// The rename is atomic, so a crash cannot leave a part of the volume behind. The new name is unique, because
/// an older volume with the same name may still be in deletion.
fn move_away(path: &Path, volumes: &Path) -> io::Result<Option<PathBuf>> {
    if let Err(error) = path.symlink_metadata() {
        return if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }

    let wiped = volumes.join(WIPED);
    let target = wiped.join(uuid::Uuid::new_v4().to_string());
    if let Err(error) = fs::create_dir_all(&wiped).and_then(|()| fs::rename(path, &target)) {
        if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return Err(error);
        }
        // Both steps need free space, and this volume may have filled the disk. After a crash, the agent
        // wipes it again.
        delete_tree(path)?;
        return fs::File::open(path.parent().unwrap_or(volumes))?.sync_all().map(|()| None);
    }

    for folder in [Some(wiped.as_path()), path.parent()].into_iter().flatten() {
        fs::File::open(folder)?.sync_all()?;
    }
    Ok(Some(target))
}

/// Deletes the content of a directory. The root of a file system itself cannot be removed, so its last user
/// loses its access to it.
fn empty(root: &Path) -> io::Result<()> {
    if mesarch_containers::users::can_switch() {
        mesarch_containers::users::take_back(root, 0, 0o755)?;
    }

    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            delete_tree(&entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Reason why a task's volumes cannot be linked into its sandbox, if any.
pub(crate) fn refusal(resources: &[v1::Resource]) -> Option<String> {
    let path = resources.iter().filter_map(container_path).find(|path| !is_inside(Path::new(path)))?;
    Some(format!("not implemented: persistent volumes at '{path}', which is not inside the sandbox"))
}

/// Creates links to the volumes among `resources` in a sandbox, and gives the volumes to `owner`, except
/// those whose directories are `in_use`. Existing links to the same volumes stay. Blocking;
/// [`VolumeAccess::open_all`](crate::work_dir::volume_access::VolumeAccess::open_all) must have opened the
/// volumes.
pub(crate) fn link(
    work_dir: &Path,
    sandbox: &Path,
    resources: &[v1::Resource],
    (owner, is_of_team): (Option<&User>, bool),
    in_use: &[PathBuf],
) -> io::Result<()> {
    if resources.iter().all(|resource| container_path(resource).is_none()) {
        return Ok(());
    }
    without_files(|| link_all(work_dir, sandbox, resources, (owner, is_of_team), in_use))
}

fn link_all(
    work_dir: &Path,
    sandbox: &Path,
    resources: &[v1::Resource],
    (owner, is_of_team): (Option<&User>, bool),
    in_use: &[PathBuf],
) -> io::Result<()> {
    for resource in resources {
        let Some((inside, volume)) = locate(work_dir, resource)? else { continue };
        // A volume of root may change its owner: it is new, or its tasks keep their access anyway.
        let keeps_owner = in_use.contains(&volume) && volume.metadata()?.uid() != 0;
        // The link target must be absolute, because a relative work directory refers to the agent's current
        // directory.
        let volume = fs::canonicalize(volume)?;

        // Other users could otherwise read it. Once it has content, its tasks decide on the permissions.
        // Tasks outside of teams may share a volume as different users.
        let is_new =
            fs::read_dir(&volume)?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"));
        if (is_of_team || resource.shared.is_none()) && is_new {
            fs::set_permissions(
                &volume,
                std::os::unix::fs::PermissionsExt::from_mode(volume.metadata()?.mode() & !0o007),
            )?;
        }
        if !keeps_owner && let Some(owner) = owner {
            chown(&volume, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
        }

        let (directory, name) = open_parent(sandbox, inside)?;
        match readlinkat(&directory, name, Vec::new()) {
            Ok(target) if target.as_bytes() == volume.as_os_str().as_bytes() => continue,
            // The link belongs to an earlier task of the same executor.
            Ok(_) => unlinkat(&directory, name, AtFlags::empty())?,
            Err(_) => {}
        }
        symlinkat(&volume, &directory, name)?;
    }
    Ok(())
}

/// Opens the directory that contains `inside`, a path below the sandbox, and creates it if it is missing.
/// Also returns the last part of the path.
///
/// Links are not followed, because the tasks in the sandbox can create them.
fn open_parent<'path>(sandbox: &Path, inside: &'path Path) -> io::Result<(OwnedFd, &'path Path)> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory = open(sandbox, flags, Mode::empty())?;
    for part in inside.parent().into_iter().flat_map(Path::components) {
        match mkdirat(&directory, part.as_os_str(), Mode::from_raw_mode(0o755)) {
            Err(error) if error != Errno::EXIST => return Err(error.into()),
            _ => {}
        }
        directory = openat(&directory, part.as_os_str(), flags | OFlags::NOFOLLOW, Mode::empty())?;
    }
    Ok((directory, inside.file_name().map(Path::new).unwrap_or(inside)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesarch_mesos_api::json;
    use mesarch_proto::mesos::v1::resource::DiskInfo;
    use mesarch_types::{Role, parse_resources};
    use prost::Message;

    use super::*;

    fn volume(id: &str, role: &str) -> Resource {
        let below = parse_resources(&format!("disk({role},op):9"), &Role::any()).unwrap();
        let disk = Disk { persistence_id: Some(id.into()), ..Disk::default() };
        Resource { disk: Some(Arc::new(disk)), ..below.iter().next().unwrap().clone() }
    }

    fn all(list: &[Resource]) -> Resources {
        Resources::new(list.iter().cloned()).unwrap()
    }

    fn create(work_dir: &Path, volumes: &Resources) {
        let paths = volumes.iter().map(|volume| path(work_dir, volume).unwrap());
        for path in paths {
            fs::create_dir_all(path).unwrap();
        }
    }

    #[test]
    #[ignore = "system: needs root"]
    fn the_last_user_of_a_whole_disk_keeps_no_access() {
        let dir = tempfile::tempdir().unwrap();
        // Version 2, then the entries for the owner, the user 7, the group, the mask and all others.
        let entry = |tag: u32, user: u32| [tag | 7 << 16, user].map(u32::to_le_bytes).concat();
        let entries = [1, 2, 4, 16, 32].map(|tag| entry(tag, if tag == 2 { 7 } else { u32::MAX }));
        let list = [2_u32.to_le_bytes().to_vec(), entries.concat()].concat();
        let names = ["system.posix_acl_access", "system.posix_acl_default"];
        for name in names {
            rustix::fs::setxattr(dir.path(), name, &list, rustix::fs::XattrFlags::empty()).unwrap();
        }
        chown(dir.path(), Some(7), Some(7)).unwrap();
        empty(dir.path()).unwrap();
        let found = dir.path().metadata().unwrap();
        assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (0, 0, 0o755));
        for name in names {
            assert_eq!(rustix::fs::getxattr(dir.path(), name, &mut [0; 64]), Err(Errno::NODATA));
        }
    }

    #[test]
    #[ignore = "system: needs root"]
    fn a_volume_that_has_filled_its_disk_is_wiped() {
        use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
        let dir = tempfile::tempdir().unwrap();
        let volumes = all(&[volume("v", "eng")]);
        // The root and the four directories of the volume use all inodes.
        mount("mesarch-test", dir.path(), "tmpfs", MountFlags::empty(), c"nr_inodes=5").expect("needs root");
        create(dir.path(), &volumes);
        let has_space = || fs::create_dir(dir.path().join("new")).is_ok();
        let steps = (has_space(), wipe(dir.path(), &volumes, &mut Vec::new()).is_ok(), has_space());
        unmount(dir.path(), UnmountFlags::DETACH).unwrap();
        assert_eq!(steps, (false, true, true));
    }

    #[test]
    fn whole_disks_must_be_mounted_and_must_not_contain_other_data_of_the_agent() {
        let mounts =
            ["/", "/usr", "/mnt/my\\040disk"].map(|path| format!("/dev/a {path} ext4 rw 0 0\n")).concat();
        let mounts = mesarch_containers::mount_table::parse(&mounts);
        let dir = tempfile::tempdir().unwrap();
        let work_dir = dir.path().join("agent");
        std::os::unix::fs::symlink("/usr/lib", &work_dir).unwrap();
        let disk = |kind: &str, root: &str| {
            let source = serde_json::json!({ "type": kind.to_uppercase(), kind: { "root": root } });
            serde_json::json!({ "name": "disk", "type": "SCALAR", "scalar": { "value": 9 }, "disk": { "source": source } })
        };
        let refusal = |disks: &[serde_json::Value]| {
            let all =
                crate::resource_flag::parse(&serde_json::to_string(disks).unwrap(), &"*".into()).unwrap();
            all.iter().find_map(|disk| refusal_of_mount(&work_dir, disk, &all, &mounts))
        };
        let mounted = disk("mount", "/mnt/my disk/");
        assert_eq!(refusal(&[mounted.clone(), disk("path", "/mnt/other")]), None);
        assert!(refusal(&[disk("mount", "/mnt")]).unwrap().starts_with("/mnt is not a mount point"));
        for root in ["/", "/usr"] {
            assert!(refusal(&[disk("mount", root)]).unwrap().contains("contains the work directory"));
        }
        for other in [mounted.clone(), disk("path", "/mnt/my disk/a")] {
            assert!(refusal(&[mounted.clone(), other]).unwrap().contains("another declared disk"));
        }
    }

    #[test]
    fn volumes_have_the_same_paths_as_in_mesos() {
        let dir = Path::new("/agent");
        let check = |resource: Resource, expect: Option<&str>| {
            assert_eq!(path(dir, &resource).as_deref(), expect.map(Path::new));
        };
        check(volume("v1", "eng/web"), Some("/agent/volumes/roles/eng web/v1"));
        check(volume("..", "eng"), None);
        check(volume("a/b", "eng"), None);
        check(Resource { disk: None, ..volume("v1", "eng") }, None);
        let on = |kind: DiskSource, info: &str| {
            let info: DiskInfo = json::decode(info.as_bytes()).unwrap();
            let disk = Disk {
                info: info.encode_to_vec().into(),
                source: kind,
                persistence_id: Some("v1".into()),
                source_id: None,
            };
            Resource { disk: Some(Arc::new(disk)), ..volume("v1", "eng") }
        };
        let path = r#"{"source":{"type":"PATH","path":{"root":"/data"}}}"#;
        check(on(DiskSource::Path, path), Some("/data/volumes/roles/eng/v1"));
        let mount = r#"{"source":{"type":"MOUNT","mount":{"root":"disks/one"}}}"#;
        check(on(DiskSource::Mount, mount), Some("/agent/disks/one"));
    }

    #[test]
    fn the_longest_role_has_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = all(&[volume("v1", &"r".repeat(255))]);
        create(dir.path(), &volumes);
        wipe(dir.path(), &volumes, &mut Vec::new()).unwrap();
        assert_eq!(undeleted(dir.path(), &[]).len(), 1);
    }

    #[test]
    fn volumes_keep_their_data_until_they_are_destroyed() {
        let dir = tempfile::tempdir().unwrap();
        let kept = volume("kept", "eng");
        let gone = volume("gone", "eng");
        let at = |volume: &Resource| path(dir.path(), volume).unwrap();
        for volume in [&kept, &gone] {
            create(dir.path(), &all(std::slice::from_ref(volume)));
            fs::write(at(volume).join("file"), "text").unwrap();
        }
        for _ in 0..2 {
            wipe(dir.path(), &all(std::slice::from_ref(&gone)), &mut Vec::new()).unwrap();
            assert!(at(&kept).join("file").exists() && !at(&gone).exists());
        }
    }

    #[test]
    fn volumes_may_have_any_valid_id_as_name() {
        let dir = tempfile::tempdir().unwrap();
        let odd = volume(WIPED, "eng");
        let other = volume("v1", "eng");
        create(dir.path(), &all(&[odd.clone(), other.clone()]));
        let file = path(dir.path(), &odd).unwrap().join("file");
        fs::write(&file, "kept").unwrap();
        let mut wiped = Vec::new();
        wipe(dir.path(), &all(&[other]), &mut wiped).unwrap();
        assert!(file.exists());
        wipe(dir.path(), &all(&[odd]), &mut wiped).unwrap();
        assert!(!file.exists() && wiped.iter().all(|target| target.exists()));
        let left = undeleted(dir.path(), &[]);
        assert!(
            left.len() == 2 && left.contains(&wiped[0]),
            "the next start deletes what a dead agent did not"
        );
    }

    #[test]
    fn wiping_does_not_wait_for_an_older_volume_with_the_same_name() {
        let dir = tempfile::tempdir().unwrap();
        let volume = all(&[volume("v1", "eng")]);
        let at = path(dir.path(), volume.iter().next().unwrap()).unwrap();
        let mut wiped = Vec::new();
        for number in [1, 3] {
            create(dir.path(), &volume);
            fs::write(at.join(number.to_string()), "").unwrap();
            wipe(dir.path(), &volume, &mut wiped).unwrap();
            assert!(!at.exists());
        }
        let files = [wiped[0].join("1"), wiped[1].join("3")];
        assert!(files.iter().all(|file| file.exists()), "deleting is left to the background");
    }

    #[test]
    fn volumes_are_linked_into_sandboxes_and_nowhere_else() {
        let dir = tempfile::tempdir().unwrap();
        let v1 = volume("v1", "eng");
        let v2 = volume("v2", "eng");
        create(dir.path(), &all(&[v1, v2]));
        let sandbox = dir.path().join("sandbox");
        fs::create_dir(&sandbox).unwrap();
        let asked = |container_path: &str| -> Vec<v1::Resource> {
            let text = format!(
                r#"{{"name":"disk","type":"SCALAR","scalar":{{"value":9}},
                    "reservations":[{{"type":"DYNAMIC","role":"eng","principal":"op"}}],
                    "disk":{{"persistence":{{"id":"v1"}},
                            "volume":{{"container_path":"{container_path}","mode":"RW"}}}}}}"#
            );
            vec![json::decode(text.as_bytes()).unwrap()]
        };
        for inside in ["data", "data", "deep/er"] {
            assert_eq!(refusal(&asked(inside)), None);
            link(dir.path(), &sandbox, &asked(inside), (None, false), &[]).unwrap();
            fs::write(sandbox.join(inside).join("file"), inside).unwrap();
        }
        let volume = dir.path().join("volumes/roles/eng/v1/file");
        assert_eq!(fs::read_to_string(volume).unwrap(), "deep/er");
        for outside in ["/data", "../data", "data/../..", ""] {
            assert!(refusal(&asked(outside)).is_some(), "{outside}");
        }
        let mut newer = asked("data");
        newer[0].disk.as_mut().unwrap().persistence.as_mut().unwrap().id = "v2".into();
        link(dir.path(), &sandbox, &newer, (None, false), &[]).unwrap();
        assert!(!sandbox.join("data/file").exists(), "the newer task's volume is there");
        fs::write(sandbox.join("taken"), "").unwrap();
        assert!(link(dir.path(), &sandbox, &asked("taken"), (None, false), &[]).is_err());
        std::os::unix::fs::symlink(dir.path(), sandbox.join("away")).unwrap();
        assert!(
            link(dir.path(), &sandbox, &asked("away/data"), (None, false), &[]).is_err(),
            "a task has made this link"
        );
        assert!(!dir.path().join("data").exists());
    }

    #[test]
    fn a_shared_volume_of_a_team_is_closed_to_other_users() {
        let text = r#"{"name":"disk","type":"SCALAR","scalar":{"value":9},"shared":{},"reservations":[{"type":"DYNAMIC","role":"eng"}],
            "disk":{"persistence":{"id":"v"},"volume":{"container_path":"./data","mode":"RW"}}}"#;
        let shared = [json::decode(text.as_bytes()).unwrap()];
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volumes/roles/eng/v");
        fs::create_dir_all(&volume).unwrap();
        fs::set_permissions(&volume, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        fs::create_dir(locate(dir.path(), &shared[0]).unwrap().unwrap().1.join("lost+found")).unwrap();
        for (is_of_team, mode) in [(false, 0o755), (true, 0o750)] {
            link(dir.path(), dir.path(), &shared, (None, is_of_team), &[]).unwrap();
            assert_eq!(dir.path().join("data").metadata().unwrap().mode() & 0o777, mode);
        }
    }
}
