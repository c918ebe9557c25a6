//! Processes large calls on separate threads, with limited concurrency. This keeps the worker threads
//! available for other requests.
//!
//! [`UserPermits`] uses semaphores and not [`mesarch_types::Shares`], because work above the limit waits in
//! order and is not refused at once.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mesarch_mesos_api::{ApiMessage, ContentType, DecodeError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Size above which a call counts as large, in bytes.
pub(crate) const LARGE_BYTES: usize = 64 * 1024;
/// Maximum time that a large call waits for a thread.
const PERMIT_WAIT: Duration = Duration::from_secs(5);
/// Maximum time that work waits for the earlier work of its user.
const TURN_WAIT: Duration = Duration::from_secs(30);

/// Reason why work has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolError {
    /// No thread became free in time, and the work did not start.
    Busy,
    /// The progress of the work is unknown.
    Panicked,
}

/// Gives each user `N` permits.
#[derive(Debug, Default)]
pub(crate) struct UserPermits<const N: usize>(parking_lot::Mutex<HashMap<String, Weak<Semaphore>>>);

impl<const N: usize> UserPermits<N> {
    /// Waits for a permit of `user`, for at most 30 seconds.
    pub(crate) async fn acquire(&self, user: &str) -> Result<OwnedSemaphorePermit, PoolError> {
        let permit = tokio::time::timeout(TURN_WAIT, self.semaphore_of(user).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or(PoolError::Busy)
    }

    fn semaphore_of(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.0.lock();
        users.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore =
            users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(N)));
        users.insert(user.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

/// Runs the work of each user one piece at a time, so that nobody waits for the queue of another user.
#[derive(Debug)]
pub(crate) struct FairPool {
    pool: BlockingPool,
    turns: UserPermits<1>,
}

impl Default for FairPool {
    fn default() -> Self {
        let pool = BlockingPool::new();
        // One user must not occupy the only thread.
        pool.permits.add_permits(1);
        Self { pool, turns: UserPermits::default() }
    }
}

impl FairPool {
    /// Like [`BlockingPool::run`], after the earlier work of `user`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        user: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let turn = self.turns.acquire(user).await?;
        self.pool
            .run(move || {
                let _turn = turn;
                work()
            })
            .await
    }
}

/// Limits the number of large calls that are processed concurrently to half of the processors.
#[derive(Debug)]
pub(crate) struct BlockingPool {
    permits: Arc<Semaphore>,
}

impl BlockingPool {
    pub(crate) fn new() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self { permits: Arc::new(Semaphore::new((processors / 2).max(1))) }
    }

    /// Runs `work` on a blocking thread, to its end even if the caller is dropped.
    ///
    /// Returns [`PoolError::Busy`] if no thread becomes free within five seconds.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let permit = tokio::time::timeout(PERMIT_WAIT, self.permits.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else {
            crate::metrics::busy();
            return Err(PoolError::Busy);
        };
        let span = tracing::Span::current();
        let work = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            span.in_scope(work)
        });
        work.await.map_err(|_| PoolError::Panicked)
    }

    /// Decodes a call. Small calls are decoded on the current thread.
    pub(crate) async fn decode<M: ApiMessage + Send + 'static>(
        &self,
        content_type: ContentType,
        bytes: Bytes,
    ) -> Result<Result<Box<M>, DecodeError>, PoolError> {
        self.read(bytes, move |bytes| mesarch_mesos_api::decode(content_type, bytes).map(Box::new)).await
    }

    /// Calls `read` with a request body. Small bodies are read on the current thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        bytes: Bytes,
        read: impl FnOnce(&[u8]) -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        if bytes.len() > LARGE_BYTES {
            // Boxed, because large calls are rare and would otherwise increase the future of every call.
            Box::pin(self.run(move || read(&bytes))).await
        } else {
            Ok(read(&bytes))
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_user_waits_only_for_own_permits() {
        let permits = UserPermits::<2>::default();
        let held = ["ann", "ann", "ann", "bob"].map(|user| permits.acquire(user).now_or_never());
        assert_eq!(held.map(|permit| permit.is_some()), [true, true, false, true]);
        assert!(permits.acquire("ann").await.is_ok());
    }
}
