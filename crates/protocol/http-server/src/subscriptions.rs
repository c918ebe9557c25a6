//! Connections of subscribed clients. They stay open while they are idle.
//!
//! Clients built on libmesos hold two connections: one reads the event stream, the other one sends the calls.
//! If either connection ends, the client considers itself disconnected: an executor may then kill its tasks,
//! and a scheduler loses its offers. So the idle timeout does not apply to
//! - the connection on which a client with an open event stream sent its last call, and
//! - connections without any request yet, from an address with open event streams: at most
//!   [`UNUSED_PER_STREAM_MAX`] for each stream. Before the first call nothing else tells whose connection it
//!   is.
//!
//! When the event stream ends, the timeout applies again.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::IpAddr,
    sync::Arc,
};

use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;

use crate::connection_timeouts::{ConnectionTimeouts, RequestGuard, TimeoutReason};

/// Connections without a request that may stay open for each event stream of the same address. libmesos needs
/// one; the others allow for port scanners and health checks on the same host.
const UNUSED_PER_STREAM_MAX: usize = 4;
/// Names a subscription: in the response to SUBSCRIBE, and in every later call.
const STREAM_ID: HeaderName = HeaderName::from_static("mesos-stream-id");

/// Identifies a client's subscription.
///
/// By default this is the header `Mesos-Stream-Id` of the response or the request. Handlers of protocols
/// without this header add a `SubscriptionId` to the extensions of their responses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SubscriptionId(Arc<[u8]>);

impl SubscriptionId {
    /// An id that is unique among the subscriptions of one port.
    pub fn new(id: &[u8]) -> Self {
        Self(id.into())
    }

    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        headers.get(&STREAM_ID).map(|id| Self::new(id.as_bytes()))
    }
}

/// The open event streams of one port.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    clients: HashMap<SubscriptionId, Client>,
    hosts: HashMap<IpAddr, Host>,
}

#[derive(Debug, Default)]
struct Client {
    streams: usize,
    /// Keeps the connection of the last call open.
    last_call: Option<RequestGuard>,
}

#[derive(Debug, Default)]
struct Host {
    streams: usize,
    /// Connections that stay open without a request.
    unused: usize,
}

/// An open event stream.
#[derive(Debug)]
pub(crate) struct OpenStream {
    subscriptions: Arc<Subscriptions>,
    client: SubscriptionId,
    host: IpAddr,
}

/// A connection that stays open although it has sent no request in time.
struct Unused<'a> {
    subscriptions: &'a Subscriptions,
    host: IpAddr,
}

impl Subscriptions {
    /// Records an event stream of `client` until the result is dropped.
    pub(crate) fn open(self: &Arc<Self>, client: SubscriptionId, host: IpAddr) -> OpenStream {
        let mut open = self.open.lock();
        open.clients.entry(client.clone()).or_default().streams += 1;
        open.hosts.entry(host).or_default().streams += 1;
        drop(open);
        OpenStream { subscriptions: self.clone(), client, host }
    }

    /// Records the connection of a call. It stays open until the client's event stream ends or another
    /// connection replaces it.
    pub(crate) fn called(&self, client: &SubscriptionId, connection: &Arc<ConnectionTimeouts>) {
        let mut open = self.open.lock();
        let Some(client) = open.clients.get_mut(client) else { return };
        if !client.last_call.as_ref().is_some_and(|last| last.is_on(connection)) {
            client.last_call = Some(connection.busy());
        }
    }

    /// Waits until the connection must be closed.
    pub(crate) async fn timed_out(&self, connection: &ConnectionTimeouts, host: IpAddr) -> TimeoutReason {
        let mut kept = None;
        loop {
            let reason = connection.timed_out().await;
            drop(kept.take());
            if reason != TimeoutReason::Idle || connection.has_request() {
                return reason;
            }

            kept = self.keep_unused(host);
            if kept.is_none() {
                return reason;
            }

            connection.restart();
        }
    }

    fn keep_unused(&self, host: IpAddr) -> Option<Unused<'_>> {
        let mut open = self.open.lock();
        let known = open.hosts.get_mut(&host)?;
        if known.unused >= known.streams * UNUSED_PER_STREAM_MAX {
            return None;
        }

        known.unused += 1;
        Some(Unused { subscriptions: self, host })
    }
}

impl Open {
    fn change_host(&mut self, host: IpAddr, change: impl FnOnce(&mut Host)) {
        if let Entry::Occupied(mut known) = self.hosts.entry(host) {
            change(known.get_mut());
            if known.get().streams == 0 && known.get().unused == 0 {
                known.remove();
            }
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut open = self.subscriptions.open.lock();
        open.change_host(self.host, |host| host.streams -= 1);

        if let Entry::Occupied(mut client) = open.clients.entry(self.client.clone()) {
            client.get_mut().streams -= 1;
            if client.get().streams == 0 {
                client.remove();
            }
        }
    }
}

impl Drop for Unused<'_> {
    fn drop(&mut self) {
        self.subscriptions.open.lock().change_host(self.host, |host| host.unused -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, time::Duration};

    use tokio::time::timeout;

    use super::*;

    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(600);
    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn client(id: &str) -> SubscriptionId {
        SubscriptionId::new(id.as_bytes())
    }

    async fn closes(subscriptions: &Subscriptions, connection: &ConnectionTimeouts, host: IpAddr) -> bool {
        timeout(5 * SHORT, subscriptions.timed_out(connection, host)).await.is_ok()
    }

    #[tokio::test]
    async fn the_connection_of_the_last_call_stays_open_as_long_as_the_stream() {
        let subscriptions = Arc::new(Subscriptions::default());
        let stream = subscriptions.open(client("a"), HOST);
        let older = ConnectionTimeouts::new(LONG, SHORT);
        let newer = ConnectionTimeouts::new(LONG, SHORT);
        let other = ConnectionTimeouts::new(LONG, SHORT);
        for (id, connection) in [("a", &older), ("a", &newer), ("b", &other)] {
            drop(connection.busy());
            subscriptions.called(&client(id), connection);
        }
        assert!(closes(&subscriptions, &older, HOST).await, "a newer connection replaced it");
        assert!(closes(&subscriptions, &other, HOST).await, "its client has no stream");
        assert!(!closes(&subscriptions, &newer, HOST).await);
        drop(stream);
        assert!(closes(&subscriptions, &newer, HOST).await);
        assert!(subscriptions.open.lock().clients.is_empty() && subscriptions.open.lock().hosts.is_empty());
    }

    #[tokio::test]
    async fn unused_connections_stay_open_in_proportion_to_the_streams_of_their_address() {
        let subscriptions = Arc::new(Subscriptions::default());
        let stream = subscriptions.open(client("a"), HOST);
        let stranger = ConnectionTimeouts::new(SHORT, LONG);
        assert!(closes(&subscriptions, &stranger, Ipv4Addr::new(10, 0, 0, 1).into()).await);
        let unused: Vec<_> =
            (0..=UNUSED_PER_STREAM_MAX).map(|_| ConnectionTimeouts::new(SHORT, LONG)).collect();
        let closed =
            futures::future::join_all(unused.iter().map(|it| closes(&subscriptions, it, HOST))).await;
        assert_eq!(closed.into_iter().filter(|closed| *closed).count(), 1);
        drop(stream);
        assert!(closes(&subscriptions, &ConnectionTimeouts::new(SHORT, LONG), HOST).await);
        assert!(subscriptions.open.lock().hosts.is_empty());
    }
}
