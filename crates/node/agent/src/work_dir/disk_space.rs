//! Minimum free space on the disks of the work directory and of the Docker Engine.

use std::path::Path;

use rustix::fs::StatVfs;

const MB: u64 = 1 << 20;
/// Free disk space, in megabytes, below which the agent refuses launches. An executor cannot start without
/// files.
const FREE_DISK_MB_MIN: u64 = 16;
/// Minimum number of files that must still fit on the disk of the work directory for a launch.
const FREE_INODES_MIN: u64 = 100;

/// Reason why the disk with this directory is too full for a launch, if any.
pub(crate) fn disk_shortage(disk: &StatVfs, directory: &Path) -> Option<String> {
    // Some file systems do not know their size.
    if disk.f_blocks == 0 {
        return None;
    }
    if disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN {
        let free = disk.f_favail;
        let directory = directory.display();
        return Some(format!(
            "the disk of the agent is full: {free} more files can be created at {directory}, and a launch needs {FREE_INODES_MIN}"
        ));
    }

    let free = disk.f_bavail.saturating_mul(disk.f_frsize) / MB;
    if free >= FREE_DISK_MB_MIN {
        return None;
    }
    let directory = directory.display();
    Some(format!(
        "the disk of the agent is full: {free} MB are free at {directory}, and a launch needs {FREE_DISK_MB_MIN} MB"
    ))
}
