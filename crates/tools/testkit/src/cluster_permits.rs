//! Limits the number of clusters that run at the same time.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum number of clusters that run at the same time in one process. Further tests wait. Tests run in parallel, and
/// on an overloaded machine their timeouts would expire.
pub const CLUSTERS_MAX: usize = 2;

static SLOTS: Semaphore = Semaphore::const_new(CLUSTERS_MAX);

/// Permission to run a cluster. Released when dropped.
pub type ClusterPermit = SemaphorePermit<'static>;

/// Waits for permission to run a cluster. [`Cluster::start`](crate::Cluster::start) calls this function itself. Tests
/// that start a cluster in another way must call it first.
pub async fn slot() -> ClusterPermit {
    SLOTS.acquire().await.expect("nobody closes it")
}
