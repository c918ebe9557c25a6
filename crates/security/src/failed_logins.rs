//! Rate limit for failed logins.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Number of failures that are allowed at once.
const BURST: u32 = 20;
/// Time after which one more failure is allowed.
const INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of counters. At this limit, expired counters are removed, and all of them if that frees too few.
const COUNTERS_MAX: usize = 100_000;

/// Counts failed logins by client address, or by address and user.
#[derive(Debug, Default)]
pub struct FailedLogins {
    /// The time at which each counter is zero again.
    expiry: Mutex<HashMap<(IpAddr, Option<String>), Instant>>,
}

impl FailedLogins {
    /// Returns the time until the next attempt is allowed, or `None` if it is allowed now.
    pub fn wait(&self, address: IpAddr, user: Option<&str>, now: Instant) -> Option<Duration> {
        let expiry = *self.expiry.lock().get(&key(address, user))?;
        expiry
            .saturating_duration_since(now)
            .checked_sub(INTERVAL * (BURST - 1))
            .filter(|wait| !wait.is_zero())
    }

    /// Counts a failure. Attempts above the limit do not prolong the wait.
    pub fn record(&self, address: IpAddr, user: Option<&str>, now: Instant) {
        let mut all = self.expiry.lock();
        if all.len() >= COUNTERS_MAX {
            all.retain(|_, expiry| *expiry > now);
            if all.len() >= COUNTERS_MAX / 2 {
                all.clear();
            }
        }
        let expiry = all.entry(key(address, user)).or_insert(now);
        *expiry = (now.max(*expiry) + INTERVAL).min(now + INTERVAL * BURST);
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

    #[test]
    fn a_burst_is_allowed_and_then_one_failure_per_interval() {
        let (failures, now) = (FailedLogins::default(), Instant::now());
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
