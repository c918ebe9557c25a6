//! Rate limit for failed logins.
//!
//! At the limit, even the right password is refused; otherwise the limit would not slow down guessing. Two rules keep this from
//! locking out clients that share an address, for example behind a load balancer. A wrong password that is only repeated counts
//! once. And an address from which the user has signed in has a much higher limit.

use std::{
    collections::{HashMap, VecDeque},
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The limit for most counters: the number of failures that are allowed at once, and the time until one more is allowed.
const LIMIT: (u32, Duration) = (20, Duration::from_secs(3));
/// The limit for an address from which the user has signed in.
const LIMIT_AFTER_SUCCESS: (u32, Duration) = (1000, Duration::from_millis(100));
/// Number of wrong passwords that a counter remembers.
const WRONG_PASSWORDS_MAX: usize = 8;
/// Maximum number of counters. At this limit, expired counters are removed, and all of them if that frees too few.
const COUNTERS_MAX: usize = 100_000;

/// Counts failed logins by client address, or by address and user.
#[derive(Debug, Default)]
pub struct FailedLogins {
    counters: Mutex<HashMap<(IpAddr, Option<String>), Counter>>,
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
    pub fn wait(&self, address: IpAddr, user: Option<&str>, now: Instant) -> Option<Duration> {
        let counters = self.counters.lock();
        let counter = counters.get(&key(address, user))?;
        let (burst, interval) = counter.limit();
        counter
            .expiry
            .saturating_duration_since(now)
            .checked_sub(interval * (burst - 1))
            .filter(|wait| !wait.is_zero())
    }

    /// Counts a failure. Attempts above the limit do not prolong the wait.
    pub fn record(&self, address: IpAddr, user: Option<&str>, now: Instant) {
        self.edit(address, user, now, |counter| {
            let (burst, interval) = counter.limit();
            counter.expiry = (now.max(counter.expiry) + interval).min(now + interval * burst);
        });
    }

    /// Notes that the user has sent the right password from this address.
    pub fn record_success(&self, address: IpAddr, user: &str, now: Instant) {
        self.edit(address, Some(user), now, |counter| counter.has_succeeded = true);
    }

    /// Remembers the hash of a wrong password for [`Self::is_repeated`].
    pub fn remember_wrong(&self, address: IpAddr, user: &str, password: [u8; 32], now: Instant) {
        self.edit(address, Some(user), now, |counter| {
            counter.wrong_passwords.push_front(password);
            counter.wrong_passwords.truncate(WRONG_PASSWORDS_MAX);
        });
    }

    /// Returns true if this address has recently sent the same wrong password. It is then no new guess.
    pub fn is_repeated(&self, address: IpAddr, user: &str, password: &[u8; 32]) -> bool {
        let counters = self.counters.lock();
        counters
            .get(&key(address, Some(user)))
            .is_some_and(|counter| counter.wrong_passwords.contains(password))
    }

    fn edit(&self, address: IpAddr, user: Option<&str>, now: Instant, edit: impl FnOnce(&mut Counter)) {
        let mut all = self.counters.lock();
        if all.len() >= COUNTERS_MAX {
            all.retain(|_, counter| counter.has_succeeded || counter.expiry > now);
            if all.len() >= COUNTERS_MAX / 2 {
                all.clear();
            }
        }
        let new = || Counter { expiry: now, has_succeeded: false, wrong_passwords: VecDeque::new() };
        edit(all.entry(key(address, user)).or_insert_with(new));
    }
}

/// A host usually has a whole IPv6 network with a prefix of 64 bits.
fn key(address: IpAddr, user: Option<&str>) -> (IpAddr, Option<String>) {
    let network = match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    };
    (network, user.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURST: u32 = LIMIT.0;
    const INTERVAL: Duration = LIMIT.1;

    #[test]
    fn an_address_with_a_success_has_a_higher_limit() {
        let failures = FailedLogins::default();
        let now = Instant::now();
        let address = IpAddr::from([10, 0, 0, 1]);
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
        let [address, neighbor, other] =
            ["2001:db8::1", "2001:db8::2", "10.0.0.1"].map(|it| it.parse().unwrap());
        for _ in 0..BURST {
            assert_eq!(failures.wait(address, None, now), None);
            failures.record(address, None, now);
        }
        failures.record(address, None, now);
        assert_eq!(failures.wait(neighbor, None, now), Some(INTERVAL));
        assert_eq!((failures.wait(other, None, now), failures.wait(address, Some("bob"), now)), (None, None));
        assert_eq!(failures.wait(address, None, now + INTERVAL), None);
        assert_eq!(failures.wait("2001:db8:0:1::1".parse().unwrap(), None, now), None);
    }
}
