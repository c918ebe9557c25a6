//! Helpers that run the binary and inspect processes.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mesarch_testkit::cluster::binary;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::time::timeout;

/// Maximum duration of a short command.
pub(crate) const WITHIN: Duration = Duration::from_secs(30);

/// Result of a command.
#[derive(Clone, Debug)]
pub(crate) struct Ended {
    pub(crate) status: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// The binary with these arguments, connected to the cluster of `masters`. The environment of the test's
/// caller has no effect.
pub(crate) fn mesarch(masters: &str, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    command.env_remove("MESARCH_MASTER").env_remove("RUST_LOG").env("XDG_CONFIG_HOME", "/nonexistent");
    // No directory can be created there, so the command learns no masters.
    command.env("XDG_CACHE_HOME", "/dev/null");
    if !masters.is_empty() {
        command.env("MESARCH_MASTER", masters);
    }
    Ok(command)
}

pub(crate) async fn run(masters: &str, arguments: &[&str]) -> Result<Ended> {
    finish(mesarch(masters, arguments)?).await
}

/// Runs a prepared command to its end.
pub(crate) async fn finish(command: Command) -> Result<Ended> {
    finish_within(WITHIN, command).await
}

/// Like [`finish`], for a script with many commands.
pub(crate) async fn finish_within(limit: Duration, mut command: Command) -> Result<Ended> {
    let output =
        timeout(limit, command.output()).await.with_context(|| format!("{command:?} did not end"))??;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(Ended { status: status_of(output.status)?, out: text(output.stdout), err: text(output.stderr) })
}

fn status_of(status: ExitStatus) -> Result<i32> {
    status.code().with_context(|| format!("ended by signal {:?}", status.signal()))
}

/// A running process whose standard output is read line by line.
pub(crate) struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    pub(crate) fn start(mut command: Command) -> Result<Self> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("standard output is piped")?).lines();
        Ok(Self { child, lines })
    }

    /// The next line of standard output.
    pub(crate) async fn line(&mut self) -> Result<String> {
        let Ok(line) = timeout(WITHIN, self.lines.next_line()).await else {
            bail!("it says nothing for {WITHIN:?}; its errors: {:?}", self.remaining_errors().await);
        };

        match line? {
            Some(line) => Ok(line),
            None => bail!("its output has ended; its errors: {:?}", self.remaining_errors().await),
        }
    }

    /// The rest of standard error, for the message of a failed test. Empty unless it is piped.
    async fn remaining_errors(&mut self) -> String {
        let mut text = Vec::new();
        if let Some(mut errors) = self.errors() {
            // After a failure, the part that has arrived is still of use.
            let _ = timeout(WITHIN, errors.read_to_end(&mut text)).await;
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    /// Reads standard output up to a line with this text.
    pub(crate) async fn skip_to(&mut self, text: &str) -> Result<()> {
        let found = async {
            while !self.line().await?.contains(text) {}
            anyhow::Ok(())
        };
        let context = || format!("no line with {text:?}");
        timeout(WITHIN, found).await.with_context(context)?.with_context(context)
    }

    /// The standard error of the process. Returns `None` if it was not piped, or after the first call.
    pub(crate) fn errors(&mut self) -> Option<ChildStderr> {
        self.child.stderr.take()
    }

    /// Reads standard error, which must be piped, up to a line with this text. Discards the rest.
    pub(crate) async fn skip_errors_to(&mut self, text: &str) -> Result<()> {
        let mut lines = BufReader::new(self.errors().context("standard error is piped")?).lines();
        let found = async {
            while !lines.next_line().await?.with_context(|| format!("no error with {text:?}"))?.contains(text)
            {
            }
            anyhow::Ok(())
        };
        timeout(WITHIN, found).await.with_context(|| format!("no error with {text:?}"))??;
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Ok(())
    }

    /// Sends SIGKILL.
    pub(crate) async fn kill(mut self) -> Result<()> {
        self.child.kill().await.context("cannot kill it")
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        send(self.child.id().context("it has ended")?, signal)
    }

    /// Sends a signal, waits for the end, and returns the exit status.
    pub(crate) async fn end(self, signal: Signal) -> Result<i32> {
        self.signal(signal)?;
        self.wait().await.with_context(|| format!("after {signal:?}"))
    }

    /// Waits for the end, and returns the exit status.
    pub(crate) async fn wait(mut self) -> Result<i32> {
        match timeout(WITHIN, self.child.wait()).await {
            Ok(status) => status_of(status?),
            Err(_) => bail!("it did not end within {} s", WITHIN.as_secs()),
        }
    }
}

/// Sends a signal to a process that the test started.
pub(crate) fn send(pid: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid.cast_signed()).context("no process id")?;
    kill_process(pid, signal).context("cannot signal it")
}

/// Returns true if a process with this id exists and is not a zombie.
pub(crate) fn is_alive(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the process name, which is in brackets and may contain any character.
    status.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with(['Z', 'X']))
}

pub(crate) fn files_below(folder: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let below = entries.flat_map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => files_below(&entry.path()),
        _ => vec![entry.path()],
    });
    below.collect()
}
