//! Reads of the model of the cluster, which every master answers from its own state.

use std::{sync::Arc, time::Duration};

use mesarch_cluster_view::{Health, QueryError, View};
use mesarch_http_server::Caller;
use mesarch_proto::cluster::{
    Events, EventsRequest, Freshness, ListRequest, NameRequest, Names, Objects, Queue, QueueRequest,
    RevisionRequest, RevisionText, RunQuery, RunReport, Source, Summary, SummaryRequest,
};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{ApiError, health, validation::invalid};
use crate::{
    context::ServerContext, leader::leadership::Leadership, replica::clock::wall_now,
    security::authorization::Forbidden,
};

/// Maximum time for which a read waits for a change, in milliseconds.
const WAIT_MS_MAX: u32 = 60_000;
/// Maximum time for which a leader waits until a quorum confirms it. It then answers like a follower.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);
/// Maximum length of a name or a search text, in bytes.
const TEXT_BYTES_MAX: usize = 4096;

/// Answers the reads of one caller.
pub(crate) struct Reader<'a> {
    pub(crate) server: &'a ServerContext,
    pub(crate) caller: &'a Caller,
}

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Invalid(text) => invalid(text).into(),
            QueryError::NotFound(..) | QueryError::UnknownRevision(_) | QueryError::UnknownRun(_) => {
                Self::NotFound(error.to_string())
            }
            QueryError::HiddenDefinition => Forbidden::Definition.into(),
            QueryError::Ambiguous(text) => Self::Ambiguous(text),
        }
    }
}

fn check_length(field: &str, text: &str) -> Result<(), ApiError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(
            invalid(format!("{field}: {} bytes exceed the limit of {TEXT_BYTES_MAX}", text.len())).into()
        );
    }
    Ok(())
}

impl Reader<'_> {
    pub(crate) async fn summary(&self, request: SummaryRequest) -> Result<Summary, ApiError> {
        let (summary, source) = self.read(request.freshness, |view, health| Ok(view.summary(health))).await?;
        Ok(Summary { source, ..summary })
    }

    pub(crate) async fn queue(&self, request: QueueRequest) -> Result<Queue, ApiError> {
        check_length("role", &request.role)?;
        let (queue, source) =
            self.read(request.freshness, move |view, health| Ok(view.queue(&request, health))).await?;
        Ok(Queue { source, ..queue })
    }

    pub(crate) async fn list(&self, request: ListRequest) -> Result<Objects, ApiError> {
        check_length("search", &request.search)?;
        let (objects, source) =
            self.read(request.freshness, move |view, health| view.list(&request, health)).await?;
        Ok(Objects { source, ..objects })
    }

    pub(crate) async fn get(&self, request: NameRequest) -> Result<Objects, ApiError> {
        check_length("name", &request.name)?;
        let (objects, source) =
            self.read(request.freshness, move |view, health| view.get(&request, health)).await?;
        Ok(Objects { source, ..objects })
    }

    pub(crate) async fn resolve(&self, request: NameRequest) -> Result<Objects, ApiError> {
        check_length("name", &request.name)?;
        let (objects, source) = self.read(request.freshness, move |view, _| view.resolve(&request)).await?;
        Ok(Objects { source, ..objects })
    }

    pub(crate) async fn complete(&self, request: NameRequest) -> Result<Names, ApiError> {
        let (names, source) = self.read(request.freshness, move |view, _| view.complete(&request)).await?;
        Ok(Names { source, ..names })
    }

    pub(crate) async fn events(&self, request: EventsRequest) -> Result<Events, ApiError> {
        check_length("search", &request.search)?;
        let is_admin = self.caller.is_admin;
        let (events, source) =
            self.read(request.freshness, move |view, _| view.events(&request, is_admin)).await?;
        Ok(Events { source, ..events })
    }

    pub(crate) async fn revision(&self, request: RevisionRequest) -> Result<RevisionText, ApiError> {
        check_length("stack", &request.stack)?;
        let (text, source) =
            self.read(request.freshness, move |view, _| view.revision_text(&request)).await?;
        Ok(RevisionText { source, ..text })
    }

    pub(crate) async fn run(&self, query: RunQuery) -> Result<RunReport, ApiError> {
        check_length("stack", &query.stack)?;
        check_length("job", &query.job)?;
        let (report, source) = self.read(query.freshness, move |view, _| view.run_report(&query)).await?;
        Ok(RunReport { source, ..report })
    }

    /// Calls `answer` on a blocking thread, with a view that is as fresh as requested.
    async fn read<T: Send + 'static>(
        &self,
        freshness: Option<Freshness>,
        answer: impl FnOnce(&View, &Health) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<(T, Option<Source>), ApiError> {
        let server = self.server;
        let Freshness { min_index, wait_ms } = freshness.unwrap_or_default();
        if wait_ms > WAIT_MS_MAX {
            return Err(invalid(format!("wait_ms: {wait_ms} exceeds the limit of {WAIT_MS_MAX}")).into());
        }
        if let Some(index) = min_index
            && wait_ms > 0
        {
            self.wait_for(index, Duration::from_millis(wait_ms.into())).await?;
        }

        let is_leading = matches!(*server.leadership.borrow(), Leadership::Leading(_));
        let is_leader = is_leading
            && matches!(timeout(CONFIRMATION_WAIT, server.consensus.read_barrier()).await, Ok(Ok(())));
        let health = health::current(server).await;

        // The age is read before the state, so that the state is never older than reported.
        let age = server.consensus.staleness();
        let newest = server.newest().index;
        let views = server.views.clone();
        let handles = server.handles.clone();
        let permissions = self.caller.permissions.clone();
        let read = move || {
            let view =
                views.get(&permissions, &health.allocation.agents, min_index.unwrap_or(newest), || {
                    handles.newest()
                });
            answer(&view, &health).map(|answer| (answer, view.index, view.built, view.is_restricted))
        };
        let result = server.view_pool.run(read).await.map_err(|_| ApiError::TooManyReads)?;
        let (answer, index, built, is_partial) = result.map_err(|error| match ApiError::from(error) {
            // An error has no source, which would show how old it is.
            ApiError::NotFound(text) if !is_leader => ApiError::UnconfirmedNotFound(text),
            other => other,
        })?;

        let now = wall_now();
        let cached_ms = if index < newest { now.0.saturating_sub(built.0) } else { 0 };
        let source = Source {
            node: server.options.node_id(),
            address: server.identity.address().to_owned(),
            index,
            time: now.0 as f64 / 1000.0,
            is_leader,
            is_partial,
            age_ms: age.map(|age| age.as_millis() as u64 + cached_ms),
        };
        Ok((answer, Some(source)))
    }

    /// Waits for at most `limit` until this master has applied the entry `index`, and may build a view of it.
    async fn wait_for(&self, index: u64, limit: Duration) -> Result<(), ApiError> {
        let deadline = Instant::now() + limit;
        let mut applied = self.server.consensus.applied();
        let changed = async {
            drop(applied.wait_for(|applied| *applied >= index).await.map(drop));
            sleep_until(self.server.views.reuse_until().into()).await;
        };
        tokio::select! {
            _ = timeout_at(deadline, changed) => Ok(()),
            () = self.caller.outdated.cancelled() => Err(ApiError::Unavailable("the permissions have changed; ask again".to_owned())),
        }
    }
}

/// Returns a view that may be some seconds old, but has the log entry `index_min`.
pub(crate) async fn cached_view(
    server: &ServerContext,
    caller: &Caller,
    health: Arc<Health>,
    index_min: u64,
) -> Result<Arc<View>, ApiError> {
    let views = server.views.clone();
    let handles = server.handles.clone();
    let permissions = caller.permissions.clone();
    let get = move || views.get(&permissions, &health.allocation.agents, index_min, || handles.newest());
    server.view_pool.run(get).await.map_err(|_| ApiError::TooManyReads)
}
