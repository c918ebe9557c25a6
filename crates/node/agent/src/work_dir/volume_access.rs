//! Opens persistent volumes whose file systems may not answer, such as NFS without its server.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesarch_containers::volume_paths;
use mesarch_proto::mesos::v1::Resource;
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use crate::work_dir::disk_thread::without_files;

/// Maximum time for the file system of a volume to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

type VolumeLock = Arc<tokio::sync::Mutex<()>>;

/// Controls the access to the volumes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeAccess {
    /// Locks of the volumes that are being opened.
    ///
    /// Work on a file system that does not answer blocks its thread for good. Each volume therefore has at
    /// most one such thread.
    locks: Arc<Mutex<BTreeMap<PathBuf, VolumeLock>>>,
    /// Paths of destroyed volumes whose content may still exist.
    wiping: Arc<watch::Sender<BTreeSet<PathBuf>>>,
}

impl VolumeAccess {
    /// Replaces the paths of the volumes that are being wiped.
    pub(crate) fn set_wiping(&self, paths: BTreeSet<PathBuf>) {
        self.wiping.send_replace(paths);
    }

    /// Creates the persistent volumes among `resources` that are missing, and checks that the file systems of
    /// all answer.
    ///
    /// While a destroyed volume in the same place is being wiped, the function waits without a limit.
    pub(crate) async fn open_all(&self, work_dir: &Path, resources: &[Resource]) -> io::Result<()> {
        for resource in resources {
            let Some((_, volume)) = volume_paths::locate(work_dir, resource)? else { continue };
            // Fails only if the sender does not exist any more, and `self` has it.
            let _ = self.wiping.subscribe().wait_for(|wiping| !wiping.contains(&volume)).await;
            self.create(volume).await?;
        }
        Ok(())
    }

    /// Creates the directory of a volume, if it is missing.
    pub(crate) async fn create(&self, volume: PathBuf) -> io::Result<()> {
        self.run(volume, |volume| fs::create_dir_all(volume)).await
    }

    /// Runs blocking work on a volume, and returns an error if its file system does not answer.
    async fn run(&self, volume: PathBuf, work: fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(volume.clone()).or_default().clone()
        };

        let shown = volume.display().to_string();
        let done = async {
            let guard = lock.lock_owned().await;
            let work = move || {
                let _guard = guard;
                without_files(|| work(&volume))
            };
            tokio::task::spawn_blocking(work).await.map_err(io::Error::other).flatten()
        };

        let waited = ANSWER_WITHIN.as_secs();
        let timed_out = |_| {
            let message =
                format!("the file system of the volume {shown} has not answered for {waited} seconds");
            io::Error::new(io::ErrorKind::TimedOut, message)
        };
        timeout(ANSWER_WITHIN, done).await.map_err(timed_out).flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_task_gets_its_volume_only_after_the_wiping_of_an_earlier_one() {
        let text = r#"{"name":"disk","type":"SCALAR","scalar":{"value":9},"reservations":[{"type":"DYNAMIC","role":"eng"}],
            "disk":{"persistence":{"id":"v"},"volume":{"container_path":"data","mode":"RW"}}}"#;
        let resources = [mesarch_mesos_api::json::decode(text.as_bytes()).unwrap()];
        let work_dir = tempfile::tempdir().unwrap();
        let volume = work_dir.path().join("volumes/roles/eng/v");
        let access = VolumeAccess::default();

        access.set_wiping([volume.clone()].into());
        let mut opening = pin!(access.open_all(work_dir.path(), &resources));
        assert!(opening.as_mut().now_or_never().is_none());
        assert!(access.locks.lock().is_empty(), "the creation has begun");

        access.set_wiping(BTreeSet::new());
        opening.await.unwrap();
        assert!(volume.is_dir());
    }
}
