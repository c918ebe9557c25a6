//! Minimum free space on the disk of the work directory.

use std::path::Path;

use rustix::fs::StatVfs;

const MB: u64 = 1 << 20;
/// Free disk space, in megabytes, below which the agent refuses launches. An executor cannot start without files.
const FREE_DISK_MB_MIN: u64 = 16;
/// Minimum number of files that must still fit on the disk of the work directory for a launch.
const FREE_INODES_MIN: u64 = 100;

/// Reason why the disk of the work directory is too full for a launch, if any.
pub(crate) fn disk_shortage(disk: &StatVfs, work_dir: &Path) -> Option<String> {
    // Some file systems do not know their size.
    if disk.f_blocks == 0 {
        return None;
    }
    if disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN {
        let free = disk.f_favail;
        let work_dir = work_dir.display();
        return Some(format!(
            "the disk of the agent is full: {free} more files can be created at {work_dir}, and a launch needs {FREE_INODES_MIN}"
        ));
    }
    let free = disk.f_bavail.saturating_mul(disk.f_frsize) / MB;
    (free < FREE_DISK_MB_MIN).then(|| {
        let work_dir = work_dir.display();
        format!("the disk of the agent is full: {free} MB are free at {work_dir}, and a launch needs {FREE_DISK_MB_MIN} MB")
    })
}
