//! Threads with their own file descriptor tables, which allow more connections than the limit of a single
//! process.
//!
//! On such a thread, a descriptor number refers to another file than in the rest of the process. Only files
//! that were open when the thread started are shared. Tokio wakes a runtime through a file descriptor.
//! Therefore these threads can wake the runtimes that existed before them, but no other thread can wake
//! theirs, and they must poll for work.
//!
//! The threads start before any master, because they keep all files open that are open at their start.

use std::{
    io,
    sync::mpsc::{self, Receiver, Sender, TryRecvError},
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use mesarch_http_server::connection_capacity;
use nix::sched::{CloneFlags, unshare};
use tokio::{
    runtime::{self, Handle, Runtime},
    task::JoinSet,
    time::sleep,
};

use super::fleet::{AgentGroup, give_way};

/// One of this number of file descriptors is reserved for other uses than agent connections, here and in the
/// masters.
const SPARE_SHARE: usize = 5;
/// Interval at which a thread polls for new agents and for the end of the fleet.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A thread that runs groups of agents. Dropping the value ends them.
pub(super) struct IsolatedFdThread(Sender<AgentGroup>);

impl IsolatedFdThread {
    /// Starts the threads that are needed for this number of connections to each master. Returns none if the
    /// process's own limit is sufficient.
    ///
    /// # Errors
    /// If the limits of this machine do not allow it.
    pub(super) fn for_connections(connections: usize, masters: usize) -> anyhow::Result<Vec<Self>> {
        let files = connection_capacity(0);
        let threads = threads_needed(connections, masters, files)?;
        let started: anyhow::Result<Vec<_>> = (0..threads).map(|_| Self::start()).collect();
        started.with_context(|| {
            format!(
                "cannot start {threads} threads with separate file tables for {connections} connections to each of \
                 {masters} masters; a process may open {files} files"
            )
        })
    }

    fn start() -> anyhow::Result<Self> {
        let (crews, coming) = mpsc::channel();
        let (ready, begun) = mpsc::channel();
        let live = move || match own_runtime() {
            Ok(runtime) => {
                // The thread that started this one waits for the result.
                let _ = ready.send(Ok(()));
                runtime.block_on(keep(coming));
            }
            Err(error) => _ = ready.send(Err(error)),
        };
        thread::Builder::new().name("agents".into()).spawn(live)?;
        begun.recv()??;
        Ok(Self(crews))
    }

    /// Moves a group of agents to this thread.
    ///
    /// # Errors
    /// If the thread has ended.
    pub(super) fn take(&self, crew: AgentGroup) -> anyhow::Result<()> {
        self.0.send(crew).ok().context("a thread of the agents has ended")
    }
}

/// Gives the thread its own file descriptor table, and then creates a runtime, whose files belong to the new
/// table.
fn own_runtime() -> io::Result<Runtime> {
    unshare(CloneFlags::CLONE_FILES)?;
    give_way();
    runtime::Builder::new_current_thread().enable_all().build()
}

/// Starts arriving groups of agents until the fleet ends.
async fn keep(crews: Receiver<AgentGroup>) {
    let mut running = JoinSet::new();
    loop {
        match crews.try_recv() {
            Ok(crew) => crew.begin(&mut running, &Handle::current()).await,
            Err(TryRecvError::Empty) => sleep(LOOK_EVERY).await,
            Err(TryRecvError::Disconnected) => return,
        }
    }
}

/// Number of threads that are needed for this number of connections to each master. `files` is the limit of
/// open files per process, which also applies to each master.
fn threads_needed(connections: usize, masters: usize, files: usize) -> anyhow::Result<usize> {
    let places = files - files / SPARE_SHARE;
    ensure!(
        connections <= places,
        "{connections} connections to each master exceed the limit of {places}, because a master may open {files} files; \
         let more agents share a connection (--per-connection)"
    );
    let all = connections * masters;
    Ok(if all <= places { 0 } else { all.div_ceil(places) })
}

#[cfg(test)]
mod tests {
    use tokio::{sync::watch, time::timeout};

    use super::*;

    const SOON: Duration = Duration::from_secs(30);

    #[test]
    fn threads_have_their_own_file_table_only_if_needed() {
        for (connections, masters, files, expect) in [
            (0, 3, 20_000, Some(0)),
            (5001, 3, 20_000, Some(0)),
            (5334, 3, 20_000, Some(2)),
            (15_000, 3, 20_000, Some(3)),
            (15_000, 3, 1 << 20, Some(0)),
            (16_001, 3, 20_000, None),
        ] {
            let threads = threads_needed(connections, masters, files).ok();
            assert_eq!(threads, expect, "{connections} to each of {masters}, {files} files");
        }
    }

    #[tokio::test]
    #[ignore = "system: needs the system call unshare, which containers often forbid"]
    async fn an_isolated_thread_can_wake_tasks_of_other_threads() {
        let (flag_sender, mut flag_receiver) = watch::channel(false);
        let run = async move {
            sleep(LOOK_EVERY).await;
            flag_sender.send_replace(true);
        };
        let thread = thread::spawn(move || own_runtime().map(|runtime| runtime.block_on(run)));
        let woken =
            timeout(SOON, flag_receiver.wait_for(|is_set| *is_set)).await.map(|result| result.is_ok());
        thread.join().unwrap().unwrap();
        assert_eq!(woken, Ok(true));
    }
}
