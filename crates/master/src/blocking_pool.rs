//! Processes large calls on separate threads, with limited concurrency. This keeps the worker threads available for
//! other requests.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mesarch_mesos_api::{ApiMessage, ContentType, DecodeError};
use tokio::sync::Semaphore;

/// Size above which a call counts as large, in bytes.
pub(crate) const LARGE_BYTES: usize = 64 * 1024;
/// Maximum time that a large call waits for a thread.
const PERMIT_WAIT: Duration = Duration::from_secs(5);

/// Reason why work has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolError {
    /// No thread became free in time, and the work did not start.
    Busy,
    /// The progress of the work is unknown.
    Panicked,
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
        match bytes.len() > LARGE_BYTES {
            // Boxed, because large calls are rare and would otherwise increase the future of every call.
            true => Box::pin(self.run(move || read(&bytes))).await,
            false => Ok(read(&bytes)),
        }
    }
}
