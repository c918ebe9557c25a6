//! Refuses proposals before disk space, memory or file descriptors run out, so that a reserve remains for
//! Raft and the operator.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesarch_telemetry::host::Descriptors;
use mesarch_telemetry::names;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::blocking::run_blocking;
use crate::free_memory::free_memory;
use crate::options::Reserve;

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(1);

/// A monitored resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Free bytes on the file system of the data directory.
    Disk,
    /// Available memory in bytes.
    Memory,
    /// File descriptors.
    Descriptors,
}

/// A resource has reached its reserve.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what:?} is running out: {free} free, {reserve} kept in reserve")]
pub struct ResourceExhausted {
    /// The exhausted resource.
    pub what: Resource,
    /// Remaining amount, in bytes or file descriptors.
    pub free: u64,
    /// Configured reserve, in bytes or file descriptors.
    pub reserve: u64,
}

/// Part of a resource's reserve that a command may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReserveUse {
    /// Refuses the command as soon as the reserve is reached.
    #[default]
    None,
    /// Refuses the command when only the last quarter of the reserved disk space is left. For frequent
    /// commands that are repeated later.
    Most,
    /// Never refuses the command. For commands that the leader needs to operate, and for commands that free
    /// resources.
    All,
}

impl ResourceExhausted {
    /// Returns true if a command that may use this part of the reserve is refused.
    pub fn refuses(&self, reserve: ReserveUse) -> bool {
        match reserve {
            ReserveUse::None => true,
            ReserveUse::Most => self.what == Resource::Disk && self.free < self.reserve / 4,
            ReserveUse::All => false,
        }
    }
}

/// Checks the resources periodically until `stop`, and publishes the result.
pub(crate) async fn watch_resources(
    path: PathBuf,
    reserve: Reserve,
    full: watch::Sender<Option<ResourceExhausted>>,
    stop: CancellationToken,
) {
    metrics::gauge!(names::RAFT_FULL).set(0.0);
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let checked = {
            let path = path.clone();
            run_blocking(move || {
                mesarch_telemetry::metrics::record_disk(&path);
                shortage(&path, reserve)
            })
            .await
        };
        if let Ok(found) = checked {
            publish(&full, found);
        }
    }
}

/// Returns the first resource that has reached its reserve. Resources that cannot be measured are ignored.
/// Blocks.
pub(crate) fn shortage(path: &Path, reserve: Reserve) -> Option<ResourceExhausted> {
    let looks = [
        (Resource::Disk, free_disk(path), reserve.disk_bytes),
        (Resource::Memory, free_memory(), reserve.memory_bytes),
        (Resource::Descriptors, free_descriptors(), reserve.descriptors),
    ];
    looks.into_iter().find_map(|(what, free, reserve)| {
        let free = free.filter(|free| *free < reserve)?;
        Some(ResourceExhausted { what, free, reserve })
    })
}

fn publish(full: &watch::Sender<Option<ResourceExhausted>>, found: Option<ResourceExhausted>) {
    full.send_if_modified(|current| {
        let changed = current.as_ref().map(|full| full.what) != found.as_ref().map(|full| full.what);
        if changed {
            metrics::gauge!(names::RAFT_FULL).set(f64::from(u8::from(found.is_some())));
            match &found {
                Some(full) => tracing::error!(%full, "rejecting proposals"),
                None => tracing::info!("accepting proposals again"),
            }
        }
        *current = found;
        changed
    });
}

fn free_disk(path: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

fn free_descriptors() -> Option<u64> {
    Descriptors::read().map(|descriptors| descriptors.limit.saturating_sub(descriptors.open))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_has_its_own_reserve() {
        let none = Reserve { disk_bytes: 0, memory_bytes: 0, descriptors: 0 };
        let short = |reserve| shortage(Path::new("/"), reserve).map(|full| full.what);
        assert_eq!(short(none), None);
        assert_eq!(short(Reserve { disk_bytes: u64::MAX, ..none }), Some(Resource::Disk));
        assert_eq!(short(Reserve { memory_bytes: u64::MAX, ..none }), Some(Resource::Memory));
        assert_eq!(short(Reserve { descriptors: u64::MAX, ..none }), Some(Resource::Descriptors));
    }

    #[test]
    fn the_last_quarter_of_the_reserved_disk_space_is_for_the_most_important_commands() {
        let refuses = |what, free| {
            let full = ResourceExhausted { what, free, reserve: 100 };
            [ReserveUse::None, ReserveUse::Most, ReserveUse::All].map(|reserve| full.refuses(reserve))
        };
        assert_eq!(refuses(Resource::Disk, 25), [true, false, false]);
        assert_eq!(refuses(Resource::Disk, 24), [true, true, false]);
        assert_eq!(refuses(Resource::Memory, 24), [true, false, false]);
    }
}
