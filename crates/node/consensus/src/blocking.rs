//! Runs blocking work outside the async worker threads.
//!
//! Short work runs on the blocking threads of the runtime. Long background work runs on separate threads with
//! low priority. In a simulated network (feature `turmoil`), all work runs immediately, while virtual time
//! stands still.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
};

use tokio::sync::oneshot;

/// Niceness that is set for background threads. Higher values mean a lower priority.
const NICENESS: i32 = 5;

/// Lowers the priority of the current thread. The priority cannot be raised again, so call this only on a
/// thread that does nothing else.
pub fn lower_thread_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// Runs short blocking work, such as a disk sync, on a blocking thread of the runtime.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if cfg!(feature = "turmoil") {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Runs long blocking work on a new thread with low priority. `name` is the name of the thread, with at most
/// 15 bytes.
///
/// # Errors
/// The thread cannot be created, or the work panicked.
pub async fn run<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if cfg!(feature = "turmoil") {
        return Ok(work());
    }
    let (done, result) = oneshot::channel();
    let work = move || {
        lower_thread_priority();
        // The receiver may already be dropped.
        let _ = done.send(catch_unwind(AssertUnwindSafe(work)));
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(work)?;
    match result.await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(_)) | Err(_) => Err(io::Error::other("it panicked")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn background_work_has_lower_priority_and_reports_panics() {
        let own = || rustix::process::getpriority_process(None).expect("known");
        let before = own();
        assert_eq!(run("test", own).await.expect("done"), before + NICENESS);
        assert_eq!(own(), before);
        let panicked: io::Result<()> = run("test", || panic!("on purpose")).await;
        panicked.unwrap_err();
    }
}
