//! Measures the disk of the Docker Engine's data directory, which has images, containers and local volumes.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustix::fs::{StatVfs, statvfs};
use tokio::{task::spawn_blocking, time::timeout};

use super::{ANSWER_WITHIN, probe};

/// Returns the disk and the directory. Returns `None` if the agent cannot see the directory, as in a
/// container of its own.
///
/// # Errors
/// Returns an error if the daemon or the disk does not answer.
pub(super) async fn measure(socket: &Path) -> io::Result<Option<(StatVfs, PathBuf)>> {
    let settings = probe::settings(socket).await.map_err(io::Error::other)?;
    let Some(directory) = settings.and_then(|settings| settings.data_root) else { return Ok(None) };

    let measured = spawn_blocking(move || Some((statvfs(&directory).ok()?, directory)));
    Ok(timeout(ANSWER_WITHIN, measured).await??)
}

/// Returns the free part of the blocks or of the inodes, whichever is smaller, from 0 to 1.
pub(super) fn free_part(disk: &StatVfs) -> f64 {
    // Some file systems have no fixed number of blocks or inodes.
    let part = |free: u64, all: u64| if all == 0 { 1.0 } else { free as f64 / all as f64 };
    part(disk.f_bavail, disk.f_blocks).min(part(disk.f_favail, disk.f_files))
}
