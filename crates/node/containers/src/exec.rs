//! Further commands in a running container: checks, and the sessions of operators.

use std::{io, os::unix::process::ExitStatusExt, pin::Pin, process::ExitStatus, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use mesarch_proto::mesos::v1::{TtyInfo, tty_info::WindowSize};
use rustix::process::Signal;
use tokio::{io::AsyncWrite, time::timeout};

/// Raw wait status of a killed command. Also reported if the status is unknown.
pub const KILLED: i32 = 9;
/// Maximum time to kill a command. A slow Docker Engine may only be about to start it.
const KILLED_WITHIN: Duration = Duration::from_secs(30);

/// The purpose of a command, which determines its streams.
#[derive(Clone, Debug, PartialEq)]
pub enum ExecMode {
    /// A part of the task, without input. Its output may be discarded.
    Check,
    /// A session of an operator, with pipes.
    Pipes,
    /// A session of an operator, with a terminal.
    Terminal(TtyInfo),
}

/// Reason why a command or another check has no result.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// The cause is in the container: it is paused, or the program does not exist or has not answered in
    /// time.
    #[error("{0}")]
    Failed(#[source] io::Error),
    /// The cause is outside of the container, and says nothing about its health.
    #[error("{0}")]
    NotRun(#[from] io::Error),
}

impl From<ExecError> for io::Error {
    fn from((ExecError::Failed(error) | ExecError::NotRun(error)): ExecError) -> Self {
        error
    }
}

/// A prepared command in a container.
#[async_trait]
pub trait Exec: Send {
    /// Starts the command. Must be called only once.
    async fn start(&mut self) -> Result<ExecStreams, ExecError>;

    /// Waits until the command has ended. The caller must read or drop the output meanwhile. Cancel-safe.
    async fn wait(&mut self) -> io::Result<ExitStatus>;

    /// Sends a signal to the command and everything that it has started.
    async fn signal(&mut self, signal: Signal);

    /// Kills the command, also after a cancelled start. Returns when the command cannot continue, with its
    /// status if it had ended by itself.
    async fn kill(&mut self) -> io::Result<Option<ExitStatus>> {
        self.signal(Signal::KILL).await;
        Ok(None)
    }
}

/// The streams of a started command.
pub struct ExecStreams {
    /// Standard input.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
    /// Standard output and standard error.
    pub output: BoxStream<'static, Chunk>,
    /// `None` if the command has no terminal.
    pub resize: Option<Resize>,
}

/// Changes the size of a terminal.
pub type Resize = Box<dyn Fn(WindowSize) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// A chunk of output with its origin.
pub type Chunk = (OutputStream, Bytes);

/// Origin of a chunk of output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputStream {
    /// Standard output, or a terminal.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Runs a command and discards its output. See [`Container::check`](crate::Container::check).
pub(crate) async fn run_to_end(mut exec: Box<dyn Exec>, longest: Duration) -> Result<i32, ExecError> {
    let (late, has_started) = match timeout(longest, exec.start()).await {
        Ok(streams) => {
            let output = streams?.output;
            let ended = async {
                output.count().await;
                exec.wait().await
            };
            match timeout(longest, ended).await {
                Ok(status) => return Ok(shell_status(status?)),
                Err(late) => (late, true),
            }
        }
        Err(late) => (late, false),
    };
    match timeout(KILLED_WITHIN, exec.kill()).await {
        // Only the runtime was slow.
        Ok(Ok(Some(status))) if has_started => Ok(shell_status(status)),
        Ok(Ok(None)) if has_started => Err(ExecError::Failed(late.into())),
        _ => Err(ExecError::NotRun(late.into())),
    }
}

fn shell_status(status: ExitStatus) -> i32 {
    status.code().or_else(|| Some(128 + status.signal()?)).unwrap_or(-1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A command whose runtime does not report its end.
    struct Silent {
        is_running: bool,
    }

    #[async_trait]
    impl Exec for Silent {
        async fn start(&mut self) -> Result<ExecStreams, ExecError> {
            Ok(ExecStreams {
                input: Box::pin(tokio::io::sink()),
                output: futures::stream::empty().boxed(),
                resize: None,
            })
        }

        async fn wait(&mut self) -> io::Result<ExitStatus> {
            std::future::pending().await
        }

        async fn signal(&mut self, _: Signal) {}

        async fn kill(&mut self) -> io::Result<Option<ExitStatus>> {
            Ok((!self.is_running).then(|| ExitStatus::from_raw(3 << 8)))
        }
    }

    #[tokio::test]
    async fn a_late_check_fails_only_if_its_command_still_runs() {
        let run = |is_running| run_to_end(Box::new(Silent { is_running }), Duration::from_millis(1));
        assert!(matches!(run(true).await, Err(ExecError::Failed(_))));
        assert_eq!(run(false).await.unwrap(), 3);
    }
}
