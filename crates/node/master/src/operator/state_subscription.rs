//! Subscriptions of operators to all changes of the state.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_http_server::Caller;
use mesarch_mesos_api::{ContentType, recordio};
use mesarch_render::{StateVersion, v1};
use mesarch_state::Viewer;
use tokio::sync::oneshot;

use super::{
    ApiError,
    reads::{ReadSource, snapshot},
};
use crate::{
    context::ServerContext,
    leader::{
        events::HEARTBEAT_INTERVAL,
        operator_streams::{CloseReason, Records, Subscription, queue},
    },
    metrics,
    replica::state_events::StateDelta,
};

/// An active subscription to state changes.
pub(crate) struct StateSubscription {
    /// RecordIO records: the state, a HEARTBEAT, and then all changes.
    pub(crate) records: Records,
    /// The version of the state in the first record.
    pub(crate) version: StateVersion,
    /// Receives the reason when the stream ends.
    pub(crate) end: oneshot::Receiver<CloseReason>,
}

/// Subscribes to state changes.
pub(crate) async fn subscribe(
    server: &ServerContext,
    caller: Arc<Caller>,
    source: &ReadSource,
    content_type: ContentType,
) -> Result<StateSubscription, ApiError> {
    // Subscribe before reading the state, so that no change in between is missed.
    let events = server.handles.events.follow();

    let seconds = HEARTBEAT_INTERVAL.as_secs_f64();
    let permissions = caller.permissions.clone();
    let first = snapshot(server, source, move |published| {
        recordio::encode(&v1::subscribed(&published.state, Viewer(&permissions), content_type, seconds))
    });
    let (first, version) = first.await?;

    let heartbeat = recordio::encode_message(content_type, &v1::heartbeat());
    let (queue, records) = queue([first, heartbeat.clone()], &server.state_copies);
    let leader = source.leader().map(|leader| (leader.term, server.leadership.clone()));
    if !Viewer(&caller.permissions).sees_all_details() {
        server.subscribers.make_room_for_private(caller.name());
    }
    let permit = server.subscribers.enter(caller.name());
    let from = version.index;
    let subscription =
        Subscription { permit, events, from, content_type, caller, leader, queue, heartbeat, write: encode };

    let (end_sender, end) = oneshot::channel();
    tokio::spawn(async move {
        let end = subscription.run().await;
        metrics::subscriber_ended(end.why());
        if !matches!(end, CloseReason::Gone | CloseReason::Replaced) {
            tracing::info!(why = end.why(), "closed an operator's event stream");
        }
        // The receiver may be gone.
        let _ = end_sender.send(end);
    });
    Ok(StateSubscription { records, version, end })
}

/// Encodes the events of one state change as RecordIO records.
fn encode(delta: &StateDelta, viewer: Viewer<'_>, content_type: ContentType) -> Vec<Bytes> {
    let events = v1::events_of(&delta.before.state, &delta.after.state, &delta.changes, viewer);
    events.iter().map(|event| recordio::encode_message(content_type, event)).collect()
}
