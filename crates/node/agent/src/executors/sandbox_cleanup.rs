//! Deletes the sandboxes of ended executors: after some time, and earlier if the disk fills up.
//!
//! The rule is that of Mesos. The maximum age is `delay × (1 − headroom − used part of the disk)`. On an
//! empty disk, a sandbox is therefore kept a little shorter than `delay`; on a disk that is full except for
//! the headroom, all of them are deleted at once. If that does not free the headroom, cached files and
//! obsolete images are deleted, too. The images that stacks need go only when space runs out.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use mesarch_containers::{
    ImageCollection, Settings, clear_fetch_caches, collect_images, files::delete_tree, image_names,
    prune_obsolete_images,
};
use rustix::fs::{StatVfs, statvfs};
use tokio::{sync::mpsc, task::spawn_blocking};

use crate::{
    executors::{containerizer::Containerizer, obsolete_images::ObsoleteImages},
    model::requests::Request,
    work_dir::disk_space::disk_shortage,
};

/// Free space, in bytes, above which no disk counts as [full](is_full).
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Settings for the deletion of sandboxes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CleanupSettings {
    /// Time that a sandbox is kept after its last change, on an empty disk.
    pub(crate) delay: Duration,
    /// Part of the disk that should stay free, from 0 to 1.
    pub(crate) headroom: f64,
    /// Time between two looks at the disk.
    pub(crate) interval: Duration,
}

/// A sandbox directory.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sandbox {
    path: PathBuf,
    changed: SystemTime,
}

/// Deletes old sandboxes until the task is aborted. The first time is now, because the agent may have stopped
/// on a full disk.
pub(crate) async fn clean_up(
    work_dir: PathBuf,
    settings: CleanupSettings,
    runs: Containerizer,
    images: ObsoleteImages,
    requests: mpsc::Sender<Request>,
) {
    loop {
        if let Err(error) = clean_once(work_dir.clone(), settings, runs.clone(), &images).await {
            tracing::warn!(%error, "cannot delete old sandboxes and caches");
        }
        // Fails only if the main loop has ended.
        let _ = requests.send(Request::SandboxesDeleted).await;
        tokio::time::sleep(settings.interval).await;
    }
}

/// Deletes old images until the task is aborted. This is a task of its own, because a container engine can
/// hang.
pub(crate) async fn clean_up_images(settings: CleanupSettings, images: ObsoleteImages) {
    loop {
        let collection =
            ImageCollection { obsolete: images.find().await, headroom: settings.headroom, is_full };
        if let Err(error) = collect_images(&images.settings, &collection).await {
            tracing::warn!(%error, "cannot delete old images");
        }
        tokio::time::sleep(settings.interval).await;
    }
}

async fn clean_once(
    work_dir: PathBuf,
    settings: CleanupSettings,
    runs: Containerizer,
    images: &ObsoleteImages,
) -> io::Result<()> {
    let lacks_headroom = spawn_blocking(move || {
        delete_old_sandboxes(&work_dir, &settings, &runs)?;
        free_caches(&work_dir, settings.headroom)
    });
    if !lacks_headroom.await?? {
        return Ok(());
    }

    let obsolete = images.find().await;
    let containers = images.settings.clone();
    match spawn_blocking(move || free_images(&containers, &obsolete)).await? {
        // A container is being started. The next round tries again.
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
        freed => freed,
    }
}

fn delete_old_sandboxes(work_dir: &Path, settings: &CleanupSettings, runs: &Containerizer) -> io::Result<()> {
    mesarch_telemetry::metrics::record_disk(work_dir);
    let used = used_part(&statvfs(work_dir)?, work_dir);
    let age_max = age_max(settings, used);

    let mut deleted = 0_u32;
    let now = SystemTime::now();
    for sandbox in sandboxes(work_dir) {
        let is_old = |changed| now.duration_since(changed).unwrap_or_default() >= age_max;
        let container = sandbox.path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        // A run is known before its directory exists, so this cannot hit one that is just starting.
        if !is_old(sandbox.changed) || runs.is_running(&container.into()) {
            continue;
        }
        // The run may have ended just now, and its time begins only then.
        if !sandbox.path.metadata().and_then(|facts| facts.modified()).is_ok_and(is_old) {
            continue;
        }

        if let Err(error) = delete_tree(&sandbox.path) {
            tracing::warn!(path = %sandbox.path.display(), %error, "cannot delete an old sandbox");
            continue;
        }
        remove_empty_parents(&sandbox.path, work_dir);
        deleted += 1;
    }

    if deleted > 0 {
        let percent = (used * 100.0).round();
        tracing::info!(deleted, disk_used_percent = percent, "deleted the sandboxes of ended executors");
    }
    Ok(())
}

/// Deletes fetched files if the headroom is not free. An agent with a full disk gets no tasks, so nothing
/// else would replace these files. Returns true if the headroom is still not free.
fn free_caches(work_dir: &Path, headroom: f64) -> io::Result<bool> {
    let lacks_headroom = || io::Result::Ok(used_part(&statvfs(work_dir)?, work_dir) >= 1.0 - headroom);
    if lacks_headroom()? {
        clear_fetch_caches(work_dir);
    }
    lacks_headroom()
}

/// Deletes the obsolete images in the work directory, and all unused ones if the disk stays full.
fn free_images(settings: &Settings, obsolete: &BTreeSet<String>) -> io::Result<()> {
    let pruned = prune_obsolete_images(settings, obsolete);
    if is_full(&statvfs(&settings.work_dir)?, &settings.work_dir) {
        return prune_obsolete_images(settings, &image_names(settings).into_iter().collect());
    }
    pruned
}

/// Returns true if space runs out. The last percent of a disk lets databases write until the next round.
fn is_full(disk: &StatVfs, directory: &Path) -> bool {
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let reserve = (bytes(disk.f_blocks) / 100).min(RESERVE_BYTES_MAX);
    bytes(disk.f_bavail) < reserve || disk_shortage(disk, directory).is_some()
}

/// The used part of the blocks or of the inodes, whichever is larger. A disk on which no task can start
/// counts as full.
fn used_part(disk: &StatVfs, work_dir: &Path) -> f64 {
    // Some file systems have no fixed number of blocks or inodes.
    let part = |free: u64, all: u64| all.saturating_sub(free) as f64 / all.max(1) as f64;
    match disk_shortage(disk, work_dir) {
        Some(_) => 1.0,
        None => part(disk.f_bavail, disk.f_blocks).max(part(disk.f_favail, disk.f_files)),
    }
}

/// The maximum age of a sandbox when this part of the disk is used.
fn age_max(settings: &CleanupSettings, used: f64) -> Duration {
    settings.delay.mul_f64((1.0 - settings.headroom - used).clamp(0.0, 1.0))
}

/// All sandboxes in `slaves/AGENT/frameworks/FRAMEWORK/executors/EXECUTOR/runs`, including those of earlier
/// agent ids.
fn sandboxes(work_dir: &Path) -> Vec<Sandbox> {
    let mut level = vec![work_dir.join("slaves")];
    for below in ["frameworks", "executors", "runs"] {
        level = level.iter().flat_map(|dir| directories(dir)).map(|dir| dir.path.join(below)).collect();
    }
    level.iter().flat_map(|dir| directories(dir)).collect()
}

fn directories(path: &Path) -> Vec<Sandbox> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let dated = |entry: fs::DirEntry| {
        let changed = entry.metadata().and_then(|facts| facts.modified()).ok()?;
        Some(Sandbox { path: entry.path(), changed })
    };
    entries.filter_map(dated).collect()
}

/// Removes the directories above a deleted sandbox that contain nothing else.
fn remove_empty_parents(sandbox: &Path, work_dir: &Path) {
    let Some(runs) = sandbox.parent() else { return };
    let latest = runs.join("latest");
    if !latest.exists() {
        // It pointed at the deleted sandbox.
        let _ = fs::remove_file(latest);
    }

    // Fails at the first directory that is not empty.
    let parents = sandbox.ancestors().skip(1).take_while(|path| *path != work_dir);
    for parent in parents {
        if fs::remove_dir(parent).is_err() {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandboxes_are_kept_for_a_shorter_time_on_a_full_disk() {
        let week = Duration::from_secs(7 * 86_400);
        let settings = CleanupSettings { delay: week, headroom: 0.1, interval: Duration::ZERO };
        for (used, expect) in [(0.0, 0.9), (0.5, 0.4), (0.9, 0.0), (1.0, 0.0)] {
            let days = age_max(&settings, used).as_secs_f64() / 86_400.0;
            assert!((days - 7.0 * expect).abs() < 1e-6, "{used}: {days} days");
        }
    }

    #[test]
    fn space_runs_out_before_writes_fail() {
        for (f_blocks, least_free) in [(200, 16), (50_000, 500), (4_000_000, 1024)] {
            for f_bavail in [least_free - 1, least_free] {
                let disk =
                    StatVfs { f_frsize: 1 << 20, f_blocks, f_bavail, f_files: 0, ..statvfs("/").unwrap() };
                assert_eq!(is_full(&disk, Path::new("/")), f_bavail < least_free, "{f_bavail} of {f_blocks}");
            }
        }
    }

    #[test]
    fn used_inodes_count_like_used_blocks() {
        for (f_favail, f_files, used) in [(0, 0, 0.5), (1000, 1000, 0.5), (250, 1000, 0.75), (50, 100, 1.0)] {
            let disk =
                StatVfs { f_bavail: 1 << 20, f_blocks: 2 << 20, f_favail, f_files, ..statvfs("/").unwrap() };
            assert_eq!(used_part(&disk, Path::new("/")), used);
        }
    }

    #[test]
    fn empty_directories_are_removed_with_the_last_sandbox() {
        let dir = tempfile::tempdir().unwrap();
        let runs = dir.path().join("slaves/S1/frameworks/F/executors/e/runs");
        let other = dir.path().join("slaves/S1/frameworks/G/executors/e/runs/c3");
        for container in ["c1", "c2"] {
            fs::create_dir_all(runs.join(container)).unwrap();
        }
        fs::create_dir_all(&other).unwrap();
        std::os::unix::fs::symlink("c2", runs.join("latest")).unwrap();
        let found: Vec<_> = sandboxes(dir.path()).into_iter().map(|found| found.path).collect();
        assert_eq!(found.len(), 3);
        for container in ["c1", "c2"] {
            assert!(runs.exists());
            fs::remove_dir_all(runs.join(container)).unwrap();
            remove_empty_parents(&runs.join(container), dir.path());
        }
        assert!(!dir.path().join("slaves/S1/frameworks/F").exists() && other.exists());
    }
}
