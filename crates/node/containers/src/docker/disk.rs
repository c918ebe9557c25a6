//! Measures the disk of the Docker Engine's data directory, which has images, containers and local volumes.

use std::{io, path::Path};

use rustix::fs::{StatVfs, statvfs};
use tokio::{task::spawn_blocking, time::timeout};

use super::{ANSWER_WITHIN, probe};

/// Returns the free part of the blocks or of the inodes, whichever is smaller, from 0 to 1. Returns `None` if
/// the agent cannot see the directory, as in a container of its own.
///
/// # Errors
/// Returns an error if the daemon or the disk does not answer.
pub(super) async fn free_part(socket: &Path) -> io::Result<Option<f64>> {
    let settings = probe::settings(socket).await.map_err(io::Error::other)?;
    let Some(directory) = settings.and_then(|settings| settings.data_root) else { return Ok(None) };

    let disk = timeout(ANSWER_WITHIN, spawn_blocking(move || statvfs(directory))).await??;
    Ok(disk.ok().as_ref().map(free_part_of))
}

fn free_part_of(disk: &StatVfs) -> f64 {
    // Some file systems have no fixed number of blocks or inodes.
    let part = |free: u64, all: u64| if all == 0 { 1.0 } else { free as f64 / all as f64 };
    part(disk.f_bavail, disk.f_blocks).min(part(disk.f_favail, disk.f_files))
}
