//! Timeouts for appends in a stream. The streams of `tonic` have no timeout for a single message.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::APPEND_RATE;
use super::quorum_acks::SentAppend;

/// The appends of one stream that are sent but not answered yet.
pub(crate) struct InFlightAppends {
    deadline: Duration,
    /// Oldest first.
    sent: Mutex<VecDeque<Sent>>,
}

#[derive(Clone, Copy, PartialEq)]
struct Sent {
    append: SentAppend,
    timeout: Duration,
    /// Start of the timeout: the time of sending, or that of the previous answer if it is later.
    since: Instant,
}

impl InFlightAppends {
    pub(crate) fn new(deadline: Duration) -> Self {
        Self { deadline, sent: Mutex::new(VecDeque::new()) }
    }

    /// Records that an append with `bytes` bytes of entries was sent. Its deadline includes the time to
    /// transfer these entries.
    pub(crate) fn sent(&self, append: SentAppend, bytes: u64) {
        let timeout = self.deadline + Duration::from_millis(bytes * 1000 / APPEND_RATE);
        self.sent.lock().push_back(Sent { append, timeout, since: Instant::now() });
    }

    /// Removes and returns the oldest unanswered append. Answers arrive in the order of the appends, so the
    /// next answer belongs to it.
    pub(crate) fn answered(&self) -> Option<SentAppend> {
        let mut sent = self.sent.lock();
        let answered = sent.pop_front()?;
        if let Some(next) = sent.front_mut() {
            next.since = Instant::now();
        }
        Some(answered.append)
    }

    /// Waits until the deadline of an append has passed. Never returns while the stream is idle.
    pub(crate) async fn overdue(&self) {
        loop {
            let oldest = self.sent.lock().front().copied();
            match oldest {
                None => sleep(self.deadline).await,
                Some(sent) => {
                    sleep_until(sent.since + sent.timeout).await;
                    if self.sent.lock().front() == Some(&sent) {
                        return;
                    }
                }
            }
        }
    }
}
