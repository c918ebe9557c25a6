//! Limits the retries at instances that refuse connections.
//!
//! Each attempt at another agent costs a TLS handshake. If all connections that wait for one instance tried
//! on their own, they would delay those of everybody else.

use std::{collections::HashMap, time::Duration};

use mesarch_proto::forwarder::ConnectRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two retries at one instance.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which an instance that nobody tries is forgotten.
const LIFETIME: Duration = Duration::from_secs(10);

/// Number of ports of one instance for which a caller has turns of their own. All further ports share theirs.
const PORTS_MAX: usize = 8;

/// The task of the target, and the calling service or else the published port. One caller's refusals delay no
/// other caller.
type Key = (String, Result<String, u32>);
/// The time of the last attempt at each port that has refused, and has accepted nothing since. `None` is for
/// all further ports.
type Attempts = HashMap<Option<u32>, Instant>;

#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<Key, Attempts>>);

fn key(request: &ConnectRequest) -> Key {
    let task = request.target.as_ref().map(|target| target.task.clone()).unwrap_or_default();
    (task, request.caller.as_ref().map(|caller| caller.service.clone()).ok_or(request.port))
}

fn port_key(attempts: &Attempts, port: u32) -> Option<u32> {
    Some(port).filter(|port| attempts.len() < PORTS_MAX || attempts.contains_key(&Some(*port)))
}

impl Refusals {
    /// Returns true if the request may be repeated now, and counts that as an attempt.
    pub(crate) fn try_start_attempt(&self, request: &ConnectRequest, now: Instant) -> bool {
        let mut all = self.0.lock();
        let last = all
            .get_mut(&key(request))
            .and_then(|attempts| attempts.get_mut(&port_key(attempts, request.port)));
        let Some(last) = last else { return true };
        let is_due = now - *last >= RETRY_INTERVAL;
        if is_due {
            *last = now;
        }
        is_due
    }

    pub(crate) fn record(&self, request: &ConnectRequest, is_accepted: bool, now: Instant) {
        let mut all = self.0.lock();
        if is_accepted {
            if let Some(attempts) = all.get_mut(&key(request)) {
                attempts.remove(&Some(request.port));
            }
            return;
        }
        let attempts = all.entry(key(request)).or_default();
        if attempts.insert(port_key(attempts, request.port), now).is_none() {
            all.retain(|_, attempts| {
                attempts.retain(|_, last| now - *last < LIFETIME);
                !attempts.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::forwarder::InstanceName;

    use super::*;

    #[test]
    fn a_closed_port_takes_no_turns_from_an_open_one_but_many_ports_share_theirs() {
        let request =
            |port| ConnectRequest { caller: Some(InstanceName::default()), port, ..Default::default() };
        let refusals = Refusals::default();
        let now = Instant::now();
        refusals.record(&request(1), false, now);
        assert_eq!([1, 5432].map(|port| refusals.try_start_attempt(&request(port), now)), [false, true]);

        for port in 2..100 {
            refusals.record(&request(port), false, now);
        }
        assert_eq!(
            (1..100).filter(|port| refusals.try_start_attempt(&request(*port), now + RETRY_INTERVAL)).count(),
            PORTS_MAX + 1
        );
    }
}
