//! Remembers the IP addresses of a member's name. Only the first connection waits for a lookup.
//!
//! Each later connection uses the known addresses, and starts a lookup in the background for the next one. A slow or failed
//! name server therefore delays no election, and a member whose address has changed is found again.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum time between the starts of two lookups of a name.
const LOOKUP_EVERY: Duration = Duration::from_secs(1);
/// Duration above which a lookup is logged as slow.
const SLOW_LOOKUP: Duration = Duration::from_millis(200);

/// Resolves one `host:port`. Clones share their data.
#[derive(Clone)]
pub(super) struct Resolver {
    name: Arc<str>,
    known: watch::Sender<Lookups>,
}

#[derive(Default)]
struct Lookups {
    /// Result of the last successful lookup.
    addresses: Vec<String>,
    /// Error of the last lookup, if it failed.
    error: Option<String>,
    was_slow: bool,
    began: Option<Instant>,
    is_running: bool,
}

impl Resolver {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.into(), known: watch::Sender::default() }
    }

    /// Calls `connect` with one address after the other, until a call succeeds. The result is a refused connection only if
    /// every address has refused.
    pub(super) async fn connect<T, F>(&self, connect: impl Fn(String) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut failure = io::Error::from(io::ErrorKind::ConnectionRefused);
        for address in self.addresses().await? {
            match connect(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) if failure.kind() == io::ErrorKind::ConnectionRefused => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Returns at least one address.
    async fn addresses(&self) -> io::Result<Vec<String>> {
        // The simulated network resolves its names itself.
        if cfg!(feature = "turmoil") || self.name.parse::<SocketAddr>().is_ok() {
            return Ok(vec![self.name.to_string()]);
        }
        if self.known.send_if_modified(Lookups::begin) {
            // The lookup blocks a thread and cannot be cancelled. The system's resolver limits its duration.
            tokio::spawn(self.clone().look_up());
        }
        let mut known = self.known.subscribe();
        let known = known.wait_for(|known| !known.addresses.is_empty() || !known.is_running).await;
        let known = known.map_err(io::Error::other)?;
        if known.addresses.is_empty() {
            let error = known.error.as_deref().unwrap_or("it has no address");
            return Err(io::Error::other(format!("cannot resolve {}: {error}", self.name)));
        }
        Ok(known.addresses.clone())
    }

    async fn look_up(self) {
        let (name, began) = (&*self.name, Instant::now());
        let found = tokio::net::lookup_host(name).await;
        let took = began.elapsed();
        self.known.send_modify(|known| {
            let is_slow = took > SLOW_LOOKUP;
            if is_slow && !known.was_slow {
                tracing::warn!(name, ms = took.as_millis(), "slow DNS: the lookup of a master's name took long");
            }
            (known.was_slow, known.is_running) = (is_slow, false);
            match found {
                Ok(found) => (known.addresses, known.error) = (found.map(|address| address.to_string()).collect(), None),
                Err(error) => {
                    if known.error.replace(error.to_string()).is_none() {
                        tracing::warn!(name, %error, known = ?known.addresses, "DNS cannot resolve a master's name");
                    }
                }
            }
        });
    }
}

impl Lookups {
    /// Returns true if a new lookup begins.
    fn begin(&mut self) -> bool {
        let is_due = !self.is_running && self.began.is_none_or(|began| began.elapsed() >= LOOKUP_EVERY);
        if is_due {
            (self.began, self.is_running) = (Some(Instant::now()), true);
        }
        is_due
    }
}

#[cfg(all(test, not(feature = "turmoil")))]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_the_first_connection_waits_for_a_lookup() {
        let resolver = Resolver::new("localhost:5052");
        let first = resolver.addresses().await.unwrap();
        assert!(first.iter().all(|address| address.parse::<SocketAddr>().is_ok()), "{first:?}");
        resolver
            .known
            .send_modify(|known| (known.began, known.addresses) = (None, vec!["192.0.2.1:5052".into()]));
        assert_eq!(resolver.addresses().now_or_never().expect("no wait").unwrap(), ["192.0.2.1:5052"]);
        resolver.known.subscribe().wait_for(|known| !known.is_running).await.unwrap();
        assert_eq!(resolver.addresses().await.unwrap(), first, "the changed address is found");
    }

    #[tokio::test]
    async fn a_failed_lookup_keeps_the_known_addresses() {
        let resolver = Resolver::new("no port");
        assert!(resolver.addresses().await.unwrap_err().to_string().contains("cannot resolve no port"));
        resolver.known.send_modify(|known| known.addresses = vec!["192.0.2.1:5052".into()]);
        resolver.clone().look_up().await;
        assert_eq!(resolver.addresses().await.unwrap(), ["192.0.2.1:5052"]);
    }

    #[tokio::test]
    async fn a_member_refuses_connections_only_if_all_its_addresses_do() {
        use io::ErrorKind::{ConnectionRefused, TimedOut};
        let resolver = Resolver::new("master:5052");
        resolver
            .known
            .send_modify(|known| (known.is_running, known.addresses) = (true, vec!["0".into(), "1".into()]));
        for (kinds, expected) in [
            ([ConnectionRefused, ConnectionRefused], ConnectionRefused),
            ([ConnectionRefused, TimedOut], TimedOut),
            ([TimedOut, ConnectionRefused], TimedOut),
        ] {
            let fail = |address: String| async move {
                Err::<(), _>(kinds[address.parse::<usize>().unwrap()].into())
            };
            assert_eq!(resolver.connect(fail).await.unwrap_err().kind(), expected);
        }
    }
}
