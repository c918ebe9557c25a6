//! Memory limit for events that the application has not taken yet.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum size of the queued events of one event stream, in bytes. At this limit, the stream is not read
/// until the application takes an event.
pub(crate) const EVENTS_QUEUED_BYTES_MAX: usize = 64 << 20;

/// An event with its share of the limit, which is returned when the application takes the event.
pub(crate) type QueuedEvent<E> = (E, Option<OwnedSemaphorePermit>);

/// Limits the memory of queued events.
#[derive(Clone, Debug)]
pub(crate) struct EventBudget(Arc<Semaphore>);

impl EventBudget {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(EVENTS_QUEUED_BYTES_MAX)))
    }

    /// Returns the share of an event of this size, or `None` if the limit is reached.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.0.clone().try_acquire_many_owned(share(bytes)).ok()
    }

    /// Waits until an event of this size fits. The result is `Some`, because the semaphore is never closed.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.0.clone().acquire_many_owned(share(bytes)).await.ok()
    }
}

/// The share of an event. An event above the limit takes the whole budget.
fn share(bytes: usize) -> u32 {
    bytes.min(EVENTS_QUEUED_BYTES_MAX) as u32
}
