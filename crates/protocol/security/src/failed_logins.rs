//! Rate limit for failed logins.
//!
//! At the limit, even the right password is refused; otherwise the limit would not slow down guessing. Two
//! rules keep this from locking out clients that share an address, for example behind a load balancer. A
//! wrong password that is only repeated counts once. And an address from which the user has signed in has a
//! much higher limit.

use std::{
    collections::{HashMap, VecDeque},
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::Fingerprint;

/// The limit for most counters: the number of failures that are allowed at once, and the time until one more
/// is allowed.
const LIMIT: (u32, Duration) = (20, Duration::from_secs(3));
/// The limit for an address from which the user has signed in.
const LIMIT_AFTER_SUCCESS: (u32, Duration) = (1000, Duration::from_millis(100));
/// Number of wrong passwords that a counter remembers.
const WRONG_PASSWORDS_MAX: usize = 8;
/// Maximum number of counters. At this limit, expired counters are removed, and all of them if that frees too
/// few.
const COUNTERS_MAX: usize = 100_000;

/// The party for which a failed login counts. A server that passes logins on shares its address with
/// frameworks, so that address must not count.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoginSource {
    /// A client that connects from this address.
    Address(IpAddr),
    /// The user for whom a master relays the connection.
    Relay(Arc<str>),
    /// The agent with this key, which asks for one of its clients.
    Agent(Fingerprint),
}

/// Counts failed logins by source, or by source and user.
#[derive(Debug, Default)]
pub struct FailedLogins {
    counters: Mutex<HashMap<(LoginSource, Option<String>), Counter>>,
}

#[derive(Debug)]
struct Counter {
    /// The time at which the counter is zero again.
    expiry: Instant,
    has_succeeded: bool,
    /// Hashes of the newest wrong passwords.
    wrong_passwords: VecDeque<[u8; 32]>,
}

impl Counter {
    fn limit(&self) -> (u32, Duration) {
        if self.has_succeeded { LIMIT_AFTER_SUCCESS } else { LIMIT }
    }
}

impl FailedLogins {
    /// Returns the time until the next attempt is allowed, or `None` if it is allowed now.
    pub fn wait(&self, source: &LoginSource, user: Option<&str>, now: Instant) -> Option<Duration> {
        let counters = self.counters.lock();
        let counter = counters.get(&key(source, user))?;
        let (burst, interval) = counter.limit();
        counter
            .expiry
            .saturating_duration_since(now)
            .checked_sub(interval * (burst - 1))
            .filter(|wait| !wait.is_zero())
    }

    /// Counts a failure. Attempts above the limit do not prolong the wait.
    pub fn record(&self, source: &LoginSource, user: Option<&str>, now: Instant) {
        self.edit(source, user, now, |counter| {
            let (burst, interval) = counter.limit();
            counter.expiry = (now.max(counter.expiry) + interval).min(now + interval * burst);
        });
    }

    /// Notes that the user has sent the right password from this source.
    pub fn record_success(&self, source: &LoginSource, user: &str, now: Instant) {
        self.edit(source, Some(user), now, |counter| counter.has_succeeded = true);
    }

    /// Remembers the hash of a wrong password for [`Self::is_repeated`].
    pub fn remember_wrong(&self, source: &LoginSource, user: &str, password: [u8; 32], now: Instant) {
        self.edit(source, Some(user), now, |counter| {
            counter.wrong_passwords.push_front(password);
            counter.wrong_passwords.truncate(WRONG_PASSWORDS_MAX);
        });
    }

    /// Returns true if this source has recently sent the same wrong password. It is then no new guess.
    pub fn is_repeated(&self, source: &LoginSource, user: &str, password: &[u8; 32]) -> bool {
        let counters = self.counters.lock();
        counters
            .get(&key(source, Some(user)))
            .is_some_and(|counter| counter.wrong_passwords.contains(password))
    }

    fn edit(&self, source: &LoginSource, user: Option<&str>, now: Instant, edit: impl FnOnce(&mut Counter)) {
        let mut all = self.counters.lock();
        if all.len() >= COUNTERS_MAX {
            all.retain(|_, counter| counter.has_succeeded || counter.expiry > now);
            if all.len() >= COUNTERS_MAX / 2 {
                all.clear();
            }
        }
        let new = || Counter { expiry: now, has_succeeded: false, wrong_passwords: VecDeque::new() };
        edit(all.entry(key(source, user)).or_insert_with(new));
    }
}

/// A host usually has a whole IPv6 network with a prefix of 64 bits.
fn key(source: &LoginSource, user: Option<&str>) -> (LoginSource, Option<String>) {
    let source = match source {
        LoginSource::Address(address) => LoginSource::Address(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        }),
        LoginSource::Relay(_) | LoginSource::Agent(_) => source.clone(),
    };
    (source, user.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURST: u32 = LIMIT.0;
    const INTERVAL: Duration = LIMIT.1;

    fn source(address: &str) -> LoginSource {
        LoginSource::Address(address.parse().unwrap())
    }

    #[test]
    fn an_address_with_a_success_has_a_higher_limit() {
        let failures = FailedLogins::default();
        let now = Instant::now();
        let address = &LoginSource::Address([10, 0, 0, 1].into());
        failures.record_success(address, "ann", now);
        for _ in 0..LIMIT_AFTER_SUCCESS.0 {
            assert_eq!(failures.wait(address, Some("ann"), now), None);
            failures.record(address, Some("ann"), now);
        }
        assert_eq!(failures.wait(address, Some("ann"), now), Some(LIMIT_AFTER_SUCCESS.1));
    }

    #[test]
    fn a_burst_is_allowed_and_then_one_failure_per_interval() {
        let failures = FailedLogins::default();
        let now = Instant::now();
        let [address, neighbor, other] = &["2001:db8::1", "2001:db8::2", "10.0.0.1"].map(source);
        for _ in 0..BURST {
            assert_eq!(failures.wait(address, None, now), None);
            failures.record(address, None, now);
        }
        failures.record(address, None, now);
        assert_eq!(failures.wait(neighbor, None, now), Some(INTERVAL));
        assert_eq!((failures.wait(other, None, now), failures.wait(address, Some("bob"), now)), (None, None));
        assert_eq!(failures.wait(address, None, now + INTERVAL), None);
        assert_eq!(failures.wait(&source("2001:db8:0:1::1"), None, now), None);
    }
}
