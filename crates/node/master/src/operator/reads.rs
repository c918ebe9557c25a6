//! Reads of the state.
//!
//! The client chooses the consistency of a read, see [`Consistency`].

use std::{sync::Arc, time::Duration};

use mesarch_http_server::{Caller, Consistency, RequestContext};
use mesarch_render::{CacheKey, LeaderInfo, RenderError, Rendered, ResponseKind, StateVersion, v0, v1};
use mesarch_state::{Published, Viewer};
use mesarch_types::acl::Action;

use super::{ApiError, leader, validation::invalid};
use crate::{context::ServerContext, leader::LeaderHandle};

/// Maximum time that a read waits until it may start.
const READ_WAIT: Duration = Duration::from_secs(10);

/// The role in which this master serves a read.
#[derive(Clone, Debug)]
pub(crate) enum ReadSource {
    /// This master leads, and serves a linearizable read.
    Leader(Arc<LeaderHandle>),
    /// This master serves a stale read, regardless of who leads.
    Anyone,
}

impl ReadSource {
    /// Fails if another master must serve the read.
    pub(crate) async fn of(server: &ServerContext, context: &RequestContext) -> Result<Self, ApiError> {
        match context.consistency {
            None => Err(invalid("consistency: must be linearizable or stale").into()),
            Some(Consistency::Stale) => Ok(Self::Anyone),
            Some(Consistency::Linearizable) => Ok(Self::Leader(leader(server).await?)),
        }
    }

    /// Returns the leader's handle, or `None` for stale reads.
    pub(crate) fn leader(&self) -> Option<&Arc<LeaderHandle>> {
        match self {
            Self::Leader(leader) => Some(leader),
            Self::Anyone => None,
        }
    }

    /// Returns an error if this master cannot guarantee the consistency of the read at the moment.
    pub(crate) async fn confirm(&self, server: &ServerContext) -> Result<(), ApiError> {
        let confirmed = match self {
            Self::Anyone => Ok(()),
            Self::Leader(_) => server.consensus.read_barrier().await,
        };
        confirmed.map_err(|error| {
            tracing::debug!(%error, "rejected a read: this master may no longer be the leader");
            ApiError::NoLeader
        })
    }
}

/// Renders the part of the newest state that the caller may see. Identical concurrent reads share one
/// response.
pub(crate) async fn render(
    server: &ServerContext,
    caller: &Caller,
    source: &ReadSource,
    kind: ResponseKind,
    gzip: bool,
) -> Result<Rendered, ApiError> {
    match kind {
        ResponseKind::V0(v0::Read::MaintenanceSchedule, _)
        | ResponseKind::V1(v1::Read::MaintenanceSchedule, _) => {
            caller.permissions.check(Action::GetSchedule, None)?;
        }
        ResponseKind::V0(v0::Read::MaintenanceStatus, _)
        | ResponseKind::V1(v1::Read::MaintenanceStatus, _) => {
            caller.permissions.check(Action::GetMaintenanceStatus, None)?;
        }
        _ => {}
    }

    source.confirm(server).await?;
    let (term, leader) = match source.leader() {
        Some(leader) => {
            let info = LeaderInfo { identity: server.identity.clone(), elected: Some(leader.since) };
            (Some(leader.term), Some(info))
        }
        None => (None, server.last_leader()),
    };

    let key = CacheKey { kind, gzip, term, permissions: caller.permissions.clone() };
    let rendered = async {
        let rendered = server.renderer.rendered(key, leader).await?;
        // The size counts for the user's unread responses. Readers of everything share theirs, and get the
        // first chunk at once.
        if Viewer(&caller.permissions).sees_all_details() { Ok(rendered) } else { rendered.complete().await }
    };
    rendered.await.map_err(|error| match error {
        RenderError::Busy => ApiError::TooManyReads,
        RenderError::Failed => ApiError::Internal(error.to_string()),
    })
}

/// Calls `read` with the newest state on a blocking thread.
pub(crate) async fn snapshot<T: Send + 'static>(
    server: &ServerContext,
    source: &ReadSource,
    read: impl FnOnce(&Published) -> T + Send + 'static,
) -> Result<(T, StateVersion), ApiError> {
    source.confirm(server).await?;
    let Ok(Ok(permit)) = tokio::time::timeout(READ_WAIT, server.reads.clone().acquire_owned()).await else {
        return Err(ApiError::TooManyReads);
    };

    let (published, version) = server.renderer.read();
    // Hold the permit until `read` has returned, even if the client has gone.
    let span = tracing::Span::current();
    let read = move || {
        let _permit = permit;
        span.in_scope(|| read(&published))
    };
    let result = tokio::task::spawn_blocking(read).await.map_err(|error| {
        tracing::error!(%error, "a read failed");
        ApiError::Internal("the response could not be written".to_owned())
    })?;
    Ok((result, version))
}
