//! Removes the containers of ended executors.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use mesarch_types::backoff::ExponentialDelay;
use rustix::process::Signal;
use tokio::time::Instant;

use super::{
    DockerContainer, FIRST_PROCESS, PAUSE, PAUSE_MAX, RemovalResult, UNUSED, connect,
    container::signal_processes, name,
};
use crate::{Removal, RunContainers, RunEnd, Settings, process::ProcessId, users::create_private};

/// Maximum time for the daemon to create a container although nobody waits for it any more.
const CREATED_WITHIN: Duration = Duration::from_secs(10 * 60);

/// Removes the container of a run. Waits for the daemon only if the container may be running, because the
/// daemon may start much later than the agent, or be slow.
pub(super) async fn remove(run: &RunContainers, end: RunEnd) -> Option<Removal> {
    if end == RunEnd::Copied {
        return None;
    }
    if end == RunEnd::Rebooted || run.meta().join(UNUSED).exists() {
        return Some(record(run).await);
    }
    if end == RunEnd::Clean {
        return None;
    }

    let name = name(run);
    tokio::select! {
        _ = remove_once(&run.settings.docker_socket, &name) => None,
        () = kill_without_daemon(run) => Some(record(run).await),
    }
}

/// Kills the container of a run if the daemon has not removed it within a moment, and waits for its end.
/// Never returns if this machine does not run the container.
async fn kill_without_daemon(run: &RunContainers) {
    tokio::time::sleep(PAUSE).await;
    let file = run.meta().join(FIRST_PROCESS);
    let killed = tokio::task::spawn_blocking(move || {
        let first = ProcessId::from_file(&file)?;
        signal_processes(&first, Signal::KILL);
        Some(first)
    });

    match killed.await {
        Ok(Some(first)) => first.ended_at_last().await,
        _ => std::future::pending().await,
    }
}

/// The removals that earlier agent processes have recorded.
pub(super) fn resume(settings: &Settings) -> Vec<Removal> {
    let entries = fs::read_dir(records(settings)).into_iter().flatten().flatten();
    entries.map(|entry| remove_recorded(settings, entry.file_name().to_string_lossy().into())).collect()
}

/// Directory with an empty file for each container of an ended run that is not removed yet.
fn records(settings: &Settings) -> PathBuf {
    settings.work_dir.join("meta").join("containers")
}

/// Records a removal for later agent processes, and returns it.
async fn record(run: &RunContainers) -> Removal {
    let container = name(run);
    let file = records(&run.settings).join(&container);
    let recorded = tokio::task::spawn_blocking(move || create_synced(&file)).await;
    if let Err(error) = recorded.map_err(io::Error::other).flatten() {
        tracing::warn!(%container, %error, "cannot record a Docker container that must be removed");
    }
    remove_recorded(&run.settings, container)
}

/// Removes a container, and then its record.
fn remove_recorded(settings: &Settings, container: String) -> Removal {
    let socket = settings.docker_socket.clone();
    let record = records(settings).join(&container);
    Box::pin(async move {
        if remove_unused(&socket, &container).await {
            // If this fails, the next agent process finds that the container does not exist.
            let _ = fs::remove_file(record);
        }
    })
}

/// Removes a container with its anonymous volumes, and ends it if it is running. If the container does not
/// exist, waits whether the daemon is still creating it. Returns false if the daemon cannot remove the ended
/// container.
async fn remove_unused(socket: &Path, name: &str) -> bool {
    let began = Instant::now();
    let mut pauses = ExponentialDelay::new(PAUSE, PAUSE_MAX);
    loop {
        match remove_once(socket, name).await {
            RemovalResult::Missing if began.elapsed() < CREATED_WITHIN => {}
            removal => return removal != RemovalResult::Failed,
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}

async fn remove_once(socket: &Path, name: &str) -> RemovalResult {
    let mut pauses = ExponentialDelay::new(PAUSE, PAUSE_MAX);
    let docker = loop {
        match connect(socket) {
            Ok(docker) => break docker,
            // The daemon may not have started yet, and the container may still be running.
            Err(error) => {
                tracing::warn!(container = %name, %error, "cannot remove a Docker container; trying again")
            }
        }
        tokio::time::sleep(pauses.next_delay()).await;
    };
    DockerContainer { docker, name: name.to_owned() }.remove().await
}

/// Creates an empty file that survives a crash of the machine.
fn create_synced(path: &Path) -> io::Result<()> {
    let Some(folder) = path.parent() else { return Ok(()) };
    fs::create_dir_all(folder)?;
    create_private(path)?.sync_all()?;
    fs::File::open(folder)?.sync_all()
}
