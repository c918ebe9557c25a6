//! Limits the retries at instances that refuse connections.
//!
//! Each attempt at another agent costs a TLS handshake. If all connections that wait for one instance tried on their own, they
//! would delay those of everybody else.

use std::{collections::HashMap, time::Duration};

use mesarch_proto::forwarder::ConnectRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two retries at one instance.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which an instance that nobody tries is forgotten.
const LIFETIME: Duration = Duration::from_secs(10);

/// The task of the target, and the calling service or else the published port. One caller's refusals delay no other caller.
type Key = (String, Result<String, u32>);

/// The time of the last attempt at each instance that has refused, and has accepted nothing since.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<Key, Instant>>);

fn key(request: &ConnectRequest) -> Key {
    let task = request.target.as_ref().map(|target| target.task.clone()).unwrap_or_default();
    (task, request.caller.as_ref().map(|caller| caller.service.clone()).ok_or(request.port))
}

impl Refusals {
    /// Returns true if the request may be repeated now, and counts that as an attempt.
    pub(crate) fn take_turn(&self, request: &ConnectRequest) -> bool {
        let mut attempts = self.0.lock();
        let Some(last) = attempts.get_mut(&key(request)) else { return true };
        let is_due = last.elapsed() >= RETRY_INTERVAL;
        if is_due {
            *last = Instant::now();
        }
        is_due
    }

    pub(crate) fn record(&self, request: &ConnectRequest, is_accepted: bool) {
        let mut attempts = self.0.lock();
        if is_accepted {
            attempts.remove(&key(request));
        } else if attempts.insert(key(request), Instant::now()).is_none() {
            attempts.retain(|_, last| last.elapsed() < LIFETIME);
        }
    }
}
