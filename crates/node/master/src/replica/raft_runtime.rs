//! Separate threads for Raft and the log. Client requests can keep all other worker threads busy, which must
//! not delay heartbeats and cost the master its leadership.

use std::{future::Future, io, time::Duration};

use tokio::runtime::{Builder, Runtime};

/// Two threads are enough: Raft continues on one while the other applies entries.
const THREADS: usize = 2;
/// Time after which an idle blocking thread ends. Idle threads take turns, so with tokio's 10 s, the check of
/// the disk in each second would keep up to ten of them, each with its heap.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(2);

/// A runtime with its own threads. Dropping it stops the threads and all their tasks.
#[derive(Debug)]
pub(crate) struct RaftRuntime(Option<Runtime>);

impl RaftRuntime {
    /// Starts the threads.
    pub(crate) fn new() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_keep_alive(THREAD_KEEP_ALIVE)
            .thread_name("raft")
            .enable_all()
            .build()?;
        Ok(Self(Some(runtime)))
    }

    /// Runs `start` on these threads, including all tasks that it spawns. Returns an error if `start` panics.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        start: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        match &self.0 {
            Some(runtime) => runtime.spawn(start).await.map_err(io::Error::other),
            None => Err(io::Error::other("the Raft threads have ended")),
        }
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        // Waiting for the threads would panic if this is dropped in an async context.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
