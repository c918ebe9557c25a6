//! Idle and slow-client timeouts of a connection.
//!
//! The timers of the HTTP library do not cover two cases: the time before the first bytes identify the
//! protocol, and a client that stops reading a response.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

/// Tracks the activity of a connection and decides when to close it.
#[derive(Debug)]
pub struct ConnectionTimeouts {
    first_wait: Duration,
    idle_wait: Duration,
    /// Number of requests whose responses are not completely sent.
    open: AtomicUsize,
    has_request: AtomicBool,
    /// Time at which the last open request ended, or the connection started.
    idle_since: Mutex<Instant>,
    /// Time at which the connection is closed even if a request is open; `None` if there is no deadline.
    deadline: watch::Sender<Option<Instant>>,
}

/// Reason for closing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeoutReason {
    /// The client sent no request in time.
    Idle,
    /// The client did not read the rest of a response in time.
    Cut,
}

/// Marks a request as open until it is dropped.
#[derive(Debug)]
pub struct RequestGuard(Arc<ConnectionTimeouts>);

impl ConnectionTimeouts {
    /// Starts the timeouts of a new connection.
    ///
    /// `first_wait` limits the time until the head of the first request has arrived. `idle_wait` limits the
    /// time between two requests, including the head of the second one.
    pub fn new(first_wait: Duration, idle_wait: Duration) -> Arc<Self> {
        Arc::new(Self {
            first_wait,
            idle_wait,
            open: AtomicUsize::new(0),
            has_request: AtomicBool::new(false),
            idle_since: Mutex::new(Instant::now()),
            deadline: watch::Sender::new(None),
        })
    }

    /// Records the start of a request. The idle timeout is paused until the result is dropped.
    pub fn busy(self: &Arc<Self>) -> RequestGuard {
        self.has_request.store(true, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        RequestGuard(self.clone())
    }

    /// Returns true if the connection has received a request.
    pub(crate) fn has_request(&self) -> bool {
        self.has_request.load(Ordering::Relaxed)
    }

    /// Restarts the timeouts, as if the connection were new.
    pub(crate) fn restart(&self) {
        *self.idle_since.lock() = Instant::now();
    }

    /// Closes the connection after `wait`, unless [`spare`](ConnectionTimeouts::spare) is called before. If a
    /// deadline is already set, the earlier one applies.
    pub fn cut_within(&self, wait: Duration) {
        let at = Instant::now() + wait;
        self.deadline
            .send_modify(|deadline| *deadline = Some(deadline.map_or(at, |earlier| earlier.min(at))));
    }

    /// Removes the deadline, because the client has read all data.
    pub fn spare(&self) {
        self.deadline.send_replace(None);
    }

    /// Waits until the connection must be closed.
    pub(crate) async fn timed_out(&self) -> TimeoutReason {
        let mut deadline = self.deadline.subscribe();
        loop {
            let close_at = *deadline.borrow_and_update();
            // Requests do not wake this loop, so it checks again when the timer fires.
            let idle_check_at = self.idle_until().unwrap_or_else(|| Instant::now() + self.idle_wait);

            tokio::select! {
                () = sleep_until_or_forever(close_at) => return TimeoutReason::Cut,
                () = sleep_until(idle_check_at) => {
                    if self.idle_until().is_some_and(|until| until <= Instant::now()) {
                        return TimeoutReason::Idle;
                    }
                }
                Ok(()) = deadline.changed() => {}
            }
        }
    }

    /// Returns the time at which the idle timeout expires, or `None` while a request is open.
    fn idle_until(&self) -> Option<Instant> {
        if self.open.load(Ordering::Relaxed) > 0 {
            return None;
        }
        let wait = if self.has_request() { self.idle_wait } else { self.first_wait };
        Some(*self.idle_since.lock() + wait)
    }
}

impl RequestGuard {
    /// Returns true if the request belongs to `connection`.
    pub(crate) fn is_on(&self, connection: &Arc<ConnectionTimeouts>) -> bool {
        Arc::ptr_eq(&self.0, connection)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        // Set the time before the counter, so that a reader that sees no open request also sees the correct
        // time.
        *self.0.idle_since.lock() = Instant::now();
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn sleep_until_or_forever(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(600);

    async fn after(timeouts: &ConnectionTimeouts, wait: Duration) -> Option<TimeoutReason> {
        timeout(wait, timeouts.timed_out()).await.ok()
    }

    #[tokio::test]
    async fn connections_without_requests_time_out() {
        let began = Instant::now();
        assert_eq!(after(&ConnectionTimeouts::new(SHORT, LONG), LONG).await, Some(TimeoutReason::Idle));
        assert!(began.elapsed() >= SHORT);
        let timeouts = ConnectionTimeouts::new(LONG, SHORT);
        let busy = timeouts.busy();
        assert_eq!(after(&timeouts, 3 * SHORT).await, None, "a request is open");
        let idle = Instant::now();
        drop(busy);
        assert_eq!(after(&timeouts, LONG).await, Some(TimeoutReason::Idle));
        assert!(idle.elapsed() >= SHORT);
    }

    #[tokio::test]
    async fn a_deadline_closes_the_connection_unless_it_is_removed() {
        let timeouts = ConnectionTimeouts::new(LONG, LONG);
        let _busy = timeouts.busy();
        timeouts.cut_within(SHORT);
        timeouts.spare();
        assert_eq!(after(&timeouts, 3 * SHORT).await, None);
        timeouts.cut_within(LONG);
        timeouts.cut_within(SHORT);
        timeouts.cut_within(LONG);
        assert_eq!(after(&timeouts, LONG).await, Some(TimeoutReason::Cut), "the earliest deadline applies");
    }

    #[tokio::test]
    async fn a_new_deadline_wakes_a_waiting_task() {
        let timeouts = ConnectionTimeouts::new(LONG, LONG);
        let (reason, ()) = tokio::join!(after(&timeouts, LONG), async { timeouts.cut_within(SHORT) });
        assert_eq!(reason, Some(TimeoutReason::Cut));
    }
}
