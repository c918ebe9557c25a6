//! Resolves host names, so that a slow DNS server delays only the first connection to a host.
//!
//! Each use of a name starts a new lookup, so a changed address is noticed as soon as DNS reports it. If the
//! lookup takes long or fails, the previous addresses are used.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{Arc, LazyLock},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

/// Maximum time to wait for the first addresses of a name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for newer addresses. A lookup that takes longer counts as slow, and nobody waits for
/// the next one.
const SLOW_AFTER: Duration = Duration::from_millis(100);
/// Time for which the result of a lookup is used without starting another one.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// Maximum number of cached names. At this limit, all names without a running lookup are forgotten.
const NAMES_MAX: usize = 4096;
/// Maximum number of running lookups, each of which has a thread. Further ones fail.
const LOOKUPS_MAX: usize = 256;

static RESOLVER: LazyLock<Resolver> =
    LazyLock::new(|| Resolver::new(|address| Ok(address.to_socket_addrs()?.collect())));

/// Returns the socket addresses of `host:port`.
///
/// # Errors
/// Fails if the name has no address, or if its first lookup takes more than 30 seconds.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.parse() {
        Ok(literal) => Ok(vec![literal]),
        Err(_) => RESOLVER.resolve(address).await,
    }
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

#[derive(Clone)]
struct Resolver {
    lookup: Arc<Lookup>,
    cache: Arc<Mutex<Cache>>,
}

#[derive(Default)]
struct Cache {
    names: HashMap<String, watch::Sender<Name>>,
    lookups: usize,
}

#[derive(Default)]
struct Name {
    addresses: Vec<SocketAddr>,
    /// The reason if the last lookup has failed.
    error: Option<String>,
    answered: Option<Instant>,
    is_running: bool,
    is_slow: bool,
    was_reported_slow: bool,
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { lookup: Arc::new(lookup), cache: Arc::default() }
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let shared = self.refresh(address);
        let refresh_wait = match &*shared.borrow() {
            name if name.addresses.is_empty() => Some(LOOKUP_TIMEOUT),
            name => (!name.is_slow).then_some(SLOW_AFTER),
        };
        if let Some(refresh_wait) = refresh_wait
            && timeout(refresh_wait, shared.subscribe().wait_for(|name| !name.is_running)).await.is_err()
        {
            shared.send_modify(|name| name.is_slow = true);
        }
        let name = shared.borrow();
        if !name.addresses.is_empty() {
            return Ok(name.addresses.clone());
        }
        let late = || format!("no answer from DNS within {} s", LOOKUP_TIMEOUT.as_secs());
        Err(io::Error::other(name.error.clone().filter(|_| !name.is_running).unwrap_or_else(late)))
    }

    /// Starts a lookup unless one is running or has just ended.
    fn refresh(&self, address: &str) -> watch::Sender<Name> {
        let mut cache = self.cache.lock();
        if cache.names.len() >= NAMES_MAX {
            cache.names.retain(|_, name| name.borrow().is_running);
        }
        let shared = cache.names.entry(address.to_owned()).or_default().clone();
        shared.send_if_modified(|name| {
            if !name.is_running && name.answered.is_none_or(|at| at.elapsed() >= FRESH_FOR) {
                match self.spawn(&mut cache, address, shared.clone()) {
                    Ok(()) => name.is_running = true,
                    Err(error) => name.error = Some(error.to_string()),
                }
            }
            false
        });
        shared
    }

    /// A lookup cannot be cancelled. It does not run in the blocking pool, because a runtime waits for that
    /// pool at its end.
    fn spawn(&self, cache: &mut Cache, address: &str, shared: watch::Sender<Name>) -> io::Result<()> {
        if cache.lookups >= LOOKUPS_MAX {
            return Err(io::Error::other(format!("{LOOKUPS_MAX} other names are waiting for DNS")));
        }
        let resolver = self.clone();
        let address = address.to_owned();
        thread::Builder::new().name("dns".to_owned()).spawn(move || {
            let began = Instant::now();
            let result = (resolver.lookup)(&address);
            resolver.cache.lock().lookups -= 1;
            shared.send_modify(|name| name.finish(&address, result, began.elapsed()));
        })?;
        cache.lookups += 1;
        Ok(())
    }
}

impl Name {
    fn finish(&mut self, name: &str, result: io::Result<Vec<SocketAddr>>, took: Duration) {
        let is_slow = took >= SLOW_AFTER;
        if is_slow && !std::mem::replace(&mut self.was_reported_slow, true) {
            tracing::warn!(name, ms = took.as_millis(), "slow DNS: the lookup of a name took long");
        }
        (self.is_running, self.is_slow, self.answered) = (false, is_slow, Some(Instant::now()));
        match result {
            Ok(addresses) if !addresses.is_empty() => (self.addresses, self.error) = (addresses, None),
            failed => {
                let error =
                    failed.map_or_else(|error| error.to_string(), |_| "the name has no address".to_owned());
                // Without known addresses, the caller gets the error.
                if self.error.is_none() && !self.addresses.is_empty() {
                    let known = self.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
                    tracing::warn!(name, error, %known, "DNS cannot resolve a name");
                }
                self.error = Some(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const NAME: &str = "master:5050";

    fn host(number: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, number], 5050))]
    }

    /// Returns a resolver whose lookups wait for the results that the test sends.
    fn resolver() -> (Resolver, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (results, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        (Resolver::new(move |_| receiver.lock().recv().map_err(io::Error::other)?), results)
    }

    fn age(resolver: &Resolver) {
        resolver.cache.lock().names[NAME].send_modify(|name| name.answered = None);
    }

    async fn lookup_ended(resolver: &Resolver) {
        let mut name = resolver.cache.lock().names[NAME].subscribe();
        name.wait_for(|name| !name.is_running).await.unwrap();
    }

    #[tokio::test]
    async fn known_addresses_are_used_while_dns_is_slow() {
        let (resolver, results) = resolver();
        results.send(Ok(host(1))).unwrap();
        assert_eq!(resolver.resolve(NAME).await.unwrap(), host(1));
        age(&resolver);
        for _ in 0..3 {
            assert_eq!(resolver.resolve(NAME).await.unwrap(), host(1));
        }
        assert_eq!(resolver.cache.lock().lookups, 1, "one lookup serves all callers");
        results.send(Ok(host(2))).unwrap();
        lookup_ended(&resolver).await;
        assert_eq!(resolver.resolve(NAME).await.unwrap(), host(2));
    }

    #[tokio::test]
    async fn a_failed_lookup_is_reported_and_repeated() {
        let (resolver, results) = resolver();
        results.send(Err(io::Error::other("no such name"))).unwrap();
        assert_eq!(resolver.resolve(NAME).await.unwrap_err().to_string(), "no such name");
        age(&resolver);
        results.send(Ok(host(1))).unwrap();
        assert_eq!(resolver.resolve(NAME).await.unwrap(), host(1));
    }

    #[test]
    fn a_failed_lookup_keeps_the_known_addresses() {
        let mut name = Name { addresses: host(1), ..Name::default() };
        name.finish(NAME, Err(io::Error::other("failed")), Duration::ZERO);
        assert_eq!(name.addresses, host(1));
    }
}
