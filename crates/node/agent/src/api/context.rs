//! Shared context for all request handlers.

use std::{sync::Arc, time::Duration};

use mesarch_http_server::{BodyLimits, BodyReader, Caller, RequestContext};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::timeout,
};

use super::{authenticator::Authenticator, authorization::View, error::ApiError};
use crate::{
    background_tasks::Tasks,
    executors::{executor_tokens::ExecutorTokens, sessions::Sessions},
    model::{
        loop_progress::LoopProgress,
        requests::Request,
        snapshot::{AgentSnapshot, StartupInfo},
    },
};

/// Renders the page `/metrics`.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// Maximum number of responses that are rendered at the same time, and the maximum time that a request waits
/// for its turn.
const READS_MAX: usize = 2;
const READ_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time for the main loop to answer a reader.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(15);
/// Maximum number of files and directories that are read at the same time. They have their own limit, because
/// a disk that does not answer blocks its readers for good.
const FILE_READS_MAX: usize = 8;
/// Maximum number of concurrent downloads, in total and of one user.
const DOWNLOADS_MAX: usize = 64;
const DOWNLOADS_PER_USER_MAX: usize = 16;

/// The running downloads, each as the name of its user. A download ends when its `Arc` is dropped.
#[derive(Default)]
pub(crate) struct Downloads(parking_lot::Mutex<Vec<std::sync::Weak<str>>>);

impl Downloads {
    /// Counts a download until the result is dropped. Returns `None` if a limit is reached.
    pub(crate) fn begin(&self, user: &str) -> Option<Arc<str>> {
        let mut all = self.0.lock();
        all.retain(|download| download.strong_count() > 0);
        let own = all.iter().filter(|download| download.upgrade().is_some_and(|name| *name == *user)).count();
        if all.len() >= DOWNLOADS_MAX || own >= DOWNLOADS_PER_USER_MAX {
            return None;
        }

        let download: Arc<str> = Arc::from(user);
        all.push(Arc::downgrade(&download));
        Some(download)
    }
}

/// Context of a request handler. All fields except `caller`, `origin` and `bodies` are the same for all
/// requests.
#[derive(Clone)]
pub(crate) struct HandlerContext {
    pub(crate) caller: Arc<Caller>,
    /// The id of the request and the address of its client.
    pub(crate) origin: Option<(mesarch_http_server::request_id::RequestId, std::net::IpAddr)>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) bodies: BodyReader,
    pub(crate) tokens: ExecutorTokens,
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) metrics: Option<RenderMetrics>,
    pub(crate) startup_info: Arc<StartupInfo>,
    pub(crate) tasks: Tasks,
    pub(crate) sessions: Sessions,
    pub(crate) downloads: Arc<Downloads>,
    pub(crate) progress: LoopProgress,
    reads: Arc<Semaphore>,
    file_reads: Arc<Semaphore>,
}

/// The checks that requests pass before they are handled.
pub(crate) struct PortSettings {
    pub(crate) bodies: BodyLimits,
    pub(crate) tokens: ExecutorTokens,
    pub(crate) authenticator: Arc<Authenticator>,
}

impl HandlerContext {
    pub(crate) fn new(
        requests: mpsc::Sender<Request>,
        metrics: Option<RenderMetrics>,
        startup_info: Arc<StartupInfo>,
        tasks: Tasks,
        sessions: Sessions,
        port: PortSettings,
        progress: LoopProgress,
    ) -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            caller: Caller::unknown(),
            origin: None,
            authenticator: port.authenticator,
            bodies: BodyReader::new(port.bodies),
            tokens: port.tokens,
            requests,
            metrics,
            startup_info,
            tasks,
            sessions,
            downloads: Arc::default(),
            progress,
            reads: permits(READS_MAX),
            file_reads: permits(FILE_READS_MAX),
        }
    }

    /// Returns the context for one request.
    pub(crate) fn of(&self, request: RequestContext) -> Self {
        let origin = Some((request.id, request.client.address));
        Self { caller: request.caller, origin, bodies: request.bodies, ..self.clone() }
    }

    /// Renders a result from the part of a snapshot that the caller may see. The main loop only takes the
    /// snapshot, and a separate thread renders it, so readers do not delay tasks.
    pub(crate) async fn rendered<T: Send + 'static>(
        &self,
        view: View,
        render: impl FnOnce(&AgentSnapshot) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = acquire(&self.reads).await?;
        let mut snapshot = self.snapshot().await?;
        let permissions = self.caller.permissions.clone();
        let render = move || {
            snapshot.restrict(&permissions, view);
            render(&snapshot)
        };
        run_blocking(permit, render).await
    }

    /// Takes a snapshot of the agent. Fails if the agent is shutting down, or if its main loop does not
    /// answer in time.
    pub(crate) async fn snapshot(&self) -> Result<Box<AgentSnapshot>, ApiError> {
        let (reply, answer) = oneshot::channel();
        let snapshot = async {
            self.requests.send(Request::State { reply }).await.ok()?;
            answer.await.ok()
        };
        timeout(SNAPSHOT_WITHIN, snapshot).await.ok().flatten().ok_or_else(|| self.no_answer())
    }

    /// The error for a main loop that does not answer.
    pub(crate) fn no_answer(&self) -> ApiError {
        if self.requests.is_closed() {
            return shutting_down();
        }
        ApiError::Unavailable(
            "the agent does not answer in time; the disk of its work directory may be slow\n".to_owned(),
        )
    }

    /// Runs work on files on a separate thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        run_blocking(acquire(&self.file_reads).await?, work).await?
    }
}

async fn acquire(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
    let permit = timeout(READ_WITHIN, permits.clone().acquire_owned()).await.ok().and_then(Result::ok);
    permit.ok_or_else(|| ApiError::Unavailable("too many concurrent readers; try again later\n".to_owned()))
}

/// Runs `work` and then releases the permit, even if the request was cancelled meanwhile.
async fn run_blocking<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let span = tracing::Span::current();
    let done = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        span.in_scope(work)
    });
    done.await.map_err(|_| shutting_down())
}

fn shutting_down() -> ApiError {
    ApiError::Unavailable("Agent is shutting down\n".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_has_a_share_of_the_downloads() {
        let downloads = Downloads::default();
        let take_all = |user| std::iter::from_fn(|| downloads.begin(user)).take(99).collect::<Vec<_>>();
        let held = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
        drop(held);
        assert!(downloads.begin("a").is_some());
    }
}
