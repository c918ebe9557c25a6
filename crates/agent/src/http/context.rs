//! Shared context for all request handlers.

use std::{sync::Arc, time::Duration};

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use mesarch_http_server::{BodyLimits, BodyReader, Caller, RequestContext};
use mesarch_mesos_api::Query;
use serde_json::Value;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::timeout,
};

use super::{authenticator::Authenticator, authorization::View};
use crate::{
    background_tasks::Tasks,
    executor_tokens::ExecutorTokens,
    loop_progress::LoopProgress,
    requests::Request,
    sessions::Sessions,
    snapshot::{AgentSnapshot, StartupInfo},
};

/// Renders the page `/metrics`.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// Maximum number of responses that are rendered at the same time, and the maximum time that a request waits for its
/// turn.
const READS_MAX: usize = 2;
const READ_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time for the main loop to answer a reader.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(15);
/// Maximum number of files and directories that are read at the same time. They have their own limit, because a disk that does
/// not answer blocks its readers for good.
const FILE_READS_MAX: usize = 8;
/// Maximum number of concurrent downloads.
const DOWNLOADS_MAX: usize = 16;

/// Context of a request handler. All fields except `caller` and `bodies` are the same for all requests.
#[derive(Clone)]
pub(crate) struct HandlerContext {
    pub(super) caller: Arc<Caller>,
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) bodies: BodyReader,
    pub(super) tokens: ExecutorTokens,
    pub(super) requests: mpsc::Sender<Request>,
    pub(super) metrics: Option<RenderMetrics>,
    pub(super) facts: Arc<StartupInfo>,
    pub(super) tasks: Tasks,
    pub(super) sessions: Sessions,
    pub(super) downloads: Arc<Semaphore>,
    pub(super) progress: LoopProgress,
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
        facts: Arc<StartupInfo>,
        tasks: Tasks,
        sessions: Sessions,
        port: PortSettings,
        progress: LoopProgress,
    ) -> Self {
        let places = |count| Arc::new(Semaphore::new(count));
        Self {
            caller: Caller::unknown(),
            authenticator: port.authenticator,
            bodies: BodyReader::new(port.bodies),
            tokens: port.tokens,
            requests,
            metrics,
            facts,
            tasks,
            sessions,
            downloads: places(DOWNLOADS_MAX),
            progress,
            reads: places(READS_MAX),
            file_reads: places(FILE_READS_MAX),
        }
    }

    /// Returns the context for one request.
    pub(super) fn of(&self, request: RequestContext) -> Self {
        Self { caller: request.caller, bodies: request.bodies, ..self.clone() }
    }

    /// Renders a response from the part of a snapshot that the caller may see. The main loop only takes the snapshot, and a separate thread
    /// renders it, so readers do not delay tasks.
    pub(super) async fn rendered(
        &self,
        view: View,
        render: impl FnOnce(&AgentSnapshot) -> Response + Send + 'static,
    ) -> Response {
        let Some(turn) = turn(&self.reads).await else { return busy() };
        let Some(mut snapshot) = self.snapshot().await else { return self.no_snapshot() };
        let permissions = self.caller.permissions.clone();
        let render = move || {
            snapshot.restrict(&permissions, view);
            render(&snapshot)
        };
        in_turn(turn, render).await
    }

    /// Takes a snapshot of the agent. Returns `None` if the agent is shutting down, or if its main loop does not answer in time.
    pub(super) async fn snapshot(&self) -> Option<Box<AgentSnapshot>> {
        let (reply, answer) = oneshot::channel();
        let snapshot = async {
            self.requests.send(Request::State { reply }).await.ok()?;
            answer.await.ok()
        };
        timeout(SNAPSHOT_WITHIN, snapshot).await.ok().flatten()
    }

    /// Response for a request that needs a snapshot, if there is none.
    pub(super) fn no_snapshot(&self) -> Response {
        if self.requests.is_closed() {
            return ending();
        }
        let silent = "the agent does not answer in time; the disk of its work directory may be slow\n";
        (StatusCode::SERVICE_UNAVAILABLE, silent).into_response()
    }

    /// Runs work on files on a separate thread.
    pub(super) async fn blocking(&self, work: impl FnOnce() -> Response + Send + 'static) -> Response {
        match turn(&self.file_reads).await {
            Some(turn) => in_turn(turn, work).await,
            None => busy(),
        }
    }
}

async fn turn(places: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    timeout(READ_WITHIN, places.clone().acquire_owned()).await.ok()?.ok()
}

/// Runs `work` and then releases the permit, even if the request was cancelled meanwhile.
async fn in_turn(turn: OwnedSemaphorePermit, work: impl FnOnce() -> Response + Send + 'static) -> Response {
    let span = tracing::Span::current();
    let done = tokio::task::spawn_blocking(move || {
        let response = span.in_scope(work);
        drop(turn);
        response
    });
    done.await.unwrap_or_else(|_| ending())
}

fn busy() -> Response {
    let busy = "too many concurrent readers; try again later\n";
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], busy).into_response()
}

/// Response for a request that arrives after the main loop has ended.
pub(super) fn ending() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, "Agent is shutting down\n").into_response()
}

/// Creates a JSON or JSONP response.
pub(super) fn answer(value: &Value, query: &Query) -> Response {
    let (body, kind) = query.wrap(value.to_string().into_bytes());
    ([(header::CONTENT_TYPE, kind)], body).into_response()
}

pub(super) fn not_implemented(what: &str) -> Response {
    (StatusCode::NOT_IMPLEMENTED, format!("not implemented: {what}\n")).into_response()
}
