//! Limits for unauthenticated connections. A *stranger* is a client that has not proved an identity yet.
//!
//! [`Shares`] counts only the connections with an owner: strangers have no name to count by, so they are evicted by age.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use mesarch_types::Shares;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;

/// Maximum number of such connections, if half of all connections is more. The agents of a large cluster may all be in their
/// handshakes at once.
const CONNECTIONS_MAX: usize = 16_384;
/// Maximum number of unfinished requests without an identity on one connection.
const REQUESTS_MAX: usize = 16;
/// Maximum number of bytes that all open connections without an identity have sent. The server may still hold all of them.
const BYTES_MAX: usize = 64 << 20;

/// All connections without an identity. At a limit the oldest one is closed, so a client that has a credential always gets in.
#[derive(Debug)]
pub(crate) struct Strangers {
    connections_max: usize,
    per_owner_max: usize,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    by_age: BTreeMap<u64, Entry>,
    /// Sum of [`Entry::bytes`].
    bytes: usize,
    next: u64,
    /// Number of connections of each user or executor that cannot be evicted.
    by_owner: Shares,
}

#[derive(Debug)]
struct Entry {
    evicted: CancellationToken,
    /// Number of bytes that the client has sent.
    bytes: usize,
}

impl Open {
    fn remove(&mut self, number: u64) -> Option<Entry> {
        self.by_age.remove(&number).inspect(|entry| self.bytes -= entry.bytes)
    }

    fn evict_oldest(&mut self) {
        let oldest = self.by_age.first_key_value().map(|(number, _)| *number);
        oldest.and_then(|number| self.remove(number)).inspect(|entry| entry.evicted.cancel());
    }
}

/// The entry of one connection in [`Strangers`].
#[derive(Debug)]
pub(crate) struct Stranger {
    all: Arc<Strangers>,
    number: u64,
    requests: Arc<Semaphore>,
    /// The owner for whom the connection counts.
    owner: OnceLock<Arc<str>>,
    /// True once the connection cannot be evicted. Its reads then need no lock.
    has_left: AtomicBool,
    /// Cancelled when the connection must be closed.
    pub(crate) evicted: CancellationToken,
}

impl Strangers {
    /// `connections_max` is the limit for all connections of the port.
    pub(crate) fn new(connections_max: usize) -> Arc<Self> {
        Arc::new(Self {
            connections_max: (connections_max / 2).clamp(1, CONNECTIONS_MAX),
            per_owner_max: (connections_max / 8).max(1),
            open: Mutex::default(),
        })
    }

    /// Adds a new connection.
    pub(crate) fn enter(self: &Arc<Self>) -> Stranger {
        let mut open = self.open.lock();
        let evicted = CancellationToken::new();
        if open.by_age.len() >= self.connections_max {
            open.evict_oldest();
        }
        let number = open.next;
        open.next += 1;
        open.by_age.insert(number, Entry { evicted: evicted.clone(), bytes: 0 });
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        Stranger {
            all: self.clone(),
            number,
            requests,
            owner: OnceLock::new(),
            has_left: AtomicBool::new(false),
            evicted,
        }
    }
}

impl Stranger {
    /// Protects the connection from eviction, because its client has proved an identity.
    pub(crate) fn leave(&self) {
        if !self.has_left.swap(true, Ordering::Relaxed) {
            self.all.open.lock().remove(self.number);
        }
    }

    /// Same as [`leave`](Self::leave), unless an eighth of all connections is already protected for `owner`.
    pub(crate) fn leave_for(&self, owner: &Arc<str>) {
        if self.owner.get().is_some() {
            return;
        }
        let mut open = self.all.open.lock();
        // Another request on this connection may have set the owner before this one got the lock.
        if self.owner.get().is_none() && open.by_owner.try_add(owner, 1, self.all.per_owner_max) {
            self.owner.get_or_init(|| owner.clone());
            drop(open);
            self.leave();
        }
    }

    /// Counts received bytes, and closes the oldest connections while all together have sent too many.
    fn count_bytes(&self, bytes: usize) {
        if self.has_left.load(Ordering::Relaxed) {
            return;
        }
        let mut open = self.all.open.lock();
        let Some(entry) = open.by_age.get_mut(&self.number) else { return };
        entry.bytes += bytes;
        open.bytes += bytes;
        while open.bytes > BYTES_MAX {
            open.evict_oldest();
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
            self.all.open.lock().by_owner.release(owner, 1);
        }
    }
}

/// A socket that counts what a stranger sends.
pub(crate) struct CountedSocket {
    pub(crate) socket: TcpStream,
    /// `None` unless security is required.
    pub(crate) stranger: Option<Arc<Stranger>>,
}

impl AsyncRead for CountedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        if let Some(stranger) = &self.stranger {
            stranger.count_bytes(buffer.filled().len() - before);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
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
        (0..100).for_each(|_| drop(stranger.count_request()));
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
        assert_eq!(all.open.lock().by_owner, Shares::default());
    }

    #[test]
    fn all_strangers_share_one_budget_of_bytes() {
        let all = Strangers::new(100);
        let connections = [(); 4].map(|()| all.enter());
        connections[0].leave();
        connections.iter().for_each(|connection| connection.count_bytes(BYTES_MAX / 2));
        assert_eq!(connections.each_ref().map(|it| it.evicted.is_cancelled()), [false, true, false, false]);
        drop(connections);
        assert_eq!(all.open.lock().bytes, 0);
    }
}
