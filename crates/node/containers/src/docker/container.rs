//! A container from its creation to its removal.

use bollard::{
    Docker,
    errors::Error,
    models::{ContainerCreateBody, ContainerInspectResponse},
    query_parameters::{
        CreateContainerOptionsBuilder, KillContainerOptionsBuilder, RemoveContainerOptionsBuilder,
        WaitContainerOptions,
    },
};
use futures::{FutureExt, StreamExt};
use mesarch_types::backoff::ExponentialDelay;
use rustix::process::{Pid, Signal, test_kill_process};
use tokio::{sync::mpsc, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    ANSWER_WITHIN, PAUSE, PAUSE_MAX, describe, ending, facts, is_missing, is_running, output::Attached,
    parse_signal,
};
use crate::{
    Ending,
    cgroup::{Cgroup, DOCKER_SLICE},
    init_shell::InitShell,
    output::OutputFile,
    process::{ProcessId, ProcessState, TaskProcesses, handles, send, signal_tree},
};

/// Number of further attempts to remove a container that has ended. Then the end of its task is reported anyway.
const REMOVE_TRIES: u32 = 10;
/// Signal that asks a container to end, if its image names no other one.
const STOP_SIGNAL: &str = "SIGTERM";

/// A container, which may not exist.
pub(super) struct DockerContainer {
    pub(super) docker: Docker,
    pub(super) name: String,
}

impl DockerContainer {
    /// Creates the container. Returns its output.
    pub(super) async fn create(&self, mut request: ContainerCreateBody) -> Result<Attached, Error> {
        let options = CreateContainerOptionsBuilder::new().name(&self.name).build();
        let created = self.docker.create_container(Some(options.clone()), request.clone()).await;
        let is_slice_wanted = matches!(
            &created,
            Err(Error::DockerResponseServerError { message, .. }) if message.contains("cgroup-parent")
        );
        if is_slice_wanted {
            // This daemon lets systemd create the control groups.
            request.host_config.get_or_insert_default().cgroup_parent = Some(DOCKER_SLICE.to_owned());
            self.docker.create_container(Some(options), request).await?;
        } else {
            created?;
        }
        self.attach().await
    }

    /// Starts the created container. Returns its state.
    pub(super) async fn start(&self) -> Result<ContainerInspectResponse, Error> {
        self.docker.start_container(&self.name, None).await?;
        let found = self.docker.inspect_container(&self.name, None).await?;
        let host = found.host_config.as_ref();
        let shares = host.and_then(|host| host.cgroup_parent.as_deref().zip(host.cpu_shares));
        if let Some((DOCKER_SLICE, shares)) = shares
            && let Some(group) = facts(&found).pid.and_then(Cgroup::of_process)
            && let Err(error) = group.set_docker_shares(shares)
        {
            tracing::warn!(container = %self.name, %error, "cannot set the part of a container in the CPU time");
        }
        Ok(found)
    }

    /// Copies the output of a started container, and passes on signals, until the container has ended. Returns `None` if the
    /// container was killed and the daemon does not answer.
    pub(super) async fn finish(
        &self,
        found: &ContainerInspectResponse,
        attached: Attached,
        outputs: [OutputFile; 2],
        signals: &mut mpsc::Receiver<Signal>,
    ) -> Option<Ending> {
        let stop = found.config.as_ref().and_then(|config| config.stop_signal.as_deref());
        let first = self.first_process(found);
        let silent = CancellationToken::new();
        let watch = async {
            let ending = self.watch(signals, stop.unwrap_or(STOP_SIGNAL), first.as_ref()).await;
            if ending.is_none() {
                silent.cancel();
            }
            ending
        };
        let copy = silent.run_until_cancelled(self.copy_output(attached, outputs));
        let (ending, _) = tokio::join!(watch, copy);
        ending
    }

    /// Passes on signals until the container has ended. `stop` is the signal that asks the container to end. Returns `None` like
    /// [`DockerContainer::finish`].
    async fn watch(
        &self,
        signals: &mut mpsc::Receiver<Signal>,
        stop: &str,
        first: Option<&ProcessId>,
    ) -> Option<Ending> {
        let mut end = std::pin::pin!(self.ended());
        let mut is_killed = false;
        let mut sending = None;
        loop {
            tokio::select! {
                found = &mut end => return Some(ending(found.as_ref())),
                Some(signal) = signals.recv() => {
                    is_killed = true;
                    let name = if signal == Signal::KILL { "SIGKILL" } else { stop };
                    // An earlier signal may still wait for the daemon.
                    sending = Some(self.signal(name, first).boxed());
                }
                () = async { if let Some(sending) = &mut sending { sending.await } }, if sending.is_some() => {
                    sending = None;
                }
                () = process_ended(first), if is_killed => {
                    let found = timeout(ANSWER_WITHIN, end).await.ok()?;
                    return Some(ending(found.as_ref()));
                }
            }
        }
    }

    /// Waits until the container has ended. Returns its last state, if it still exists.
    async fn ended(&self) -> Option<ContainerInspectResponse> {
        loop {
            // Also returns if the connection breaks. The state of the container is what counts.
            self.docker.wait_container(&self.name, None::<WaitContainerOptions>).next().await;
            match self.inspect().await {
                Some(found) if is_running(&found) => {}
                found => return found,
            }
        }
    }

    /// The first process of the container. `None` if it runs on another machine, or if the agent runs in a container itself and
    /// does not see it, or may not send it signals.
    pub(super) fn first_process(&self, found: &ContainerInspectResponse) -> Option<ProcessId> {
        let pid = facts(found).pid?;
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let is_here = groups.contains(found.id.as_deref()?) && test_kill_process(Pid::from_raw(pid)?).is_ok();
        if is_here { ProcessId::of(pid).ok() } else { None }
    }

    /// Sends a signal to the container. Docker delivers it only to the first process. If that process does not handle the
    /// signal, all others get it. If the daemon does not answer, the processes get the signal directly, as far as this machine
    /// runs them.
    async fn signal(&self, name: &str, first: Option<&ProcessId>) {
        let options = KillContainerOptionsBuilder::new().signal(name).build();
        let send = || async {
            self.unpause().await;
            self.docker.kill_container(&self.name, Some(options.clone())).await
        };
        let signal = parse_signal(name);
        let Some(first) = first.cloned() else {
            // Fails if the container has ended.
            let _ = persist(send).await;
            return;
        };
        let sent = match signal {
            // No process can delay this signal, so the daemon does not have to know about it.
            Some(Signal::KILL) => false,
            _ => match timeout(ANSWER_WITHIN, send()).await {
                Ok(Err(Error::DockerResponseServerError { .. })) => return,
                answer => answer.is_ok_and(|sent| sent.is_ok()),
            },
        };
        if let Some(signal) = signal {
            if let Some(shell) = InitShell::find(&first, signal) {
                return shell.terminate(signal).await;
            }
            // Fails only if the thread panics.
            let _ = tokio::task::spawn_blocking(move || signal_processes(&first, signal, sent)).await;
        }
        if signal == Some(Signal::KILL) {
            self.unpause().await;
        }
    }

    /// Lets the processes continue, because frozen ones get no signals.
    async fn unpause(&self) {
        // Fails unless an operator has paused the container.
        let _ = self.docker.unpause_container(&self.name).await;
    }

    /// The container, if it exists.
    pub(super) async fn inspect(&self) -> Option<ContainerInspectResponse> {
        loop {
            match persist(|| self.docker.inspect_container(&self.name, None)).await {
                Err(error) if !is_missing(&error) => {
                    tracing::warn!(container = %self.name, %error, "cannot inspect a Docker container; trying again");
                    tokio::time::sleep(PAUSE).await;
                }
                found => return found.ok(),
            }
        }
    }

    /// Removes the container, and ends it if it is running.
    pub(super) async fn remove(&self) -> RemovalResult {
        let options = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
        let mut tries = 0;
        loop {
            let removed = persist(|| self.docker.remove_container(&self.name, Some(options.clone()))).await;
            let Err(error) = removed else { return RemovalResult::Removed };
            if is_missing(&error) {
                return RemovalResult::Missing;
            }
            tries += 1;
            if tries > REMOVE_TRIES && !self.inspect().await.is_some_and(|found| is_running(&found)) {
                tracing::error!(container = %self.name, %error, "an ended Docker container cannot be removed");
                return RemovalResult::Failed;
            }
            tracing::warn!(container = %self.name, %error, "cannot remove a Docker container; trying again");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Result of the removal of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalResult {
    Removed,
    /// There is no such container. The daemon may still be creating it.
    Missing,
    /// The container has ended, but the daemon cannot remove it.
    Failed,
}

/// Repeats a request until the daemon answers.
async fn persist<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut pauses = ExponentialDelay::new(PAUSE, PAUSE_MAX);
    loop {
        match request().await {
            Err(error) if !matches!(error, Error::DockerResponseServerError { .. }) => {
                tracing::warn!(error = %describe(&error), "the Docker Engine does not answer; trying again");
                tokio::time::sleep(pauses.next_delay()).await;
            }
            answer => return answer,
        }
    }
}

/// Waits until the process has ended. Without a process, this never happens.
async fn process_ended(process: Option<&ProcessId>) {
    match process {
        Some(process) => process.ended_at_last().await,
        None => std::future::pending().await,
    }
}

/// Sends a signal to the processes of a container. `sent` means that the first one already got it. If that process does not
/// handle the signal, the kernel does not deliver it, and all others get it. Blocking.
pub(super) fn signal_processes(first: &ProcessId, signal: Signal, sent: bool) {
    if !first.read_state().is_ok_and(|read_state| read_state == ProcessState::Runs) {
        return;
    }
    let Ok(is_handled) = handles(first.pid, signal) else { return };
    match is_handled && signal != Signal::KILL {
        true if sent => {}
        true => send(first.pid, signal),
        false => signal_tree(Some(first.pid), TaskProcesses::Group(first.pid), signal),
    }
}
