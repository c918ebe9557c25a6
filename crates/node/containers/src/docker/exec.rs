//! Runs checks and interactive sessions in a running container, like `docker exec`.

use std::{io, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use async_trait::async_trait;
use bollard::{
    Docker,
    container::LogOutput,
    errors::Error,
    exec::{CreateExecOptions, ResizeExecOptions, StartExecOptions, StartExecResults},
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use mesarch_proto::mesos::v1::{CommandInfo, tty_info::WindowSize};
use mesarch_types::backoff::ExponentialDelay;
use rustix::{
    io::Errno,
    process::{Pid, Signal, test_kill_process},
};
use tokio_util::sync::CancellationToken;

use super::{connect, describe, is_missing, name, request};
use crate::{
    Exec, ExecError, ExecMode, ExecStreams, OutputStream, Resize, RunContainers,
    exec_tree::TreeSignaller,
    process::{ProcessId, read_text},
};

/// First and longest pause between two polls of the exit status. The daemon learns the status shortly after
/// the end of the output, unless the command has closed its output before.
const STATUS_PAUSE: Duration = Duration::from_millis(20);
const STATUS_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Exit status that the daemon reports after SIGKILL.
const STATUS_KILLED: i64 = 137;

/// A command in a container.
struct DockerExec {
    docker: Docker,
    id: String,
    mode: ExecMode,
    /// Cancelled at the end of the output, which is the first sign of the command's end.
    output_ended: CancellationToken,
    /// True if the command still ran at a signal. It may then exit with any status when its children end.
    was_signalled: bool,
    signaller: TreeSignaller,
}

/// Prepares a command in the container of a run.
pub(super) async fn create(
    run: &RunContainers,
    mut command: CommandInfo,
    mode: ExecMode,
) -> Result<Box<dyn Exec>, ExecError> {
    let is_session = mode != ExecMode::Check;
    if is_session && !command.arguments.is_empty() {
        // The first argument is the name of the program, as for processes. Checks have the form of the task's
        // command.
        command.arguments.remove(0);
    }

    let options = CreateExecOptions {
        cmd: Some(request::words(&command).map_err(|error| ExecError::Failed(io::Error::other(error)))?),
        env: Some(request::variables(&command)),
        user: if is_session { command.user } else { None },
        attach_stdin: Some(is_session),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(matches!(mode, ExecMode::Terminal(_))),
        ..Default::default()
    };

    let docker = connect(&run.settings.docker_socket).map_err(io_error)?;
    let id = docker.create_exec(&name(run), options).await.map_err(creation_error)?.id;
    Ok(Box::new(DockerExec {
        docker,
        id,
        mode,
        output_ended: CancellationToken::new(),
        was_signalled: false,
        signaller: TreeSignaller::default(),
    }))
}

fn exit_status(code: i64) -> Option<ExitStatus> {
    Some(ExitStatus::from_raw(i32::try_from(code).ok()? << 8))
}

fn split_chunk(chunk: LogOutput) -> (OutputStream, Bytes) {
    match chunk {
        LogOutput::StdErr { message } => (OutputStream::Stderr, message),
        other => (OutputStream::Stdout, other.into_bytes()),
    }
}

fn io_error(error: Error) -> io::Error {
    io::Error::other(describe(&error))
}

/// The daemon answers with a conflict if the container is paused or does not run.
fn creation_error(error: Error) -> ExecError {
    match error {
        Error::DockerResponseServerError { status_code: 409, .. } => ExecError::Failed(io_error(error)),
        _ => ExecError::NotRun(io_error(error)),
    }
}

#[async_trait]
impl Exec for DockerExec {
    async fn start(&mut self) -> Result<ExecStreams, ExecError> {
        let terminal = if let ExecMode::Terminal(info) = &self.mode { Some(info) } else { None };
        let start = StartExecOptions { tty: terminal.is_some(), ..Default::default() };
        let StartExecResults::Attached { output, input } =
            self.docker.start_exec(&self.id, Some(start)).await.map_err(io_error)?
        else {
            return Err(io::Error::other("the Docker Engine has not attached the command").into());
        };

        // The stream owns the guard, so `output_ended` is cancelled when the stream ends or is dropped.
        let state = (output, self.output_ended.clone().drop_guard());
        let output = stream::unfold(state, move |(mut output, guard)| async move {
            let chunk = output.next().await?.ok()?;
            Some((split_chunk(chunk), (output, guard)))
        });

        if let Some(size) = terminal.and_then(|info| info.window_size) {
            // Fails if the command has already ended.
            let _ = self.resize()(size).await;
        }
        Ok(ExecStreams { input, output: output.boxed(), resize: terminal.map(|_| self.resize()) })
    }

    async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.output_ended.cancelled().await;

        let mut pauses = ExponentialDelay::new(STATUS_PAUSE, STATUS_PAUSE_MAX);
        loop {
            let inspected = self.docker.inspect_exec(&self.id).await.map_err(io_error)?;
            if inspected.running != Some(true) {
                let status = inspected.exit_code.and_then(exit_status);
                return status.ok_or_else(|| io::Error::other("the exit status of the command is unknown"));
            }
            tokio::time::sleep(pauses.next_delay()).await;
        }
    }

    async fn kill(&mut self) -> io::Result<Option<ExitStatus>> {
        let mut pauses = ExponentialDelay::new(STATUS_PAUSE, STATUS_PAUSE_MAX);
        loop {
            match self.docker.inspect_exec(&self.id).await {
                // A command that has not started has no exit status.
                Ok(inspected) if inspected.exit_code.is_some() => {
                    return Ok(inspected
                        .exit_code
                        .filter(|code| *code != STATUS_KILLED && !self.was_signalled)
                        .and_then(exit_status));
                }
                Err(error) if is_missing(&error) => return Err(io_error(error)),
                _ => self.signal(Signal::KILL).await,
            }
            tokio::time::sleep(pauses.next_delay()).await;
        }
    }

    async fn signal(&mut self, signal: Signal) {
        // The daemon has no request for this.
        let Ok(inspected) = self.docker.inspect_exec(&self.id).await else { return };
        let pid = inspected.pid.and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 1);
        let Some(pid) = pid else { return };
        if inspected.running != Some(true) {
            return;
        }

        let is_allowed = Pid::from_raw(pid).map(test_kill_process) != Some(Err(Errno::PERM));
        if !is_allowed && let Some(container) = &inspected.container_id {
            self.signal_inside(container, pid, signal).await;
        } else if let Ok(root) = ProcessId::of(pid)
            && !root.is_ending()
        {
            self.was_signalled = true;
            self.signaller.signal(root, signal).await;
        }
    }
}

impl DockerExec {
    /// Sends a signal from inside the container, because an agent without root may not send it.
    async fn signal_inside(&self, container: &str, pid: i32, signal: Signal) {
        let status = read_text(pid, "status").unwrap_or_default();
        // The last id is the one in the innermost namespace.
        let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
        let Some(id) = ids.and_then(|ids| ids.split_whitespace().last()) else { return };

        let line = format!("kill -{} -{id}", signal.as_raw());
        let words = ["/bin/sh", "-c", &line].map(str::to_owned).to_vec();
        let options = CreateExecOptions { cmd: Some(words), ..Default::default() };
        if let Ok(exec) = self.docker.create_exec(container, options).await {
            let start = StartExecOptions { detach: true, ..Default::default() };
            // Fails if the container has ended.
            let _ = self.docker.start_exec(&exec.id, Some(start)).await;
        }
    }

    fn resize(&self) -> Resize {
        let docker = self.docker.clone();
        let id = self.id.clone();
        Box::new(move |size: WindowSize| {
            let characters = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
            let size = ResizeExecOptions { height: characters(size.rows), width: characters(size.columns) };
            let docker = docker.clone();
            let id = id.clone();
            Box::pin(async move { docker.resize_exec(&id, size).await.map_err(io_error) })
        })
    }
}
