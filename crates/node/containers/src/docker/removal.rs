//! Removes the containers of ended executors.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesarch_types::{ContainerId, backoff::ExponentialDelay};
use rustix::process::Signal;
use tokio::time::Instant;

use super::{
    DockerContainer, FIRST_PROCESS, PAUSE, PAUSE_MAX, RemovalResult, UNUSED, connect,
    container::signal_processes, name,
};
use crate::{
    Removal, RunContainers, RunEnd, Settings, cgroup::RunGroups, process::ProcessId, users::create_private,
};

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

    tokio::select! {
        _ = remove_once(run) => None,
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
pub(super) fn resume(settings: &Arc<Settings>, groups: Option<&RunGroups>) -> Vec<Removal> {
    let mut removals = Vec::new();
    for entry in fs::read_dir(records(settings)).into_iter().flatten().flatten() {
        let id = ContainerId::from(entry.file_name().to_string_lossy().into_owned());
        let group = groups.map(|groups| groups.of(&id));
        removals.push(remove_recorded(RunContainers { settings: settings.clone(), id, group }));
    }
    removals
}

/// Directory with an empty file for each ended run whose container is not removed yet.
fn records(settings: &Settings) -> PathBuf {
    settings.work_dir.join("meta").join("containers")
}

/// Records a removal for later agent processes, and returns it.
async fn record(run: &RunContainers) -> Removal {
    let container = name(run);
    let file = records(&run.settings).join(run.id.as_str());
    let recorded = tokio::task::spawn_blocking(move || create_synced(&file)).await;
    if let Err(error) = recorded.map_err(io::Error::other).flatten() {
        tracing::warn!(%container, %error, "cannot record a Docker container that must be removed");
    }
    remove_recorded(run.clone())
}

/// Removes a container, and then its record.
fn remove_recorded(run: RunContainers) -> Removal {
    let record = records(&run.settings).join(run.id.as_str());
    Box::pin(async move {
        if remove_unused(&run).await {
            // If this fails, the next agent process finds that the container does not exist.
            let _ = fs::remove_file(record);
        }
    })
}

/// Removes a container with its anonymous volumes, and ends it if it is running. If the container does not
/// exist, waits whether the daemon is still creating it. Returns false if the daemon cannot remove the ended
/// container.
async fn remove_unused(run: &RunContainers) -> bool {
    let began = Instant::now();
    let mut pauses = ExponentialDelay::new(PAUSE, PAUSE_MAX);
    loop {
        match remove_once(run).await {
            RemovalResult::Missing if began.elapsed() < CREATED_WITHIN => {}
            removal => return removal != RemovalResult::Failed,
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}

/// Waits until the daemon has answered a request to remove the container.
async fn remove_once(run: &RunContainers) -> RemovalResult {
    let name = name(run);
    let mut pauses = ExponentialDelay::new(PAUSE, PAUSE_MAX);
    let docker = loop {
        match connect(&run.settings.docker_socket) {
            Ok(docker) => break docker,
            // The daemon may not have started yet, and the container may still be running.
            Err(error) => {
                tracing::warn!(container = %name, %error, "cannot remove a Docker container; trying again")
            }
        }
        tokio::time::sleep(pauses.next_delay()).await;
    };
    let result = DockerContainer { docker, name }.remove().await;

    // The daemon continues a start after the end of the executor. It then creates the run's control group
    // again, as the parent of the container's group, and never removes it. The answer shows that no start is
    // in progress any more.
    run.remove_group().await;
    result
}

/// Creates an empty file that survives a crash of the machine.
fn create_synced(path: &Path) -> io::Result<()> {
    let Some(folder) = path.parent() else { return Ok(()) };
    fs::create_dir_all(folder)?;
    create_private(path)?.sync_all()?;
    fs::File::open(folder)?.sync_all()
}
