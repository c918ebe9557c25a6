//! The subcommands, one file each, and their shared functions.

pub(crate) mod acl;
mod admin_request;
pub(crate) mod agent;
pub(crate) mod allocator;
pub(crate) mod audit;
pub(crate) mod ca;
mod cluster_restore;
pub(crate) mod completion;
pub(crate) mod config;
mod confirmation;
pub(crate) mod context;
pub(crate) mod debug;
pub(crate) mod demo;
pub(crate) mod describe;
pub(crate) mod dev;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod events;
pub(crate) mod exec;
mod format;
pub(crate) mod get;
pub(crate) mod logs;
pub(crate) mod maintenance;
pub(crate) mod man;
pub(crate) mod master;
pub(crate) mod members;
mod messages;
mod model;
pub(crate) mod policy;
pub(crate) mod priority;
pub(crate) mod quota;
pub(crate) mod recover;
pub(crate) mod reserve;
pub(crate) mod run;
pub(crate) mod secret;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod stop;
mod table;
mod task_output;
pub(crate) mod teardown;
pub(crate) mod token;
pub(crate) mod user;
mod watch;
pub(crate) mod weights;
pub(crate) mod whitelist;

use std::io::Write;

use anyhow::Context;
use mesarch_client::master_discovery::{self, Masters};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use tokio::runtime::Runtime;
use tokio::signal::unix::{self, SignalKind};

use crate::exit_status::{status_of_signal, usage};

pub(crate) use messages::eprint;

/// Default log level of short commands, if neither a flag nor the environment sets one.
const QUIET: &str = "warn";

fn service_runtime() -> anyhow::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the worker threads")
}

fn command_runtime() -> anyhow::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the event loop")
}

/// Initializes logging for a service, which must not wait for the reader of its log.
fn service_logs(filter: Option<&str>) -> anyhow::Result<()> {
    mesarch_telemetry::stderr::start().context("cannot start the thread that writes the log")?;
    init_logs(filter)
}

fn init_logs(filter: Option<&str>) -> anyhow::Result<()> {
    mesarch_telemetry::logs::init(filter).map_err(|error| usage(error.to_string()))
}

/// Initializes logging for a short command, which logs only warnings unless the user sets a filter.
fn command_logs(filter: Option<&str>) -> anyhow::Result<()> {
    let has_filter = filter.is_some() || std::env::var_os(mesarch_telemetry::logs::FILTER_VARIABLE).is_some();
    init_logs(if has_filter { filter } else { Some(QUIET) })
}

/// SIGTERM and SIGINT of this process.
///
/// [`StopSignals::new`] installs the signal handlers, so a signal during startup also leads to an orderly shutdown.
/// From then on, the signals do not end the process by themselves.
struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl StopSignals {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?,
            interrupt: unix::signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?,
        })
    }

    async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::INT,
        }
    }

    /// Waits for `stopping`, the orderly shutdown. Another signal ends this process at once.
    async fn unless_repeated<T>(&mut self, stopping: impl Future<Output = T>) -> T {
        tokio::select! {
            stopped = stopping => stopped,
            signal = self.next() => {
                eprint("received another signal; exiting without waiting");
                mesarch_telemetry::stderr::flush();
                std::process::exit(status_of_signal(signal).into())
            }
        }
    }
}

/// Determines the masters' addresses. `flag` is the value of `--master`.
fn masters(flag: Option<&str>) -> anyhow::Result<Masters> {
    master_discovery::resolve(flag).map_err(|error| usage(error.to_string()))
}

/// Makes the kernel send SIGTERM to this process when `parent` ends. `parent` must have started this process.
fn exit_with_parent(parent: Option<i32>) -> anyhow::Result<()> {
    let Some(parent) = parent else {
        return Ok(());
    };
    set_parent_process_death_signal(Some(Signal::TERM))
        .context("cannot request a signal for the end of the parent process")?;
    // The parent may have ended before the previous call.
    if is_parent(parent) {
        Ok(())
    } else {
        Err(usage(format!("process {parent} is not the parent of this process")))
    }
}

/// Returns true if this process is a child of `parent`. Returns false after `parent` has ended.
fn is_parent(parent: i32) -> bool {
    getppid().map(Pid::as_raw_nonzero).map(std::num::NonZeroI32::get) == Some(parent)
}

/// Writes a result to standard output. A closed pipe is not an error.
fn print(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

/// Returns true if standard output is a pipe whose reader, such as `head`, has ended.
fn is_stdout_closed() -> bool {
    let stdout = std::io::stdout();
    let mut descriptors = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut descriptors, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
