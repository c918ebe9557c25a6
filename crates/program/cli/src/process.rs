//! The runtime, the signals and the standard output of a command.

use std::io::Write;

use anyhow::Context;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio::signal::unix::{self, SignalKind};

use crate::table::Screen;

/// Creates a runtime on the current thread.
pub fn command_runtime() -> anyhow::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the event loop")
}

/// SIGTERM and SIGINT of this process.
///
/// [`StopSignals::new`] installs the signal handlers, so a signal during startup also leads to an orderly
/// shutdown. From then on, the signals do not end the process by themselves.
pub struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl StopSignals {
    /// Installs the signal handlers.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?,
            interrupt: unix::signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::INT,
        }
    }
}

/// Writes a result to standard output. A closed pipe is not an error.
pub fn print(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(crate::format::with_escaped_controls(text).as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

/// Writes one line with untrusted text to standard output.
pub(crate) fn print_line(text: &str) -> anyhow::Result<()> {
    print(&Screen::of_stdout().wrap(&(crate::format::printable(text) + "\n")))
}

/// Returns true if standard output is a pipe whose reader, such as `head`, has ended.
pub(crate) fn is_stdout_closed() -> bool {
    let stdout = std::io::stdout();
    let mut descriptors = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut descriptors, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
