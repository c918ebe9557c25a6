//! Limits for unauthenticated connections. A *stranger* is a client that has not proved an identity yet.
//!
//! [`Shares`] counts only the connections with an owner: strangers have no name to count by, so they are
//! evicted by age.
//!
//! Strangers have two [budgets](Budget): one for the bytes that they send, and one for the memory that their
//! HTTP input causes. Little traffic can use up the second one. It therefore does not include TLS handshakes,
//! and a client with a credential is in it only until its first request is authenticated. An agent is
//! never in it, because its handshake proves its identity.

use std::sync::{Arc, OnceLock};

use mesarch_types::Shares;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::stranger_budget::{Account, Budget};

/// Maximum number of such connections, if half of all connections is more. The agents of a large cluster may
/// all be in their handshakes at once.
const CONNECTIONS_MAX: usize = 16_384;
/// Maximum number of unfinished requests without an identity on one connection.
const REQUESTS_MAX: usize = 16;
/// Maximum number of bytes that all open connections without an identity have sent. The server may still hold
/// all of them.
const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// Maximum [cost](crate::input_cost) of the HTTP input of these connections, in bytes.
const DECODED_BYTES_MAX: usize = 128 << 20;

/// All connections without an identity. At a limit the oldest one is closed, so a client that has a
/// credential always gets in.
#[derive(Debug)]
pub(crate) struct Strangers {
    received: Arc<Budget>,
    decoded: Arc<Budget>,
    per_owner_max: usize,
    /// Number of connections of each user or executor that cannot be evicted.
    by_owner: Mutex<Shares>,
}

/// The entry of one connection in [`Strangers`].
#[derive(Debug)]
pub(crate) struct Stranger {
    all: Arc<Strangers>,
    /// Pays for the input of the socket.
    pub(crate) received: Arc<Account>,
    /// Pays for the input of the HTTP decoder.
    pub(crate) decoded: Arc<Account>,
    requests: Arc<Semaphore>,
    /// The owner for whom the connection counts.
    owner: OnceLock<Arc<str>>,
    /// Cancelled when the connection must be closed.
    pub(crate) evicted: CancellationToken,
}

impl Strangers {
    /// `connections_max` is the limit for all connections of the port.
    pub(crate) fn new(connections_max: usize) -> Arc<Self> {
        let strangers_max = (connections_max / 2).clamp(1, CONNECTIONS_MAX);
        Arc::new(Self {
            received: Budget::new(strangers_max, RECEIVED_BYTES_MAX),
            decoded: Budget::new(strangers_max, DECODED_BYTES_MAX),
            per_owner_max: (connections_max / 8).max(1),
            by_owner: Mutex::default(),
        })
    }

    /// Adds a new connection.
    pub(crate) fn enter(self: &Arc<Self>) -> Stranger {
        let evicted = CancellationToken::new();
        let received = self.received.account(evicted.clone());
        // A connection counts even if it sends nothing.
        received.charge(0);

        Stranger {
            all: self.clone(),
            received,
            decoded: self.decoded.account(evicted.clone()),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            owner: OnceLock::new(),
            evicted,
        }
    }
}

impl Stranger {
    /// Protects the connection from eviction, because its client has proved an identity.
    pub(crate) fn leave(&self) {
        self.received.close();
        self.decoded.close();
    }

    /// Same as [`leave`](Self::leave), unless an eighth of all connections is already protected for `owner`.
    pub(crate) fn leave_for(&self, owner: &Arc<str>) {
        if self.owner.get().is_some() {
            return;
        }

        let mut by_owner = self.all.by_owner.lock();
        // Another request on this connection may have set the owner before this one got the lock.
        if self.owner.get().is_none() && by_owner.try_add(owner, 1, self.all.per_owner_max) {
            self.owner.get_or_init(|| owner.clone());
            drop(by_owner);
            self.leave();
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
        if let Some(owner) = self.owner.get() {
            self.all.by_owner.lock().release(owner, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_connection_without_an_identity_makes_room() {
        let all = Strangers::new(4);
        let known = all.enter();
        let oldest = all.enter();
        known.leave();
        let newer = [all.enter(), all.enter()];
        assert!(oldest.evicted.is_cancelled());
        assert!(!newer.iter().chain([&known]).any(|other| other.evicted.is_cancelled()));
    }

    #[test]
    fn too_many_unfinished_requests_close_the_connection() {
        let stranger = Strangers::new(4).enter();
        for _ in 0..100 {
            drop(stranger.count_request());
        }
        let _open: Vec<_> = (0..REQUESTS_MAX).map(|_| stranger.count_request()).collect();
        assert!(!stranger.evicted.is_cancelled());
        assert!(stranger.count_request().is_none() && stranger.evicted.is_cancelled());
    }

    #[test]
    fn one_owner_cannot_keep_all_connections() {
        let all = Strangers::new(16);
        let owner = Arc::from("eve");
        let enter = || {
            let connection = all.enter();
            connection.leave_for(&owner);
            connection
        };
        let connections: Vec<_> = (0..12).map(|_| enter()).collect();
        let evicted: Vec<_> = connections.iter().map(|it| it.evicted.is_cancelled()).collect();
        assert_eq!(evicted, [&[false, false, true, true][..], &[false; 8]].concat());
        drop(connections);
        assert_eq!(*all.by_owner.lock(), Shares::default());
    }
}
