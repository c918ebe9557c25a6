//! Broadcasts the changes of every applied log entry to subscribers on this master.
//!
//! Subscribers receive all changes in log order, on the leader and on followers.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mesarch_state::{Change, Published};
use tokio::sync::broadcast;

/// Maximum number of log entries that a subscriber can lag behind. A slower subscriber loses entries and gets
/// an error.
const MOMENTS_MAX: usize = 1024;

/// One change of the replicated state.
#[derive(Clone, Debug)]
pub(crate) enum StateEvent {
    /// A log entry was applied.
    Applied(Arc<StateDelta>),
    /// A snapshot of another master replaced the state. The changes in between are unknown.
    Replaced,
}

/// The state before and after one log entry, with the changes in between.
#[derive(Debug)]
pub(crate) struct StateDelta {
    pub(crate) before: Arc<Published>,
    pub(crate) after: Arc<Published>,
    /// Changes made by all commands of the entry, in order.
    pub(crate) changes: Vec<Change>,
    /// The entry as encoded operator events, as JSON and as protobuf. Encoded once for all subscribers that
    /// see everything.
    pub(crate) written: [OnceLock<Vec<Bytes>>; 2],
}

/// Sends state changes to subscribers. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct StateEventBroker(broadcast::Sender<StateEvent>);

impl Default for StateEventBroker {
    fn default() -> Self {
        let (sender, _) = broadcast::channel(MOMENTS_MAX);
        Self(sender)
    }
}

impl StateEventBroker {
    /// Subscribes to all changes from now on. To miss no change, subscribe first and then read the latest
    /// state.
    pub(crate) fn follow(&self) -> broadcast::Receiver<StateEvent> {
        self.0.subscribe()
    }

    /// Publishes an applied entry. Never blocks, and does nothing without subscribers.
    pub(crate) fn applied(&self, before: &Arc<Published>, after: &Arc<Published>, changes: &[Change]) {
        if self.0.receiver_count() > 0 && !changes.is_empty() {
            let before = before.clone();
            let after = after.clone();
            let changes = changes.to_vec();
            let written = Default::default();
            // Sending fails only if the last subscriber has just left.
            let _ =
                self.0.send(StateEvent::Applied(Arc::new(StateDelta { before, after, changes, written })));
        }
    }

    /// Publishes that a snapshot replaced the state.
    pub(crate) fn replaced(&self) {
        let _ = self.0.send(StateEvent::Replaced);
    }
}
