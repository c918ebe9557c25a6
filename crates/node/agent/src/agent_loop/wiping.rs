//! Creation and wiping of persistent volumes in the background. A volume whose file system does not answer
//! delays only tasks that use a volume in the same place.

use std::{fs::File, io, path::PathBuf, sync::Arc, time::Duration};

use mesarch_agent_core::Input;
use mesarch_containers::volume_paths;
use mesarch_types::{Resource, Resources};
use tokio::time::{sleep, timeout};

use super::AgentLoop;
use crate::{
    model::requests::Request,
    work_dir::{checkpoint::Checkpoint, disk_thread::without_files, volumes},
};

/// Pause after a failed attempt to wipe volumes.
const FAILED_PAUSE: Duration = Duration::from_secs(10);
/// Interval of the warnings while volumes are being wiped.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

impl AgentLoop {
    /// Starts to create the volumes in `made` and to wipe those in `gone`.
    pub(super) fn align_volumes(&self, made: &Resources, gone: &Resources) {
        let path = |volume: &Resource| volume_paths::path(&self.startup_info.work_dir, volume);
        let volumes = self.containerizer.volumes().clone();
        // This also includes volumes from earlier calls.
        volumes.set_wiping(self.core.durable().resources.gone.iter().filter_map(path).collect());

        let mut paths = Vec::new();
        for volume in made.iter().filter(|resource| resource.is_persistent()) {
            match path(volume) {
                Some(path) => paths.push(path),
                None => tracing::error!(%volume, "the volume has no valid path on this agent"),
            }
        }

        // A task that needs a volume earlier creates it itself.
        self.tasks.spawn("creation of volumes", async move {
            for path in paths {
                if let Err(error) = volumes.create(path).await {
                    tracing::error!(%error, "cannot create a persistent volume; its tasks cannot start");
                }
            }
        });

        for gone in volumes::by_disk(&self.startup_info.work_dir, gone) {
            self.wipe(gone);
        }
    }

    /// Wipes volumes in the background. If a volume is a whole file system, all its files must be deleted,
    /// which may take long.
    fn wipe(&self, gone: Resources) {
        let work_dir = self.startup_info.work_dir.clone();
        let requests = self.request_sender.clone();
        // The job may outlive this agent. Until the job or the process ends, no other agent may use the work
        // directory.
        let lock = self.checkpoint.as_ref().map(Checkpoint::lock);
        self.tasks.spawn("wiping of volumes", async move {
            while let Err(error) = wipe(work_dir.clone(), gone.clone(), lock.clone()).await {
                tracing::error!(%error, "cannot wipe a persistent volume; trying again");
                sleep(FAILED_PAUSE).await;
            }
            // Fails only if the main loop has ended. The next agent process then wipes the volumes again.
            let _ = requests.send(Request::Input(Input::VolumesWiped(gone))).await;
        });
    }
}

async fn wipe(work_dir: PathBuf, gone: Resources, lock: Option<Arc<File>>) -> io::Result<()> {
    let shown = gone.clone();
    let mut job = tokio::task::spawn_blocking(move || {
        let _lock = lock;
        let mut wiped = Vec::new();
        let result = without_files(|| volumes::wipe(&work_dir, &gone, &mut wiped));
        volumes::delete(wiped);
        result
    });

    loop {
        match timeout(WARN_INTERVAL, &mut job).await {
            Ok(done) => return done.map_err(io::Error::other).flatten(),
            Err(_) => tracing::warn!(
                volumes = %shown,
                "still wiping persistent volumes; tasks with new volumes in the same place wait"
            ),
        }
    }
}
