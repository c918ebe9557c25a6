//! Determines the end of a container from the answers of the daemon.

use std::{
    collections::HashMap,
    pin::pin,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bollard::{
    errors::Error,
    models::ContainerInspectResponse,
    query_parameters::{EventsOptionsBuilder, WaitContainerOptions},
};
use futures::StreamExt;
use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_proto::instructions::TaskKind;
use tokio::time::timeout;

use super::{DockerContainer, is_running, kernel_log};
use crate::Ending;

/// Maximum time for the daemon to report the exit status after the end of the first process. An instance of a
/// service is not replaced meanwhile.
const SERVICE_STATUS_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time for the daemon to report the exit status of any other task. That status is the task's result,
/// so the task waits for a daemon that restarts.
const RESULT_WITHIN: Duration = Duration::from_secs(60);
/// Timeout of the request for the cause of an exit. Without an answer, the exit status counts.
const CAUSE_WITHIN: Duration = Duration::from_secs(5);
/// Time after an OOM kill in which it counts as the cause of a failure.
const OOM_ENDS_WITHIN: Duration = Duration::from_secs(30);
const MB: u64 = 1_048_576;
/// Exit status of a container whose program has got SIGKILL.
const KILLED: CommandExit = CommandExit::Exited(137);

/// Values of [`Ending::circumstances`].
pub(super) const ENGINE_SILENT: &str =
    "while the Docker Engine of its agent was stopped or did not answer, so its exit status is unknown";
const ENGINE_STOPPED: &str = "because the Docker Engine of its agent was stopped";
const ENGINE_ABSENT: &str = "while the Docker Engine of its agent was not running";
const RESTARTED: &str = "because it was restarted in the Docker Engine";
const SIGNALLED: &str = "because it was stopped through the Docker Engine";

/// Returns the maximum time for the daemon to report the exit status after the end of the first process.
pub(super) fn status_within(kind: TaskKind) -> Duration {
    if kind == TaskKind::Service { SERVICE_STATUS_WITHIN } else { RESULT_WITHIN }
}

/// The end of a container.
#[derive(Clone, Copy, Debug)]
pub(super) enum ContainerEnd {
    /// The daemon has described the ended container, or does not have it any more.
    Reported(Ending),
    /// The program has ended in these circumstances, and has no exit status of its own. The agent must remove
    /// the container.
    Lost(&'static str),
}

impl From<ContainerEnd> for Ending {
    fn from(end: ContainerEnd) -> Self {
        match end {
            ContainerEnd::Reported(ending) => ending,
            ContainerEnd::Lost(circumstances) => {
                Self { circumstances: Some(circumstances), ..Self::default() }
            }
        }
    }
}

/// The result of a request that waits for the end of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitResult {
    Exited,
    /// The daemon has refused the request, usually because the container does not exist.
    Refused,
    /// The daemon has ended first. The container may still run.
    Interrupted,
}

impl DockerContainer {
    /// Waits for the end of the container or of the daemon.
    pub(super) async fn wait(&self) -> WaitResult {
        match self.docker.wait_container(&self.name, None::<WaitContainerOptions>).next().await {
            // A daemon that is shutting down may answer with an error.
            Some(Ok(status)) if status.error.is_none() => WaitResult::Exited,
            Some(Err(Error::DockerContainerWaitError { error, .. })) if error.is_empty() => {
                WaitResult::Exited
            }
            Some(Err(Error::DockerResponseServerError { .. })) => WaitResult::Refused,
            _ => WaitResult::Interrupted,
        }
    }

    /// Waits until the daemon reports the end of the container. `started` is its state after the start.
    pub(super) async fn ended(&self, started: &ContainerInspectResponse) -> ContainerEnd {
        let start_time = |inspected: &ContainerInspectResponse| inspected.state.as_ref()?.started_at.clone();
        loop {
            let result = self.wait().await;
            let inspected = match self.docker.inspect_container(&self.name, None).await {
                Ok(inspected) => Some(inspected),
                Err(Error::DockerResponseServerError { .. } | Error::RequestTimeoutError) => {
                    self.inspect().await
                }
                // A daemon that shuts down closes its socket, and then stops the containers. A program that
                // obeys with the status 0 has not finished its work.
                Err(_) if result == WaitResult::Exited => return ContainerEnd::Lost(ENGINE_STOPPED),
                Err(_) => self.inspect().await,
            };

            match &inspected {
                Some(inspected) if start_time(inspected) != start_time(started) => {
                    return ContainerEnd::Lost(RESTARTED);
                }
                Some(inspected) if is_running(inspected) => {}
                _ => {
                    let circumstances =
                        if result == WaitResult::Interrupted { Some(ENGINE_ABSENT) } else { None };
                    return ContainerEnd::Reported(Ending { circumstances, ..ending(inspected.as_ref()) });
                }
            }
        }
    }

    /// Drops the exit status 0 of an instance that was stopped. A stopped PostgreSQL, for example, exits with
    /// 0 although it has not completed any work.
    pub(super) async fn without_false_success(&self, end: ContainerEnd, kind: TaskKind) -> ContainerEnd {
        let ContainerEnd::Reported(ending) = end else { return end };
        if kind == TaskKind::Framework || ending.exit != Some(CommandExit::Exited(0)) {
            return end;
        }

        let cause = if kind == TaskKind::Service && ending.circumstances == Some(ENGINE_ABSENT) {
            // A restarted daemon has lost its `kill` events. A needless restart is better than a database
            // that stays down.
            ENGINE_ABSENT
        } else if self.was_signalled().await {
            SIGNALLED
        } else {
            return end;
        };
        ContainerEnd::Reported(Ending { exit: None, circumstances: Some(cause), ..ending })
    }

    /// Decides whether the memory limit has ended the container. `started` is its state after the start.
    pub(super) async fn with_oom_verdict(
        &self,
        ending: Ending,
        started: &ContainerInspectResponse,
    ) -> Ending {
        if ending.exceeded_memory_mb.is_none() {
            return with_missed_oom_kill(ending, started).await;
        }

        // Docker keeps its flag for the life of the container, even if a database has recovered days ago.
        // If the daemon was absent at the end, it has lost its events, so the flag alone decides.
        let since = SystemTime::now() - OOM_ENDS_WITHIN;
        if ending.circumstances.is_none() && self.has_event("oom", since).await == Some(false) {
            return Ending { exceeded_memory_mb: None, ..ending };
        }
        ending
    }

    /// Returns true if the daemon has sent the container a signal. The state of the container does not show
    /// that, only the events.
    async fn was_signalled(&self) -> bool {
        self.has_event("kill", UNIX_EPOCH + Duration::from_secs(1)).await == Some(true)
    }

    /// Returns whether the daemon has such an event of the container; `None` if it does not answer.
    async fn has_event(&self, event: &str, since: SystemTime) -> Option<bool> {
        // The event can be later than the end of the container. Without `until`, the stream would wait for
        // further events.
        let until = timestamp(SystemTime::now());
        let filters = HashMap::from([("container", vec![self.name.as_str()]), ("event", vec![event])]);
        let options =
            EventsOptionsBuilder::new().since(&timestamp(since)).until(&until).filters(&filters).build();

        let mut events = pin!(self.docker.events(Some(options)));
        match timeout(CAUSE_WITHIN, events.next()).await {
            Ok(Some(Ok(_))) => Some(true),
            Ok(None) => Some(false),
            Ok(Some(Err(_))) | Err(_) => None,
        }
    }
}

fn timestamp(time: SystemTime) -> String {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}.{:09}", elapsed.as_secs(), elapsed.subsec_nanos())
}

/// The exit status of a container. `inspected` is `None` if it does not exist any more.
fn ending(inspected: Option<&ContainerInspectResponse>) -> Ending {
    let state = inspected.and_then(|inspected| inspected.state.as_ref());
    let exit = state.and_then(|state| state.exit_code).and_then(|status| i32::try_from(status).ok());

    // Docker also sets `oom_killed` if the program has continued without the process that was killed.
    let was_oom_killed = exit != Some(0) && state.and_then(|state| state.oom_killed).unwrap_or(false);
    let exceeded_memory_mb = if was_oom_killed { inspected.and_then(memory_at_limit_mb) } else { None };

    Ending { exit: exit.map(CommandExit::Exited), exceeded_memory_mb, ..Ending::default() }
}

/// Adds an OOM kill that the daemon has missed, or has not reported in time. `started` is the state of the
/// container after its start.
async fn with_missed_oom_kill(ending: Ending, started: &ContainerInspectResponse) -> Ending {
    let may_be_killed = ending.exit == Some(KILLED) || ending.circumstances == Some(ENGINE_SILENT);
    if !may_be_killed {
        return ending;
    }
    let Some(id) = started.id.clone() else { return ending };

    let searched = tokio::task::spawn_blocking(move || kernel_log::has_oom_kill(&id)).await;
    match searched.unwrap_or_else(|panic| Err(panic.into())) {
        Ok(true) => Ending { exceeded_memory_mb: memory_at_limit_mb(started), ..ending },
        Ok(false) => ending,
        Err(error) => {
            tracing::info!(%error, "cannot search the kernel's log for an OOM kill");
            ending
        }
    }
}

/// The value of [`Ending::exceeded_memory_mb`] for a container that has reached its limit.
fn memory_at_limit_mb(inspected: &ContainerInspectResponse) -> Option<(u64, u64)> {
    let limit_mb = u64::try_from(inspected.host_config.as_ref()?.memory?).ok()? / MB;
    Some((limit_mb, limit_mb))
}
