//! Decides when a native driver gets an error, and which stream its subscription gets. A driver aborts at any
//! error, and its pid can be forged, so both decisions must protect the subscriptions of other connections.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesarch_libprocess::{Link, Message, Pid};
use mesarch_proto::mesos::internal::FrameworkErrorMessage;
use mesarch_state::{State, model::Framework};
use mesarch_types::{FrameworkId, StreamId};
use tokio::{sync::watch, time::timeout};

use super::connection::DRAIN_WAIT;
use crate::{
    context::ServerContext,
    leader::{LeaderHandle, leadership::Leadership},
    scheduler::StreamRequest,
};

/// The error with which Mesos tells a scheduler that its subscription has ended.
pub(super) const DISCONNECTED: &str = "Framework disconnected";
/// Time after the start of a term in which a driver's detector may not have reported it yet. It allows for
/// several ZooKeeper sessions that time out.
const DETECTION_TIME: Duration = Duration::from_secs(15);

/// Time after the start of a term in which it may begin again. A driver repeats a lost authentication after
/// up to 7 s.
const REPEAT_TERM_WITHIN: Duration = Duration::from_secs(30);
/// Time after which a program that has closed its connection by exiting no longer listens.
const EXIT_WAIT: Duration = Duration::from_millis(500);
/// The error for a driver without a persistent connection.
const NO_CONNECTION: &str =
    "The driver has lost its connection to the master, and does not restore it; restart the scheduler";

/// The leader's term, as far as [`recovery`] depends on it.
#[derive(Clone, Copy, Debug)]
struct Term {
    /// Time since its last start.
    age: Duration,
    /// True if it has begun again since the election.
    is_repeated: bool,
    /// True if it is about to begin again.
    is_ending: bool,
}

/// The remedy for a driver without a persistent connection.
#[derive(Debug, PartialEq, Eq)]
enum Recovery {
    /// The driver's detector is about to report a leader.
    Wait,
    RepeatTerm,
    Abort,
}

/// `is_awaited` is true if the driver's pid is that of a framework without a connection.
fn recovery(is_awaited: bool, term: Term) -> Recovery {
    let is_detecting_repeated_term = is_awaited && term.is_repeated && term.age < DETECTION_TIME;
    if term.is_ending || is_detecting_repeated_term {
        Recovery::Wait
    } else if is_awaited && !term.is_repeated && term.age < REPEAT_TERM_WITHIN {
        Recovery::RepeatTerm
    } else {
        Recovery::Abort
    }
}

/// A process of a native driver, and the link to its program.
#[derive(Clone)]
pub(super) struct Driver {
    pub(super) server: Arc<ServerContext>,
    pub(super) link: Arc<Link>,
    pub(super) pid: Pid,
    /// True while this master handles a message of the program.
    pub(super) is_handling: watch::Receiver<bool>,
}

impl Driver {
    pub(super) fn warn(&self, text: &'static str, reason: impl Display) {
        super::warn(&self.server, text, &self.pid, reason);
    }

    pub(super) fn leader(&self) -> Option<Arc<LeaderHandle>> {
        match &*self.server.leadership.borrow() {
            Leadership::Leading(leader) => Some(leader.clone()),
            Leadership::Following { .. } | Leadership::Electing { .. } => None,
        }
    }

    /// Returns false if the message is lost.
    pub(super) async fn send(&self, message: impl Into<Message>) -> bool {
        match self.link.send(&self.pid, message).await {
            Ok(()) => true,
            Err(error) => {
                self.warn_unreachable(error);
                false
            }
        }
    }

    pub(super) fn warn_unreachable(&self, error: impl Display) {
        self.warn(
            "cannot reach a native driver; masters must be able to connect to its LIBPROCESS_PORT",
            error,
        );
    }

    /// Waits until this master has had no message of the program for [`DRAIN_WAIT`].
    pub(super) async fn idle(&self) {
        let mut is_handling = self.is_handling.clone();
        loop {
            if is_handling.wait_for(|is_handling| !is_handling).await.is_err() {
                return;
            }

            let has_new_message = matches!(timeout(DRAIN_WAIT, is_handling.changed()).await, Ok(Ok(())));
            if !has_new_message {
                return;
            }
        }
    }

    /// Refuses an authentication or a subscription for good.
    pub(super) async fn reject(&self, reason: &str) {
        self.warn("rejected a native driver", reason);
        self.abort(None, reason).await;
    }

    /// Answers a call that has no subscription on its connection. Without an error, its driver would wait for
    /// ever.
    pub(super) async fn refuse_call(&self) {
        self.warn("ignored a call of a native driver", "it has not subscribed on this connection");
        if self.leader().is_some_and(|leader| leader.began.elapsed() > DETECTION_TIME) {
            self.abort(None, DISCONNECTED).await;
        }
    }

    /// Handles a driver whose connection has closed before it was subscribed.
    ///
    /// A driver opens a persistent connection only when its detector reports a leader. If that one fails, it
    /// opens one for each message, and can never subscribe. This happens whenever a master leads again after
    /// its machine has crashed: the driver still has the dead connection from before. A new start of the term
    /// makes the detector report again. That disconnects all other drivers, so this is done at most once per
    /// election, and soon after it.
    pub(super) async fn recover_connection(&self) {
        // Some schedulers exit at each failover, just after their driver has begun to authenticate.
        tokio::time::sleep(EXIT_WAIT).await;
        if self.link.connect().await.is_err() {
            return;
        }
        let Some(leader) = self.leader() else { return };

        let pid = self.pid.to_string();
        let is_awaited = self.server.newest().state.frameworks().any(|framework| {
            !framework.is_connected() && framework.last_stream().and_then(StreamId::driver) == Some(&pid)
        });
        let is_repeated = self.server.repeated_term.load(Ordering::Relaxed) == leader.term;
        let term = Term { age: leader.began.elapsed(), is_repeated, is_ending: leader.repeat.is_cancelled() };

        match recovery(is_awaited, term) {
            Recovery::Wait => {}
            Recovery::RepeatTerm => {
                tracing::warn!(driver = %pid, "a native driver has lost its connection: the term begins again");
                self.server.repeated_term.store(leader.term, Ordering::Relaxed);
                leader.repeat.cancel();
            }
            Recovery::Abort => {
                if self.abort(None, NO_CONNECTION).await {
                    self.warn("aborted a native driver", NO_CONNECTION);
                }
            }
        }
    }

    /// Sends an error, at which the driver aborts. `ended` is the subscription that the error is about.
    ///
    /// Sends nothing if the driver has another subscription, or could have one at another leader: the cause
    /// may be a forged message. Returns true if it was sent. The usual cause of a failure is that the
    /// scheduler has exited.
    pub(super) async fn abort(&self, ended: Option<&StreamId>, reason: &str) -> bool {
        if self.server.consensus.read_barrier().await.is_err() {
            return false;
        }

        let is_subscribed = self
            .framework(&self.server.newest().state)
            .is_some_and(|framework| framework.last_stream() != ended);
        if is_subscribed {
            return false;
        }

        self.link.send(&self.pid, FrameworkErrorMessage { message: reason.to_owned() }).await.is_ok()
    }

    /// Finds the framework whose current or expected stream belongs to this driver.
    pub(super) fn framework<'a>(&self, state: &'a State) -> Option<&'a Framework> {
        let pid = self.pid.to_string();
        state
            .frameworks()
            .find(|framework| framework.stream().and_then(|(stream, _)| stream.driver()) == Some(&pid))
    }

    /// Returns the stream for a subscription with the framework id `id`. Returns `None` if the pid belongs to
    /// the subscription of another connection, whose scheduler would get the events of both.
    pub(super) fn request_stream(
        &self,
        state: &State,
        id: Option<&str>,
        force: bool,
        is_repeated: bool,
    ) -> Option<StreamRequest> {
        let new = StreamId::of_driver(uuid::Uuid::new_v4(), &self.pid);
        match (id, self.framework(state)) {
            (None, None) => Some(StreamRequest::new(new, None)),
            // The last leader has created the framework, and its answer was lost.
            (None, Some(own)) if !own.is_connected() => {
                Some(StreamRequest::new(own.last_stream()?.clone(), None))
            }
            (id, Some(own)) if id != Some(own.id.as_str()) => None,
            (_, Some(own)) if own.is_connected() && !force && !is_repeated => None,
            _ if force => Some(StreamRequest::new(new, None)),
            // A scheduler that resumes another stream than the last one is told that it has failed over.
            (id, _) => {
                let last = state.framework(&FrameworkId::from(id?)).and_then(Framework::last_stream);
                let resume = last.filter(|last| last.driver() == new.driver()).unwrap_or(&new).clone();
                Some(StreamRequest::new(new, Some(resume)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_begins_again_only_once_early_and_for_an_awaited_driver() {
        let early = Term { age: Duration::ZERO, is_repeated: false, is_ending: false };
        let repeated = Term { is_repeated: true, ..early };
        for (is_awaited, term, expected) in [
            (true, early, Recovery::RepeatTerm),
            (false, early, Recovery::Abort),
            (true, Term { age: REPEAT_TERM_WITHIN, ..early }, Recovery::Abort),
            (false, Term { is_ending: true, ..early }, Recovery::Wait),
            (true, repeated, Recovery::Wait),
            (false, repeated, Recovery::Abort),
            (true, Term { age: DETECTION_TIME, ..repeated }, Recovery::Abort),
        ] {
            assert_eq!(recovery(is_awaited, term), expected, "{is_awaited} {term:?}");
        }
    }
}
