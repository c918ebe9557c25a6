//! Limits for unauthenticated connections. A *stranger* is a client that has not proved an identity yet.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Maximum number of such connections, if half of all connections is more. The agents of a large cluster may all be in their
/// handshakes at once.
const CONNECTIONS_MAX: usize = 16_384;
/// Maximum number of unfinished requests without an identity on one connection.
const REQUESTS_MAX: usize = 16;

/// All connections without an identity. At the limit the oldest one is closed, so a client that has a credential always gets in.
#[derive(Debug)]
pub(crate) struct Strangers {
    connections_max: usize,
    per_owner_max: usize,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    by_age: BTreeMap<u64, CancellationToken>,
    next: u64,
    /// Number of connections of each user or executor that cannot be evicted.
    by_owner: HashMap<Arc<str>, usize>,
}

/// The entry of one connection in [`Strangers`].
#[derive(Debug)]
pub(crate) struct Stranger {
    all: Arc<Strangers>,
    number: u64,
    requests: Arc<Semaphore>,
    /// The owner for whom the connection counts.
    owner: OnceLock<Arc<str>>,
    /// Cancelled when the connection must be closed.
    pub(crate) evicted: CancellationToken,
}

impl Strangers {
    /// `connections_max` is the limit for all connections of the port.
    pub(crate) fn new(connections_max: usize) -> Arc<Self> {
        Arc::new(Self {
            connections_max: (connections_max / 2).clamp(1, CONNECTIONS_MAX),
            per_owner_max: (connections_max / 4).max(1),
            open: Mutex::default(),
        })
    }

    /// Adds a new connection.
    pub(crate) fn enter(self: &Arc<Self>) -> Stranger {
        let (mut open, evicted) = (self.open.lock(), CancellationToken::new());
        if open.by_age.len() >= self.connections_max {
            open.by_age.pop_first().inspect(|(_, oldest)| oldest.cancel());
        }
        let number = open.next;
        open.next += 1;
        open.by_age.insert(number, evicted.clone());
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        Stranger { all: self.clone(), number, requests, owner: OnceLock::new(), evicted }
    }
}

impl Stranger {
    /// Protects the connection from eviction, because its client has proved an identity.
    pub(crate) fn leave(&self) {
        self.all.open.lock().by_age.remove(&self.number);
    }

    /// Same as [`leave`](Self::leave), unless a quarter of all connections is already protected for `owner`.
    pub(crate) fn leave_for(&self, owner: &Arc<str>) {
        if self.owner.get().is_some() {
            return;
        }
        let mut open = self.all.open.lock();
        let count = open.by_owner.entry(owner.clone()).or_default();
        if *count < self.all.per_owner_max && self.owner.set(owner.clone()).is_ok() {
            *count += 1;
            open.by_age.remove(&self.number);
        }
    }

    /// Counts a request without an identity. Closes the connection at the limit.
    pub(crate) fn count_request(&self) -> Option<OwnedSemaphorePermit> {
        self.requests.clone().try_acquire_owned().inspect_err(|_| self.evicted.cancel()).ok()
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        self.leave();
        let Some(owner) = self.owner.get() else { return };
        let by_owner = &mut self.all.open.lock().by_owner;
        match by_owner.get_mut(owner) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(by_owner.remove(owner)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_connection_without_an_identity_makes_room() {
        let all = Strangers::new(4);
        let (known, oldest) = (all.enter(), all.enter());
        known.leave();
        let newer = [all.enter(), all.enter()];
        assert!(oldest.evicted.is_cancelled());
        assert!(!newer.iter().chain([&known]).any(|other| other.evicted.is_cancelled()));
    }

    #[test]
    fn too_many_unfinished_requests_close_the_connection() {
        let stranger = Strangers::new(4).enter();
        (0..100).for_each(|_| drop(stranger.count_request()));
        let _open: Vec<_> = (0..REQUESTS_MAX).map(|_| stranger.count_request()).collect();
        assert!(!stranger.evicted.is_cancelled());
        assert!(stranger.count_request().is_none() && stranger.evicted.is_cancelled());
    }

    #[test]
    fn one_owner_cannot_keep_all_connections() {
        let (all, owner) = (Strangers::new(8), Arc::from("eve"));
        let enter = || {
            let connection = all.enter();
            connection.leave_for(&owner);
            connection
        };
        let connections: Vec<_> = (0..8).map(|_| enter()).collect();
        let evicted: Vec<_> = connections.iter().map(|it| it.evicted.is_cancelled()).collect();
        assert_eq!(evicted, [false, false, true, true, false, false, false, false]);
        drop(connections);
        assert!(all.open.lock().by_owner.is_empty());
    }
}
